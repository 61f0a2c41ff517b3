//! Keeps work from returning to a process that has just been unhealthy, so that intermittent faults cause few moves.

use std::collections::BTreeMap;
use std::time::Duration;

use super::evidence::Process;
use crate::peers::MEMORY;

const MAX_DOUBLINGS: u32 = 5;

struct Episode {
    began: Duration,
    until: Duration,
    /// Episodes before this one, each within [`MEMORY`] of the next.
    earlier: u32,
}

pub(super) struct HoldDown {
    shortest: Duration,
    episodes: BTreeMap<Process, Episode>,
}

impl HoldDown {
    pub fn new(shortest: Duration) -> HoldDown {
        HoldDown {
            shortest,
            episodes: BTreeMap::new(),
        }
    }

    /// Notes that a process is unhealthy. Returns how long it has been, counting the pauses within its hold-down.
    pub fn extend(&mut self, process: &Process, now: Duration) -> Duration {
        let (began, earlier) = match self.episodes.get(process) {
            Some(episode) if now <= episode.until => (episode.began, episode.earlier),
            Some(episode) => (now, MAX_DOUBLINGS.min(episode.earlier + 1)),
            None => (now, 0),
        };
        let until = now.saturating_add(self.shortest.saturating_mul(1 << earlier));
        self.episodes.insert(
            process.clone(),
            Episode {
                began,
                until,
                earlier,
            },
        );
        now - began
    }

    pub fn holds(&self, process: &Process, now: Duration) -> bool {
        self.episodes
            .get(process)
            .is_some_and(|episode| now <= episode.until)
    }

    pub fn forget_old(&mut self, now: Duration) {
        self.episodes
            .retain(|_, episode| now.saturating_sub(episode.until) < MEMORY);
    }
}
