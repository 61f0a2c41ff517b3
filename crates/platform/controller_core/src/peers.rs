//! The processes of one role: the last heartbeat of each, and its condition.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_placement::Condition;
use lakebed_placement::liveness::{Heartbeat, Table, Timeouts};
use tonic::Status;

/// A process that is not in the replicated state is forgotten after this much silence.
pub const MEMORY: Duration = Duration::from_secs(3600);
/// A gap between two readings of the clock that means the leader was stalled.
const STALL: Duration = Duration::from_secs(1);

pub struct Peers<K, V> {
    liveness: Table<K>,
    /// With their times of arrival, which no stall excuses.
    reports: BTreeMap<K, (Duration, V)>,
    timeouts: Timeouts,
    /// When the leader last started to listen.
    resumed: Duration,
    now: Duration,
}

impl<K: Ord + Clone, V> Peers<K, V> {
    pub fn new(timeouts: Timeouts) -> Self {
        Peers {
            liveness: Table::new(timeouts, Duration::ZERO),
            reports: BTreeMap::new(),
            timeouts,
            resumed: Duration::ZERO,
            now: Duration::ZERO,
        }
    }

    pub fn advance(&mut self, now: Duration) {
        if now.saturating_sub(self.now) > STALL {
            self.liveness.excuse_stall(self.now, now);
            self.resumed = now;
        }
        self.now = self.now.max(now);
    }

    /// Gives every process a full timeout, after heartbeats have been refused.
    pub fn listen_again(&mut self) {
        (self.liveness, self.resumed) = (Table::new(self.timeouts, self.now), self.now);
        for key in self.reports.keys() {
            self.liveness.heard(key.clone(), Heartbeat::default(), self.now);
        }
    }

    /// The time since the election or the leader's last stall.
    pub fn listening_for(&self) -> Duration {
        self.now - self.resumed
    }

    pub fn timeout(&self) -> Duration {
        self.timeouts.down
    }

    pub fn now(&self) -> Duration {
        self.now
    }

    /// Refuses a new process once there are `limit` of this role.
    pub fn check_room(&self, key: &K, limit: usize, role: &str) -> Result<(), Status> {
        if self.reports.len() >= limit && !self.reports.contains_key(key) {
            return Err(Status::resource_exhausted(format!(
                "a cluster has at most {limit} {role}"
            )));
        }
        Ok(())
    }

    pub fn record(&mut self, key: K, report: V, heartbeat: Heartbeat) {
        self.liveness.heard(key.clone(), heartbeat, self.now);
        self.reports.insert(key, (self.now, report));
    }

    pub fn count_outage(&mut self, key: &K) {
        self.liveness.count_outage(key, self.now);
    }

    /// Whether a process has been silent for this long, and its work may have yet to move.
    pub fn is_losing_one(&self, silence: Duration) -> bool {
        self.reports
            .keys()
            .any(|key| (silence..self.timeouts.down + silence).contains(&self.silence(key)))
    }

    pub fn remove(&mut self, key: &K) {
        self.liveness.forget(key);
        self.reports.remove(key);
    }

    pub fn forget_silent(&mut self, limit: Duration) {
        let silent: Vec<K> = self
            .reports
            .keys()
            .filter(|key| self.silence(key) >= limit)
            .cloned()
            .collect();
        silent.iter().for_each(|key| self.remove(key));
    }

    pub fn silence(&self, key: &K) -> Duration {
        self.liveness.silence(key.clone(), self.now)
    }

    pub fn condition(&self, key: &K) -> Condition {
        self.liveness.condition(key.clone(), self.now)
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        Some(&self.reports.get(key)?.1)
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        Some(&mut self.reports.get_mut(key)?.1)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.reports.values_mut().map(|(_, report)| report)
    }

    /// The report of a process that has not timed out, and so keeps its work.
    pub fn alive(&self, key: &K) -> Option<&V> {
        self.get(key).filter(|_| !self.condition(key).is_down())
    }

    /// Whether this leader has yet to hear from the process, or to give up on it.
    pub fn is_awaited(&self, key: &K) -> bool {
        self.get(key).is_none() && !self.condition(key).is_down()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.reports.iter().map(|(key, (_, report))| (key, report))
    }

    /// Whether a process was heard so recently that it may get new work.
    pub fn is_fresh(&self, key: &K) -> bool {
        self.reports
            .get(key)
            .is_some_and(|(at, _)| self.now - *at < self.timeouts.down / 2)
    }

    /// Whether processes may exist that have yet to reach this leader.
    pub fn is_new(&self) -> bool {
        self.now - self.resumed < self.timeouts.down / 2
    }
}

#[cfg(test)]
pub mod testing {
    use super::*;

    pub const TIMEOUTS: Timeouts = Timeouts {
        down: Duration::from_secs(5),
        gone: MEMORY,
        steady: MEMORY,
    };

    /// Advances to a second without a stall.
    pub fn wait<K: Ord + Clone, V>(peers: &mut Peers<K, V>, until: u64) {
        (peers.now.as_secs()..=until).for_each(|second| peers.advance(Duration::from_secs(second)));
    }
}
