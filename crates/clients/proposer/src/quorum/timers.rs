//! When the executor delays work. The caller supplies the time.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::read_wal::WalRead;

const HEARTBEAT_DELAY: Duration = Duration::from_millis(8);
const TIME_SLICE: Duration = Duration::from_millis(20);
/// The core's clock.
pub(super) const TICK: Duration = Duration::from_millis(50);
/// Limit on the interval between ticks while there is nothing to replicate.
const IDLE_TICK: Duration = Duration::from_millis(250);
/// Ticks slow down after this many idle ones.
const SETTLING_TICKS: u64 = 8;
const SLOWDOWN: u32 = 4;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum IdleTick {
    After(Duration),
    /// Together with the process's other checks of this period.
    Aligned(Duration),
}

/// The next tick after `idle_ticks` in a row that had nothing to replicate.
pub(super) fn idle_tick(heartbeat_ms: u64, lease_ms: u64, idle_ticks: u64) -> IdleTick {
    let longest = Duration::from_millis(lease_ms / 8);
    let heartbeat = Duration::from_millis(heartbeat_ms);
    let pause = heartbeat.min(longest).clamp(TICK, IDLE_TICK);
    if idle_ticks >= SETTLING_TICKS && heartbeat <= pause && pause * SLOWDOWN <= longest {
        IdleTick::Aligned(pause * SLOWDOWN)
    } else {
        IdleTick::After(pause)
    }
}

/// Delays heartbeats: empty appends, which carry the commit LSN and renew the lease. Under load the next append does both.
/// If that usually takes longer than [`HEARTBEAT_DELAY`], a delay would save nothing. Safekeepers with replicas are exempt.
#[derive(Debug, Default)]
pub(super) struct HeartbeatDelay {
    deadline: Option<Instant>,
    /// When the commit LSN last advanced, until the next append.
    committed_at: Option<Instant>,
    /// Moving average of the time from a commit to the next append.
    mean_gap: Duration,
}

impl HeartbeatDelay {
    pub(super) fn on_commit(&mut self, now: Instant) {
        self.committed_at = Some(now);
    }

    pub(super) fn on_append(&mut self, now: Instant) {
        if let Some(committed) = self.committed_at.take() {
            // Capped, so that one idle period does not outweigh the load after it.
            self.mean_gap = (self.mean_gap * 7 + (now - committed).min(10 * HEARTBEAT_DELAY)) / 8;
        }
    }

    pub(super) fn arm(&mut self, now: Instant) {
        let is_busy =
            self.mean_gap < HEARTBEAT_DELAY && self.committed_at.is_none_or(|at| now - at < HEARTBEAT_DELAY);
        self.deadline = Some(if is_busy { now + HEARTBEAT_DELAY } else { now });
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Whether to send the heartbeats now.
    pub(super) fn poll(&mut self, now: Instant) -> bool {
        self.deadline.take_if(|deadline| *deadline <= now).is_some()
    }
}

/// Limits how long a thread keeps the executor locked. Compressing a backlog can take seconds, during which no
/// acknowledgement would be processed.
#[derive(Debug)]
pub(super) struct TimeSlice {
    began: Instant,
    /// Reads of local WAL for later slices, at most one for each safekeeper.
    deferred: VecDeque<WalRead>,
}

impl TimeSlice {
    pub(super) fn new(began: Instant) -> TimeSlice {
        let deferred = VecDeque::new();
        TimeSlice { began, deferred }
    }

    pub(super) fn begin(&mut self, now: Instant) {
        self.began = now;
    }

    pub(super) fn is_over(&self, now: Instant) -> bool {
        now - self.began > TIME_SLICE
    }

    pub(super) fn defer(&mut self, read: WalRead) {
        self.deferred.push_back(read);
    }

    pub(super) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    pub(super) fn next_deferred(&mut self) -> Option<WalRead> {
        self.deferred.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_ticks_slow_down_only_where_the_lease_allows() {
        let ms = Duration::from_millis;
        assert_eq!(idle_tick(250, 10_000, 0), IdleTick::After(ms(250)));
        assert_eq!(idle_tick(250, 10_000, 8), IdleTick::Aligned(ms(1000)));
        assert_eq!(idle_tick(250, 3000, 8), IdleTick::After(ms(250)));
        assert_eq!(idle_tick(250, 800, 8), IdleTick::After(ms(100)));
        // A slower tick would round this interval up to 2 s.
        assert_eq!(idle_tick(1100, 10_000, 8), IdleTick::After(ms(250)));
    }

    #[test]
    fn heartbeats_are_delayed_only_while_appends_follow_commits_closely() {
        let (mut delay, mut now) = (HeartbeatDelay::default(), Instant::now());
        for (gap_us, commits, is_delayed) in [(100, 20, true), (60_000_000, 1, false), (100, 3, true)] {
            for _ in 0..commits {
                delay.on_commit(now);
                now += Duration::from_micros(gap_us);
                delay.on_append(now);
            }
            delay.arm(now);
            let sent = [delay.poll(now), delay.poll(now + HEARTBEAT_DELAY)];
            assert_eq!(sent, [!is_delayed, is_delayed], "{commits} gaps of {gap_us} µs");
        }
    }
}
