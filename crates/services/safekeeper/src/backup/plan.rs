//! The decisions about WAL in object storage, as functions of what was reported. No IO, no clock.
//!
//! * [`elect`]: who of a timeline's members uploads. Members may see different reports and elect different ones; then
//!   several upload the same WAL, under different names, and nothing is lost.
//! * [`next_upload`]: which stretch goes next.
//! * [`superfluous`] and [`expired`]: which objects may go.
//! * [`consumed`]: up to where every pageserver shard has the WAL in its own layers in object storage.
//! * [`unneeded`]: the same, and neither a replication slot nor the retained history needs it.
//! * [`flushed_by_all`], [`removable`] and [`archived`]: up to where a member may remove its own copy.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{Generation, Lsn, NodeId, TimelineId};

use super::objects::{WalObject, covered};

/// Parts of one segment that may lie side by side before one replaces them.
pub const MAX_PARTS: usize = 8;

/// What a member said about itself, or what this node knows of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Whose.
    pub node: NodeId,
    /// The timeline works there.
    pub works: bool,
    /// Its commit position.
    pub commit: Lsn,
    /// Its backup position.
    pub backup: Lsn,
    /// Shards that it feeds.
    pub shards: Vec<ShardReport>,
}

/// How far a shard told to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardReport {
    /// (number of shards, index).
    pub shard: (u8, u8),
    /// The owner that told it.
    pub generation: Generation,
    /// Everything below is in layers in object storage.
    pub remote_consistent: Lsn,
    /// It has a feed or a watch at this member now.
    pub fed: bool,
    /// Replication slots or the retained history need the WAL from here on, if this is valid.
    pub slots: Lsn,
}

/// Who uploads: of the working members that are not more than `slack_bytes` behind, the one that this timeline's draw
/// favours, so that timelines spread over members. After each of `failures` it is the next one: who is elected may have no way to
/// object storage, or a disk that hangs. `None` when no member works.
pub fn elect(
    timeline: TimelineId,
    members: &BTreeSet<NodeId>,
    reports: &[Report],
    slack_bytes: u64,
    failures: u32,
) -> Option<NodeId> {
    let alive = || {
        reports
            .iter()
            .filter(|report| report.works && members.contains(&report.node))
    };
    let furthest = alive().map(|report| report.commit).max()?;
    let near = alive().filter(|report| report.commit.0.saturating_add(slack_bytes) >= furthest.0);
    let mut near: Vec<NodeId> = near.map(|report| report.node).collect();
    near.sort_by_key(|node| std::cmp::Reverse((draw(timeline, *node), *node)));
    let next = (failures as usize).checked_rem(near.len())?;
    near.get(next).copied()
}

fn draw(timeline: TimelineId, node: NodeId) -> u32 {
    let mut bytes = timeline.0.to_vec();
    bytes.extend(node.0.to_le_bytes());
    // A checksum of so little is not spread well by itself.
    crc32c::crc32c(&bytes).wrapping_mul(0x9e37_79b1).rotate_left(15)
}

/// A stretch to upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stretch {
    /// A record boundary.
    pub begin: Lsn,
    /// A record boundary.
    pub end: Lsn,
    /// A whole segment.
    pub whole: bool,
}

/// Record boundaries around the first byte that is in no whole object: of the segment that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The segment's first boundary.
    pub begin: Lsn,
    /// The first boundary of the next segment; `None` while commit has not reached it.
    pub end: Option<Lsn>,
}

/// What to upload next; `None` when object storage has everything that is committed. A segment that is complete goes as
/// a whole. A part continues the parts before it; when there are [`MAX_PARTS`] it replaces them instead.
pub fn next_upload(segment: Segment, objects: &[WalObject], commit: Lsn) -> Option<Stretch> {
    if let Some(end) = segment.end {
        return Some(Stretch {
            begin: segment.begin,
            end,
            whole: true,
        });
    }
    let there = covered(segment.begin, objects.iter());
    if there >= commit {
        return None;
    }
    let parts = objects
        .iter()
        .filter(|object| !object.whole && object.begin >= segment.begin);
    let begin = if parts.count() >= MAX_PARTS {
        segment.begin
    } else {
        there
    };
    Some(Stretch {
        begin,
        end: commit,
        whole: false,
    })
}

/// Parts that lie within another object.
pub fn superfluous(objects: &[WalObject]) -> Vec<WalObject> {
    // In this order, an object follows all that contain it. Of two equal parts the first stays.
    let mut sorted = objects.to_vec();
    sorted.sort_unstable_by_key(|object| {
        (
            object.begin,
            std::cmp::Reverse(object.end),
            !object.whole,
            *object,
        )
    });
    sorted.dedup();
    let (mut reached, mut within) = (None, BTreeSet::new());
    for object in sorted {
        if !object.whole && Some(object.end) <= reached {
            within.insert(object);
        }
        reached = reached.max(Some(object.end));
    }
    objects
        .iter()
        .filter(|object| within.contains(object))
        .copied()
        .collect()
}

/// Whole objects that nobody needs: older than what is retained, below what is [`unneeded`], and removed by this
/// member too. `objects` come with the time at which they were written.
pub fn expired(
    objects: &[(WalObject, i64)],
    (truncate, unneeded): (Lsn, Lsn),
    written_until_unix_s: i64,
) -> Vec<WalObject> {
    let limit = truncate.min(unneeded);
    let gone =
        |(object, written): &&(WalObject, i64)| object.end <= limit && *written <= written_until_unix_s;
    objects.iter().filter(gone).map(|(object, _)| *object).collect()
}

/// Makes no object of a listing younger than a later one. Encryption rewrites objects in any order, and expiry by their new
/// times would leave gaps.
pub fn order_upload_times(objects: &mut [(WalObject, i64)]) {
    let mut earliest = i64::MAX;
    for (_, written) in objects.iter_mut().rev() {
        earliest = earliest.min(*written);
        *written = earliest;
    }
}

/// When the oldest object was written that only its age keeps from being [`expired`].
pub fn next_to_expire(objects: &[(WalObject, i64)], (truncate, unneeded): (Lsn, Lsn)) -> Option<i64> {
    let limit = truncate.min(unneeded);
    let candidates = objects.iter().filter(|(object, _)| object.end <= limit);
    candidates.map(|(_, written)| *written).min()
}

/// Expiry stops here, at the newest whole segment of a listing. A restore needs an object to start from, and [`archived`] needs
/// a whole one to tell expired WAL from WAL that was never uploaded.
pub fn expiry_limit(objects: &[(WalObject, i64)]) -> Lsn {
    let newest = objects
        .iter()
        .map(|(object, _)| (object.whole, object.begin))
        .max();
    newest.map_or(Lsn::INVALID, |(_, begin)| begin)
}

/// The start of the last WAL page of a listing. A compute that starts there reads the whole page, and after a recovery no
/// safekeeper has its first part, so it must not expire.
pub fn last_page(objects: &[(WalObject, i64)]) -> Lsn {
    let end = objects.iter().map(|(object, _)| object.end.0).max().unwrap_or(0);
    Lsn(end - end % lakebed_wal::page::WAL_PAGE_BYTES)
}

/// What every shard has in layers. `None` while [`shards`] is.
pub fn consumed(members: &BTreeSet<NodeId>, reports: &[Report]) -> Option<Lsn> {
    let told = shards(members, reports)?;
    told.iter().map(|shard| shard.remote_consistent).min()
}

/// What every member has flushed and knows to be committed: nothing while one is silent or does not work.
pub fn flushed_by_all(members: &BTreeSet<NodeId>, reports: &[Report]) -> Lsn {
    let commit = |member: &NodeId| {
        let report = reports
            .iter()
            .find(|report| report.node == *member && report.works);
        report.map_or(Lsn::INVALID, |report| report.commit)
    };
    members.iter().map(commit).min().unwrap_or(Lsn::INVALID)
}

/// Below here nothing is needed in object storage: every shard has it in layers, and replication slots and the retained history
/// begin later. Postgres reads the segment where a slot is from its start.
pub fn unneeded(members: &BTreeSet<NodeId>, reports: &[Report], segment_bytes: u64) -> Option<Lsn> {
    let told = shards(members, reports)?;
    let slots = told
        .iter()
        .map(|shard| shard.slots)
        .filter(|slots| slots.is_valid())
        .map(|slots| Lsn(slots.0 - slots.segment_offset(segment_bytes)));
    told.iter()
        .map(|shard| shard.remote_consistent)
        .chain(slots)
        .min()
}

/// Whether the newest owner of shard 0 has reported which WAL it needs. One of an earlier release does so only for replication slots.
pub(super) fn knows_horizon(members: &BTreeSet<NodeId>, reports: &[Report]) -> bool {
    let has_reported = |report: &ShardReport| report.shard.1 != 0 || report.slots.is_valid();
    shards(members, reports).is_some_and(|shards| !shards.is_empty() && shards.iter().all(has_reported))
}

/// The lowest LSN from which a working member may fetch WAL again: one whose log predates a folded term history keeps only
/// what it knows to be committed.
pub fn refetched_from(reports: &[Report]) -> Option<Lsn> {
    let working = reports.iter().filter(|report| report.works);
    working.map(|report| report.commit).min()
}

/// Every shard, as its newest owner told last. `None` until every member has reported (one that is silent may know of
/// a newer owner of a shard), and every shard of every count that is being fed has told.
///
/// A tenant that is split has shards of two counts for a while, and then those of one are not there any more: which ones, is
/// known when all shards of the other are being fed, and none of them.
fn shards(members: &BTreeSet<NodeId>, reports: &[Report]) -> Option<Vec<ShardReport>> {
    let silent = |member: &NodeId| !reports.iter().any(|report| report.node == *member);
    if members.iter().any(silent) {
        return None;
    }
    let mut newest: BTreeMap<(u8, u8), ShardReport> = BTreeMap::new();
    for told in reports.iter().flat_map(|report| &report.shards) {
        let entry = newest.entry(told.shard).or_insert(*told);
        let fed = entry.fed || told.fed;
        match (told.generation, told.remote_consistent).cmp(&(entry.generation, entry.remote_consistent)) {
            Ordering::Greater => *entry = *told,
            // Slots change without WAL, so either report may be the later one.
            Ordering::Equal
                if told.slots.is_valid() && (!entry.slots.is_valid() || told.slots < entry.slots) =>
            {
                entry.slots = told.slots;
            }
            Ordering::Equal | Ordering::Less => {}
        }
        entry.fed = fed;
    }
    let mut counts: BTreeMap<u8, Vec<ShardReport>> = BTreeMap::new();
    for ((count, _), shard) in newest {
        counts.entry(count).or_default().push(shard);
    }
    let complete = |count: u8, told: &[ShardReport]| told.len() == usize::from(count);
    let runs = |(count, told): (&u8, &Vec<ShardReport>)| {
        complete(*count, told) && told.iter().all(|shard| shard.fed)
    };
    if counts.iter().any(runs) {
        counts.retain(|_, told| told.iter().any(|shard| shard.fed));
    }
    if counts.iter().any(|(count, told)| !complete(*count, told)) {
        return None;
    }
    Some(counts.into_values().flatten().collect())
}

/// The number of the segment file that a member keeps first: it keeps `keep` of them before the one that holds commit.
pub fn removable(consumed: Lsn, commit: Lsn, segment_bytes: u64, keep: u64) -> u64 {
    let kept = commit.segment_number(segment_bytes).saturating_sub(keep);
    consumed.segment_number(segment_bytes).min(kept)
}

/// Up to where object storage has, or had, whole segments of a member's WAL, which begins at `truncate`. What lies
/// before the oldest one expired: that may happen before every member has removed its copy, as one that was down for
/// long has not.
pub fn archived(truncate: Lsn, objects: &[WalObject]) -> Lsn {
    let wholes = objects.iter().filter(|object| object.whole);
    let oldest = wholes.clone().map(|object| object.begin).min();
    covered(oldest.map_or(truncate, |oldest| oldest.max(truncate)), wholes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_horizon_is_unknown_until_the_newest_owner_of_shard_0_reports_it() {
        let knows = |shards: &[(u8, u64, u64)]| {
            let shards = shards.iter().map(|&(index, generation, needed)| ShardReport {
                shard: (2, index),
                generation: Generation(generation),
                remote_consistent: Lsn(90),
                fed: true,
                slots: Lsn(needed),
            });
            let report = Report {
                node: NodeId(1),
                works: true,
                commit: Lsn(90),
                backup: Lsn(90),
                shards: shards.collect(),
            };
            knows_horizon(&[NodeId(1)].into(), &[report])
        };
        assert!(knows(&[(0, 1, 8), (1, 1, 0)]));
        assert!(!knows(&[]));
        assert!(!knows(&[(0, 1, 0), (1, 1, 8)]));
        assert!(
            !knows(&[(0, 1, 8), (0, 2, 0), (1, 1, 0)]),
            "moved to an older release"
        );
    }
}
