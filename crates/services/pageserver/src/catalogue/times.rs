//! Searches and thins the time index, which maps times to record boundaries.

use std::ops::{Bound, Range};

use lakebed_ingest::prepared_at;
use lakebed_types::Lsn;

use super::thin::RESOLUTIONS;
use super::{Catalogue, Versions, version_at};

const TWO_PHASE_FILES: &str = "pg_twophase/";

/// The entries before the first one whose time is in a window.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Passed {
    /// LSN of the last one.
    pub last: Option<Lsn>,
    /// Time and LSN of the one with the latest time.
    pub latest: Option<(i64, Lsn)>,
    /// LSN of the first one in the window.
    pub next: Option<Lsn>,
}

/// Searches the entries up to `lsn`. The window excludes its start and includes its end.
pub(super) fn passed(catalogue: &Catalogue, window: Range<i64>, lsn: Lsn) -> Passed {
    let below = catalogue.ask_below(lsn, |below, lsn| passed(below, window.clone(), lsn));
    let mut passed = below.unwrap_or_default();
    if passed.next.is_some() {
        return passed;
    }
    for (end, time) in catalogue.times.iter().take_while(|(end, _)| *end <= lsn) {
        if *time <= window.start {
            passed.last = Some(*end);
            passed.latest = passed.latest.max(Some((*time, *end)));
        } else if *time <= window.end {
            passed.next = Some(*end);
            break;
        }
    }
    passed
}

/// The last prepare at or before a time, among the transactions that are still prepared just before the entry `next`.
///
/// Earlier releases indexed only commits, but a two-phase file has its own time. The time of a rollback is unknown there, so a
/// transaction that was rolled back before the next commit does not count.
pub(super) fn last_prepared(catalogue: &Catalogue, micros: i64, next: Option<Lsn>) -> Option<Lsn> {
    let before_next = Lsn(next.unwrap_or(Lsn::MAX).0.saturating_sub(1));
    let files = catalogue
        .files
        .range::<str, _>((Bound::Included(TWO_PHASE_FILES), Bound::Unbounded));
    files
        .take_while(|(path, _)| path.starts_with(TWO_PHASE_FILES))
        .filter_map(|(_, versions)| {
            let (lsn, file) = version_at(versions, before_next)?;
            (prepared_at(file.as_ref()?)? <= micros).then_some(*lsn)
        })
        .max()
}

/// Keeps the last entry of each interval of [`RESOLUTIONS`], with the latest time of those that it replaces. A time may then
/// resolve to an earlier state within its interval, but never to a later one.
pub(super) fn coarsen(times: &mut Versions<i64>, now: i64) {
    // One commit from a clock that is ahead must not make all others look old.
    let Some(newest) = times
        .iter()
        .map(|(_, time)| *time)
        .filter(|time| *time <= now)
        .max()
    else {
        return;
    };
    times.dedup_by(|(lsn, time), kept| {
        let age = newest.saturating_sub(kept.1.max(*time));
        let rule = RESOLUTIONS.iter().find(|(from, _)| age >= *from);
        let is_same = rule.is_some_and(|(_, step)| kept.1.div_euclid(*step) == time.div_euclid(*step));
        if is_same {
            *kept = (*lsn, kept.1.max(*time));
        }
        is_same
    });
    times.shrink_to(2 * times.len() + 8);
}

#[cfg(test)]
mod tests {
    use lakebed_wal::commit_time::EPOCH_MICROS;

    use super::super::Entry;
    use super::*;

    #[test]
    fn an_index_of_commits_alone_still_finds_prepared_transactions() {
        let file = |xid: u32, time: Option<i64>| {
            let content = time.map(|time| {
                [&[0; 16][..], &(time - EPOCH_MICROS).to_le_bytes()]
                    .concat()
                    .into()
            });
            Entry::File(format!("pg_twophase/{xid:08X}"), content)
        };
        let mut catalogue = Catalogue::default();
        for (lsn, entry) in [
            (1, Entry::Time(100)),
            (2, file(7, Some(200))),
            (3, file(7, None)),
            (3, Entry::Time(300)),
            // Rolled back at an unknown time.
            (4, file(8, Some(400))),
            (5, file(8, None)),
            (6, Entry::Time(600)),
            // Prepared before that commit, but logged after it.
            (7, file(9, Some(590))),
        ] {
            catalogue.add(Lsn(lsn), &entry);
        }
        let found = [199, 200, 299, 300, 599, 600].map(|time| catalogue.lsn_at(time, 1000).unwrap().0);
        assert_eq!(found, [1, 2, 2, 3, 3, 7]);
    }

    #[test]
    fn thinning_never_gives_a_later_state_and_keeps_its_precision() {
        const DAY: i64 = 86_400_000_000;
        const NOW: i64 = 3 * DAY;
        let eras = [(DAY, 1_000_000), (NOW - DAY / 2, 100_000), (NOW - 9_000_000, 0)];
        for seed in 0..20 {
            let jitter = |time: i64| i64::from(crc32c::crc32c_append(seed, &time.to_le_bytes()) % 40_000);
            // Sessions read the clock before they write their records, so times are not in order. The last clock is wrong.
            let ticks = eras
                .iter()
                .flat_map(|(from, _)| (0..200).map(move |tick| from + tick * 15_000));
            let times = ticks.map(|time| time + jitter(time)).chain([9 * DAY]);
            let exact = Catalogue {
                times: (1..).map(Lsn).zip(times).collect(),
                ..Catalogue::default()
            };
            let mut thinned = exact.clone();
            coarsen(&mut thinned.times, NOW);
            assert!(thinned.times.len() < 300, "seed {seed}");
            for (from, precision) in eras {
                for time in (from..from + 3_000_000).step_by(7_001) {
                    let allowed = exact.lsn_at(time - precision, NOW)..=exact.lsn_at(time, NOW);
                    assert!(
                        allowed.contains(&thinned.lsn_at(time, NOW)),
                        "seed {seed}, at {time}"
                    );
                }
            }
        }
    }
}
