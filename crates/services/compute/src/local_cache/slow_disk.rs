//! Decides when the cache [sheds](lakebed_shim_abi::admission) pages. Pure.
//!
//! A page that is changed between two reads costs the disk a write and a read, and costs the tier one fetch. Shedding therefore starts when
//! reads queue at the disk. It relieves the disk, whose waits then say nothing, and storing pages again would stall every session if the
//! disk is still slow. So it ends when the disk passes a [trial](super::disk_trial), and the time before a trial grows while it is slow.
//! It also ends if fetches are much slower than the disk was, or if writes stop. A trial ignores what the kernel's cache absorbs, so a disk that
//! bore the same load before it stalled needs none.

use std::time::{Duration, Instant};

/// The shortest time between two decisions.
const WINDOW: Duration = Duration::from_secs(2);
/// The mean wait of a disk with a queue. Even an idle network volume is faster.
const SLOW_US: u64 = 2000;
/// In a row. One stall can fall into two.
const SLOW_MEANS: u32 = 3;
/// Fewer waits than this give no mean, and fewer writes in a second are not worth sparing.
const ENOUGH: u64 = 50;
/// What a stored page costs the disk for each change: a read and a write.
const OPERATIONS: u64 = 2;
const SHORTEST_HOLD: Duration = Duration::from_secs(60);
const LONGEST_HOLD: Duration = Duration::from_secs(16 * 60);
/// A pause of the writes, or between two means, that is this long ends a slow period.
const QUIET: Duration = Duration::from_secs(20);
/// How long a disk must have borne a load. A bulk load, or the kernel's cache, hides a slow disk for less.
const MEMORY: Duration = Duration::from_secs(300);

/// Counters that only rise. A pair has a number of waits, and their microseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    pub(super) disk: (u64, u64),
    pub(super) fetches: (u64, u64),
    pub(super) writes: u64,
}

#[derive(Clone, Copy, Debug)]
enum Mode {
    /// Shedding may not start before this time.
    Storing { earliest: Instant },
    Shedding {
        began: Instant,
        until: Instant,
        disk_us: u64,
        written: Instant,
    },
}

#[derive(Debug)]
pub(super) struct SlowDisk {
    mode: Mode,
    hold: Duration,
    /// Added to the first hold, so that the computes of one disk do not have their trials together.
    jitter: Duration,
    /// The recent mean of the writes a second while pages were stored, and how long they have lasted without a pause.
    borne: (f64, Duration),
    /// How many of the disk's last means were slow, and the time of the latest.
    slow: (u32, Instant),
    /// At the last decision. Waits accumulate until they give a mean.
    before: (Instant, Totals),
    trial: Option<u64>,
}

/// Of the waits since `before`, which then advances.
fn take_mean(now: (u64, u64), before: &mut (u64, u64)) -> Option<u64> {
    let count = Some(now.0.wrapping_sub(before.0)).filter(|count| *count >= ENOUGH)?;
    Some(now.1.wrapping_sub(std::mem::replace(before, now).1) / count)
}

impl SlowDisk {
    pub(super) fn new(now: Instant, jitter: Duration) -> SlowDisk {
        SlowDisk {
            mode: Mode::Storing { earliest: now },
            hold: Duration::ZERO,
            jitter,
            borne: (0.0, Duration::ZERO),
            slow: (0, now),
            before: (now, Totals::default()),
            trial: None,
        }
    }

    /// If a trial is due, the operations a second that it must show.
    pub(super) fn take_trial(&mut self) -> Option<u64> {
        self.trial.take()
    }

    /// Ends the shedding.
    pub(super) fn pass_trial(&mut self, now: Instant) {
        if let Mode::Shedding { .. } = self.mode {
            self.mode = Mode::Storing { earliest: now };
        }
    }

    /// Returns whether to shed.
    pub(super) fn observe(&mut self, now: Instant, totals: Totals) -> bool {
        if now - self.before.0 >= WINDOW {
            self.decide(now, totals);
        }
        matches!(self.mode, Mode::Shedding { .. })
    }

    fn decide(&mut self, now: Instant, totals: Totals) {
        let (since, before) = &mut self.before;
        let (disk, fetch_us) = (
            take_mean(totals.disk, &mut before.disk),
            take_mean(totals.fetches, &mut before.fetches),
        );
        let window = now - *since;
        let writes = (totals.writes.wrapping_sub(before.writes) as f64 / window.as_secs_f64()) as u64;
        let is_written = writes >= ENOUGH;
        (*since, before.writes) = (now, totals.writes);
        if let Some(disk_us) = disk {
            let earlier = if now - self.slow.1 < QUIET { self.slow.0 } else { 0 };
            self.slow = (if disk_us >= SLOW_US { earlier + 1 } else { 0 }, now);
        }
        match &mut self.mode {
            Mode::Storing { earliest } => {
                let (mean, lasted) = &mut self.borne;
                *mean += (writes as f64 - *mean) * window.div_duration_f64(MEMORY).min(1.0);
                *lasted = if is_written {
                    *lasted + window
                } else {
                    Duration::ZERO
                };
                if let Some(disk_us) =
                    disk.filter(|_| self.slow.0 >= SLOW_MEANS && is_written && now >= *earliest)
                {
                    self.hold = match now < *earliest + self.hold {
                        true => LONGEST_HOLD.min(self.hold * 2),
                        false => SHORTEST_HOLD,
                    };
                    self.mode = Mode::Shedding {
                        began: now,
                        until: now + self.hold + self.jitter,
                        disk_us,
                        written: now,
                    };
                }
            }
            Mode::Shedding {
                began,
                until,
                disk_us,
                written,
            } => {
                if is_written {
                    *written = now;
                }
                // The queue may still grow at first. A later stall says nothing about stored pages.
                if now - *began < QUIET {
                    *disk_us = disk.unwrap_or(0).max(*disk_us);
                }
                if fetch_us > Some(OPERATIONS * *disk_us) {
                    self.mode = Mode::Storing {
                        earliest: now + self.hold,
                    };
                } else if now - *written >= QUIET {
                    self.mode = Mode::Storing { earliest: now };
                } else if now >= *until && is_written {
                    // Only once: after a relapse, the earlier load proves nothing.
                    let (mean, lasted) = std::mem::take(&mut self.borne);
                    if lasted >= MEMORY && writes as f64 <= 1.25 * mean {
                        self.mode = Mode::Storing { earliest: now };
                        return;
                    }
                    self.hold = LONGEST_HOLD.min(self.hold * 2);
                    (*until, self.trial) = (now + self.hold, Some(OPERATIONS * writes));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds of an hour at which shedding starts or ends. `second` gives the microseconds of a disk read and of a fetch, and the writes.
    fn changes(second: impl Fn(u64, bool) -> [u64; 3]) -> Vec<u64> {
        changes_with_trials(second, |_, _| true)
    }

    fn changes_with_trials(
        second: impl Fn(u64, bool) -> [u64; 3],
        mut passes: impl FnMut(u64, u64) -> bool,
    ) -> Vec<u64> {
        let (start, mut totals, mut sheds) = (Instant::now(), Totals::default(), false);
        let mut policy = SlowDisk::new(start, Duration::ZERO);
        let changes = (1..3600).filter(|time| {
            let [disk_us, fetch_us, writes] = second(*time, sheds);
            let fetches = if sheds { 10 } else { 0 };
            totals.disk = (totals.disk.0 + 100, totals.disk.1 + 100 * disk_us);
            totals.fetches = (totals.fetches.0 + fetches, totals.fetches.1 + fetches * fetch_us);
            totals.writes += writes;
            let now = start + Duration::from_secs(*time);
            policy.observe(now, totals);
            if policy.take_trial().is_some_and(|load| passes(*time, load)) {
                policy.pass_trial(now);
            }
            let decided = policy.observe(now, totals);
            std::mem::replace(&mut sheds, decided) != decided
        });
        changes.collect()
    }

    #[test]
    fn neither_a_fast_disk_nor_one_that_is_only_read_sheds() {
        assert_eq!(changes(|_, _| [1000, 300, 5000]), [0; 0]);
        assert_eq!(changes(|_, _| [9000, 300, 10]), [0; 0]);
    }

    #[test]
    fn no_page_is_stored_until_the_disk_passes_a_trial() {
        let mut trials = Vec::new();
        let second = |time, sheds: bool| [if sheds || time > 500 { 500 } else { 6000 }, 9000, 3000];
        let found = changes_with_trials(second, |time, load| {
            trials.push((time, load));
            time > 500
        });
        assert_eq!(found, [6, 906]);
        assert_eq!(trials, [66, 186, 426, 906].map(|time| (time, 6000)));
    }

    #[test]
    fn a_slow_disk_that_passes_its_trials_is_tried_ever_more_rarely() {
        let found = changes(|_, sheds| [if sheds { 500 } else { 6000 }, 1500, 3000]);
        assert_eq!(found, [6, 66, 72, 312, 318, 1278, 1284, 2244, 2250, 3210, 3216]);
    }

    #[test]
    fn a_short_stall_is_ignored_and_a_long_one_costs_the_shortest_hold() {
        let stalls = |seconds: u64| {
            changes(|time, _| {
                [
                    if (101..=100 + seconds).contains(&(time % 2000)) {
                        50_000
                    } else {
                        200
                    },
                    1500,
                    3000,
                ]
            })
        };
        assert_eq!(stalls(3), [0; 0]);
        assert_eq!(stalls(6), [106, 166, 2106, 2166]);
    }

    #[test]
    fn slower_pageservers_end_it_and_are_tried_ever_more_rarely() {
        let found = changes(|_, _| [6000, 30_000, 3000]);
        assert_eq!(found[..8], [6, 12, 72, 78, 198, 204, 444, 450]);
    }

    #[test]
    fn a_disk_that_bore_the_load_before_its_stall_needs_no_trial_once() {
        let slow_until = |end: u64| {
            let second = |time, _| [if (1001..=end).contains(&time) { 6000 } else { 200 }, 1500, 5000];
            changes_with_trials(second, |_, _| false)
        };
        assert_eq!(slow_until(1006), [1006, 1066]);
        assert_eq!(slow_until(3600), [1006, 1066, 1068]);
    }

    #[test]
    fn a_bulk_load_proves_nothing_about_the_disk() {
        let second = |time, _| {
            if time <= 60 {
                [200, 1500, 30_000]
            } else {
                [6000, 1500, 3000]
            }
        };
        assert_eq!(changes_with_trials(second, |_, _| false), [66]);
    }

    #[test]
    fn a_later_stall_does_not_excuse_slow_pageservers() {
        let second = |time, _| {
            let disk_us = if time == 40 { 400_000 } else { 6000 };
            [disk_us, if time > 100 { 300_000 } else { 1500 }, 3000]
        };
        assert_eq!(changes_with_trials(second, |_, _| false)[..2], [6, 102]);
    }

    #[test]
    fn it_ends_with_the_writes() {
        assert_eq!(
            changes(|time, _| [6000, 1500, if time <= 10 { 3000 } else { 0 }]),
            [6, 30]
        );
    }
}
