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
    reports: BTreeMap<K, V>,
    now: Duration,
}

impl<K: Ord + Clone, V> Peers<K, V> {
    pub fn new(timeouts: Timeouts) -> Self {
        Peers {
            liveness: Table::new(timeouts, Duration::ZERO),
            reports: BTreeMap::new(),
            now: Duration::ZERO,
        }
    }

    pub fn advance(&mut self, now: Duration) {
        if now.saturating_sub(self.now) > STALL {
            self.liveness.excuse_stall(self.now, now);
        }
        self.now = self.now.max(now);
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
        self.reports.insert(key, report);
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
        self.reports.get(key)
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.reports.get_mut(key)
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
        self.reports.iter()
    }

    /// Those that were heard so recently that they may get new work.
    pub fn up(&self) -> impl Iterator<Item = (&K, &V)> {
        self.iter().filter(|(key, _)| self.condition(key).is_up())
    }

    /// Whether processes may exist that have yet to reach this leader.
    pub fn is_new(&self) -> bool {
        self.liveness.is_new(self.now)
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
