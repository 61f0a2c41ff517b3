//! Tells an agent that is probably overloaded from one that is lost.
//!
//! A takeover ends sessions and gives another host a start to do. If all hosts are saturated, that start delays the next agent's
//! heartbeats, and the endpoint would move again before it has run.

use std::collections::BTreeMap;
use std::time::Duration;

/// The longest silence that is excused, in node timeouts. If the agent is lost after all, a waiting login still succeeds.
pub(crate) const EXCUSED_TIMEOUTS: u32 = 4;
/// Heartbeats come every second, and neither a pause of a second nor a frozen controller causes such a gap.
const LATE: Duration = Duration::from_millis(2500);
/// How long a sign counts, up to the agent's last heartbeat.
const MEMORY: Duration = Duration::from_secs(60);

/// The signs that one process of an agent has given.
#[derive(Clone, Default)]
pub(crate) struct Signs {
    /// The last two late heartbeats, oldest first. One alone is the end of an outage.
    late: [Option<Duration>; 2],
    /// The endpoints that it has taken over and not started yet, since when, and whether it has claimed them. Without a claim,
    /// it may have been lost before the takeover.
    takeovers: BTreeMap<String, (Duration, bool)>,
}

impl Signs {
    pub fn heard(&mut self, gap: Duration, now: Duration) {
        if gap >= LATE {
            self.late = [self.late[1], Some(now)];
        }
        self.late[0].take_if(|at| now - *at >= MEMORY);
        self.takeovers.retain(|_, (at, _)| now - *at < MEMORY);
    }

    pub fn takes_over(&mut self, endpoint: &str, now: Duration) {
        self.takeovers.insert(endpoint.to_owned(), (now, false));
    }

    pub fn claims(&mut self, endpoint: &str) {
        if let Some((_, has_claimed)) = self.takeovers.get_mut(endpoint) {
            *has_claimed = true;
        }
    }

    pub fn runs(&mut self, endpoint: &str) {
        self.takeovers.remove(endpoint);
    }

    /// Whether its silence is a poor reason to take the endpoint away.
    pub fn excuse(&self, endpoint: &str) -> bool {
        self.late[0].is_some()
            || self
                .takeovers
                .get(endpoint)
                .is_some_and(|(_, has_claimed)| *has_claimed)
    }
}
