//! Placement that follows the load: [`shards`] move between pageservers, and endpoints between [`hosts`], also for their [`sizes`].
//!
//! The leader measures all nodes in rounds. It keeps the samples only in memory, so a new leader fills a window of them before
//! it moves anything. A node that reports nothing neither gives nor takes load.

pub mod hosts;
pub mod shard_loads;
pub mod shards;
pub mod sizes;

use std::time::Duration;

use lakebed_placement::liveness::Timeouts;

/// Rounds for which an item stays after its first move: an hour by default.
const COOLDOWN_ROUNDS: u64 = 240;
/// An item's moves are forgotten when it has stayed for this many rounds.
const MEMORY_ROUNDS: u64 = 48 * COOLDOWN_ROUNDS;

/// The time between two rounds.
pub fn interval(timeouts: Timeouts) -> Duration {
    (timeouts.steady / 4).clamp(Duration::from_millis(250), Duration::from_secs(60))
}

/// The recent moves of an item. Each doubles its cooldown, so that placement stops chasing a load that keeps shifting.
#[derive(Clone, Copy, Debug, Default)]
struct Cooldown {
    moves: u32,
    /// The round of the last.
    round: u64,
}

impl Cooldown {
    fn record(&mut self, round: u64) {
        let earlier = if self.is_forgotten(round) { 0 } else { self.moves };
        (self.moves, self.round) = (earlier.saturating_add(1), round);
    }

    fn is_forgotten(self, round: u64) -> bool {
        round >= self.round + MEMORY_ROUNDS
    }

    fn has_ended(self, round: u64) -> bool {
        self.moves == 0 || round >= self.round + (COOLDOWN_ROUNDS << (self.moves - 1).min(5))
    }
}
