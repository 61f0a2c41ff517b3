//! Searches and thins the time index, which maps times to record boundaries.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};

use bytes::Bytes;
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

/// The first LSN of the entries after `lsn`, which is not before the timeline's start, and the earliest time at which one of
/// them can become the horizon. An entry with an earlier time than `since`, that of the present horizon, never does, unless
/// that time is still to come.
pub(crate) fn earliest_after(
    catalogue: &Catalogue,
    (lsn, since): (Lsn, i64),
    now: i64,
) -> Option<(Lsn, i64)> {
    let since = if since <= now { since } else { i64::MIN };
    let later = catalogue.times.iter().filter(|(end, _)| *end > lsn);
    let later = later.map(|&(end, time)| (end, if time < since { i64::MAX } else { time }));
    later.reduce(|(first, earliest), (_, time)| (first, earliest.min(time)))
}

/// The last prepare at or before a time, among the transactions that are still prepared just before the entry `next`.
///
/// Earlier releases indexed only commits, but a two-phase file has its own time.
pub(super) fn last_prepared(catalogue: &Catalogue, micros: i64, next: Option<Lsn>) -> Option<Lsn> {
    let before_next = Lsn(next.unwrap_or(Lsn::MAX).0.saturating_sub(1));
    two_phase_files(catalogue)
        .filter_map(|versions| {
            let (lsn, file) = version_at(versions, before_next)?;
            (prepared_at(file.as_ref()?)? <= micros).then_some(*lsn)
        })
        .max()
}

fn two_phase_files(catalogue: &Catalogue) -> impl Iterator<Item = &Versions<Option<Bytes>>> {
    let files = catalogue
        .files
        .range::<str, _>((Bound::Included(TWO_PHASE_FILES), Bound::Unbounded));
    files.map_while(|(path, versions)| path.starts_with(TWO_PHASE_FILES).then_some(versions))
}

/// Where prepared transactions ended. Thinning keeps these entries, so that a missing one identifies an [`undated_end`].
pub(crate) fn two_phase_ends(catalogue: &Catalogue) -> BTreeSet<Lsn> {
    let versions = two_phase_files(catalogue).flatten();
    versions
        .filter_map(|(lsn, file)| file.is_none().then_some(*lsn))
        .collect()
}

/// The end of a prepared transaction that may lie on either side of a time, because an earlier release did not index it.
/// Entries up to `horizon` are incomplete anyway.
pub(crate) fn undated_end(catalogue: &Catalogue, window: Range<i64>, horizon: Lsn) -> Option<Lsn> {
    let micros = window.start;
    let passed = passed(catalogue, window, Lsn::MAX);
    // The state at that entry is within the index's precision.
    if passed
        .latest
        .is_some_and(|(time, _)| micros.saturating_sub(time) < RESOLUTIONS[0].1)
    {
        return None;
    }
    let (after, before) = (
        passed.last.unwrap_or_default().max(horizon),
        passed.next.unwrap_or(Lsn::MAX),
    );
    let ends = two_phase_files(catalogue).filter_map(|versions| {
        let (end, _) = versions
            .iter()
            .find(|(lsn, file)| file.is_none() && after < *lsn && *lsn < before)?;
        let prepared = version_at(versions, Lsn(end.0 - 1)).and_then(|(_, file)| prepared_at(file.as_ref()?));
        let is_dated = catalogue.times.binary_search_by_key(end, |(lsn, _)| *lsn).is_ok();
        (!is_dated && prepared <= Some(micros)).then_some(*end)
    });
    ends.min()
}

/// Keeps the last entry of each interval of [`RESOLUTIONS`], with the latest time of those that it replaces. A time may then
/// resolve to an earlier state within its interval, but never to a later one.
pub(super) fn coarsen(times: &mut Versions<i64>, now: i64, exact: &BTreeSet<Lsn>) {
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
        let is_same = !exact.contains(&kept.0)
            && rule.is_some_and(|(_, step)| kept.1.div_euclid(*step) == time.div_euclid(*step));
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

    fn file(xid: u32, time: Option<i64>) -> Entry {
        let content = time.map(|time| {
            [&[0; 16][..], &(time - EPOCH_MICROS).to_le_bytes()]
                .concat()
                .into()
        });
        Entry::File(format!("pg_twophase/{xid:08X}"), content)
    }

    #[test]
    fn only_a_rollback_that_was_never_indexed_makes_a_time_unknown() {
        const MINUTE: i64 = 60_000_000;
        for is_indexed in [false, true] {
            let mut catalogue = Catalogue::default();
            for (lsn, entry, is_stored) in [
                (1, Entry::Time(0), true),
                (2, file(7, Some(2 * MINUTE)), true),
                (3, file(7, None), true),
                (3, Entry::Time(4 * MINUTE), is_indexed),
                (4, Entry::Time(4 * MINUTE + 1), true),
                (5, Entry::Time(60 * MINUTE), true),
            ] {
                if is_stored {
                    catalogue.add(Lsn(lsn), &entry);
                }
            }
            catalogue.thin(&lakebed_layer::ReadPoints::since(Lsn(0)), true);
            let found = [1, 3, 5].map(|minute| undated_end(&catalogue, minute * MINUTE..i64::MAX, Lsn(0)));
            assert_eq!(found, [None, (!is_indexed).then_some(Lsn(3)), None]);
        }
    }

    #[test]
    fn a_horizon_that_is_dated_in_the_future_hides_no_later_commit() {
        let mut catalogue = Catalogue::default();
        for (lsn, time) in [(1, 900), (2, 100)] {
            catalogue.add(Lsn(lsn), &Entry::Time(time));
        }
        let found = [500, 900].map(|now| earliest_after(&catalogue, (Lsn(1), 900), now));
        assert_eq!(found, [Some((Lsn(2), 100)), Some((Lsn(2), i64::MAX))]);
    }

    #[test]
    fn an_index_of_commits_alone_still_finds_prepared_transactions() {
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
            coarsen(&mut thinned.times, NOW, &BTreeSet::new());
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
