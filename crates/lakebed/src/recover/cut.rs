//! The last LSN at which a timeline's archived WAL and its shards' manifests make a whole database. No I/O.

use std::ops::Range;

use lakebed_storage_format::wal_objects::WalObject;
use lakebed_types::Lsn;
use lakebed_wal::page::WAL_PAGE_BYTES;

/// Where a timeline can end.
#[derive(Debug, PartialEq, Eq)]
pub struct Cut {
    /// The unbroken WAL that leads there.
    pub wal: Range<Lsn>,
    /// For each shard, the index of the manifest that it continues from.
    pub manifests: Vec<usize>,
    /// A start reads the WAL from here on.
    pub read_from: Lsn,
}

/// The ranges that the objects cover without a gap, in order.
pub fn runs(objects: &[WalObject]) -> Vec<Range<Lsn>> {
    let mut sorted = objects.to_vec();
    sorted.sort_unstable();
    let mut runs: Vec<Range<Lsn>> = Vec::new();
    for object in sorted {
        match runs.last_mut() {
            Some(run) if object.begin <= run.end => run.end = run.end.max(object.end),
            _ => runs.push(object.begin..object.end),
        }
    }
    runs
}

/// The first LSN that is read for a manifest at `lsn`: a safekeeper decodes the record before the one that a shard asks for.
pub fn replays_from(start: Lsn, lsn: Lsn) -> Lsn {
    Lsn(lsn.0.saturating_sub(1)).max(start)
}

/// Whether `wal` can be replayed onto a manifest at `lsn`. One before `start` has only a part of an imported branch.
pub fn covers(wal: &Range<Lsn>, start: Lsn, lsn: Lsn) -> bool {
    wal.start <= replays_from(start, lsn) && (start..=wal.end).contains(&lsn)
}

/// The latest cut of a timeline that begins at `start`. `shards` has the LSNs of each shard's manifests, oldest first.
pub fn last_sound(start: Lsn, objects: &[WalObject], shards: &[Vec<Lsn>]) -> Option<Cut> {
    let candidates = runs(objects)
        .into_iter()
        .rev()
        .chain(std::iter::once(start..start));
    candidates.filter(|wal| wal.end >= start).find_map(|wal| {
        let fits = |lsn: &Lsn| covers(&wal, start, *lsn);
        let manifests = shards.iter().map(|lsns| lsns.iter().rposition(fits));
        let manifests: Vec<usize> = manifests.collect::<Option<_>>()?;
        // Postgres rewrites the WAL page in which it starts.
        let last_page = Lsn(wal.end.0 - wal.end.0 % WAL_PAGE_BYTES).max(start);
        let replays = shards
            .iter()
            .zip(&manifests)
            .map(|(lsns, at)| replays_from(start, lsns[*at]));
        let read_from = replays.fold(last_page, Lsn::min);
        (wal.start <= read_from).then_some(Cut {
            wal,
            manifests,
            read_from,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The end and the manifests, for LSNs in quarter pages and a timeline that starts at 10.
    fn cut(objects: &[(u64, u64)], shards: &[&[u64]]) -> Option<(u64, Vec<usize>)> {
        const UNIT: u64 = WAL_PAGE_BYTES / 4;
        let lsn = |units: &u64| Lsn(units * UNIT);
        let object = |(begin, end): &(u64, u64)| WalObject {
            begin: lsn(begin),
            end: lsn(end),
            term: Default::default(),
            node: Default::default(),
            whole: false,
        };
        let objects: Vec<_> = objects.iter().map(object).collect();
        let shards: Vec<Vec<Lsn>> = shards.iter().map(|lsns| lsns.iter().map(lsn).collect()).collect();
        last_sound(lsn(&10), &objects, &shards).map(|cut| (cut.wal.end.0 / UNIT, cut.manifests))
    }

    #[test]
    fn a_timeline_ends_where_every_shard_can_still_replay_to() {
        let (whole, gap) = ([(10, 20), (15, 40)], [(10, 20), (30, 40)]);
        assert_eq!(cut(&[], &[&[10, 50]]), Some((10, vec![0])), "no WAL");
        assert_eq!(
            cut(&whole, &[&[10, 40, 41], &[10]]),
            Some((40, vec![1, 0])),
            "layers ahead"
        );
        assert_eq!(
            cut(&gap, &[&[10, 35], &[31]]),
            Some((40, vec![1, 0])),
            "a gap before the layers"
        );
        assert_eq!(
            cut(&gap, &[&[10, 35], &[15]]),
            Some((20, vec![0, 0])),
            "one shard before the gap"
        );
        assert_eq!(
            cut(&gap, &[&[10, 30]]),
            Some((20, vec![0])),
            "the previous record is in the gap"
        );
        assert_eq!(
            cut(&[(10, 20), (29, 31)], &[&[10, 30]]),
            Some((20, vec![0])),
            "so is the last page"
        );
        assert_eq!(cut(&gap, &[&[35], &[15]]), None, "shards on both sides");
        assert_eq!(cut(&whole, &[&[41]]), None, "all layers ahead");
        assert_eq!(cut(&whole, &[&[10], &[]]), None, "no manifest");
    }
}
