//! Which processes are alive, judged from their heartbeats. Times are measured from any fixed instant.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use lakebed_types::NodeId;

/// Outages count against a node for this long.
const OUTAGE_MEMORY: Duration = Duration::from_secs(600);
const MAX_OUTAGES: usize = 8;
/// A node is [`Condition::LongDown`] after this many timeouts.
const LONG_TIMEOUTS: u32 = 6;
/// Nodes of protocol version 1 send a heartbeat only every three seconds.
const SLOW_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(15);

/// The state of a node, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// Up for long enough that data is moved to it without need.
    Steady,
    /// Up.
    Up,
    /// Up, after several recent outages.
    Flapping,
    /// Up, but it reports a problem.
    Impaired,
    /// Not heard from yet, or not for half of its timeout. Nodes that fail together time out up to a heartbeat apart, and
    /// must not get each other's shards meanwhile.
    Unknown,
    /// Silent for the timeout.
    Down,
    /// Silent for so long that even a flapping node is a better owner.
    LongDown,
    /// Silent for so long that a safekeeper is replaced.
    Gone,
}

impl Condition {
    /// Whether it sends heartbeats.
    pub fn is_up(self) -> bool {
        self <= Condition::Impaired
    }

    /// Whether it has missed them for the timeout.
    pub fn is_down(self) -> bool {
        self >= Condition::Down
    }
}

/// The condition of each node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conditions(pub BTreeMap<NodeId, Condition>);

impl Conditions {
    /// The condition of one node.
    pub fn of(&self, node: NodeId) -> Condition {
        self.0.get(&node).copied().unwrap_or(Condition::Unknown)
    }
}

/// When conditions change.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// Silence after which a node is down.
    pub down: Duration,
    /// Silence after which it is gone.
    pub gone: Duration,
    /// Uptime after which it is steady; each recent outage adds as much again.
    pub steady: Duration,
}

/// What a heartbeat says about liveness.
#[derive(Clone, Copy, Debug, Default)]
pub struct Heartbeat {
    /// The node reports a problem.
    pub impaired: bool,
    /// It speaks protocol version 1.
    pub slow: bool,
}

#[derive(Clone, Debug)]
struct Record {
    last: Duration,
    heartbeat: Heartbeat,
    up_since: Duration,
    /// When recent outages ended.
    outages: VecDeque<Duration>,
}

/// The heartbeats of safekeepers and pageservers.
pub type Liveness = Table<NodeId>;

/// The heartbeats that one leader has received from the processes of one role.
#[derive(Clone, Debug)]
pub struct Table<K> {
    timeouts: Timeouts,
    /// Silence before this does not count: the leader was not listening.
    listening_since: Duration,
    nodes: BTreeMap<K, Record>,
}

impl<K: Ord + Clone> Table<K> {
    /// Starts to listen.
    pub fn new(timeouts: Timeouts, now: Duration) -> Self {
        Table {
            timeouts,
            listening_since: now,
            nodes: BTreeMap::new(),
        }
    }

    /// The leader itself was stalled until now, so every node that was up at `since` gets a full timeout again.
    pub fn excuse_stall(&mut self, since: Duration, now: Duration) {
        for record in self
            .nodes
            .values_mut()
            .filter(|record| since.saturating_sub(record.last) < record.timeout(&self.timeouts))
        {
            record.last = now;
        }
        if since.saturating_sub(self.listening_since) < self.timeouts.down {
            self.listening_since = now;
        }
    }

    /// Records a heartbeat.
    pub fn heard(&mut self, node: K, heartbeat: Heartbeat, now: Duration) {
        let was_down = self.nodes.contains_key(&node) && self.condition(node.clone(), now).is_down();
        let record = self.nodes.entry(node).or_insert_with(|| Record {
            last: now,
            heartbeat,
            up_since: now,
            outages: VecDeque::new(),
        });
        (record.last, record.heartbeat) = (now, heartbeat);
        if was_down {
            record.end_outage(now);
        }
    }

    /// Counts a silence that has just ended as an outage, although it was shorter than the timeout.
    pub fn count_outage(&mut self, node: &K, now: Duration) {
        if let Some(record) = self
            .nodes
            .get_mut(node)
            .filter(|it| now.saturating_sub(it.up_since) > Duration::from_secs(1))
        {
            record.end_outage(now);
        }
    }

    /// How long a node has been silent.
    pub fn silence(&self, node: K, now: Duration) -> Duration {
        now.saturating_sub(
            self.nodes
                .get(&node)
                .map_or(self.listening_since, |record| record.last),
        )
    }

    /// The condition of a node.
    pub fn condition(&self, node: K, now: Duration) -> Condition {
        let (record, silence) = (self.nodes.get(&node), self.silence(node, now));
        let down = record.map_or(self.timeouts.down, |record| record.timeout(&self.timeouts));
        if silence >= down {
            return match silence {
                _ if silence >= self.timeouts.gone => Condition::Gone,
                _ if silence >= down * LONG_TIMEOUTS => Condition::LongDown,
                _ => Condition::Down,
            };
        }
        let Some(record) = record.filter(|_| silence < down / 2) else {
            return Condition::Unknown;
        };
        let outages = record.outages.len() as u32;
        match now.saturating_sub(record.up_since) {
            _ if record.heartbeat.impaired => Condition::Impaired,
            uptime if uptime >= self.timeouts.steady * (1 + outages) => Condition::Steady,
            _ if outages >= 2 => Condition::Flapping,
            _ => Condition::Up,
        }
    }

    /// Forgets a process.
    pub fn forget(&mut self, node: &K) {
        self.nodes.remove(node);
    }
}

impl Liveness {
    /// The conditions of these nodes.
    pub fn conditions(&self, nodes: impl Iterator<Item = NodeId>, now: Duration) -> Conditions {
        Conditions(nodes.map(|node| (node, self.condition(node, now))).collect())
    }
}

impl Record {
    fn end_outage(&mut self, now: Duration) {
        self.up_since = now;
        self.outages
            .retain(|ended| now.saturating_sub(*ended) < OUTAGE_MEMORY);
        self.outages.push_front(now);
        self.outages.truncate(MAX_OUTAGES);
    }

    fn timeout(&self, timeouts: &Timeouts) -> Duration {
        match self.heartbeat.slow {
            true => timeouts.down.max(SLOW_HEARTBEAT_TIMEOUT),
            false => timeouts.down,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Condition::*;
    use super::*;

    const NODE: NodeId = NodeId(1);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn listening() -> Liveness {
        Liveness::new(
            Timeouts {
                down: at(5),
                gone: at(600),
                steady: at(60),
            },
            at(0),
        )
    }

    fn beat(liveness: &mut Liveness, seconds: std::ops::RangeInclusive<u64>) -> Condition {
        seconds
            .clone()
            .for_each(|second| liveness.heard(NODE, Heartbeat::default(), at(second)));
        liveness.condition(NODE, at(*seconds.end()))
    }

    #[test]
    fn a_new_leader_waits_a_full_timeout_and_silence_then_gets_worse() {
        let liveness = listening();
        assert_eq!(
            [4, 5, 30, 600].map(|second| liveness.condition(NODE, at(second))),
            [Unknown, Down, LongDown, Gone]
        );
    }

    #[test]
    fn each_outage_lengthens_the_time_until_a_node_is_trusted() {
        let mut liveness = listening();
        assert_eq!(beat(&mut liveness, 0..=59), Up);
        assert_eq!(beat(&mut liveness, 60..=60), Steady);
        assert_eq!(liveness.condition(NODE, at(63)), Unknown);
        assert_eq!(beat(&mut liveness, 70..=189), Up);
        assert_eq!(beat(&mut liveness, 200..=379), Flapping);
        assert_eq!(beat(&mut liveness, 380..=380), Steady);
    }

    #[test]
    fn the_leaders_own_stall_is_not_held_against_nodes_that_were_up() {
        let mut liveness = listening();
        liveness.heard(NodeId(2), Heartbeat::default(), at(0));
        beat(&mut liveness, 0..=10);
        liveness.excuse_stall(at(10), at(20));
        assert_eq!(
            [1, 2, 3].map(|node| liveness.condition(NodeId(node), at(22))),
            [Up, Down, Down]
        );
    }
}
