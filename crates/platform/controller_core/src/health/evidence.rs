//! What one process has reported about its disk, its store and its peers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use lakebed_placement::Name;
use lakebed_proto::health::ROUND;
use lakebed_types::NodeId;

/// A failed check adds one to its score and a passed one subtracts one. At this score, the fault is confirmed.
const CONFIRMED: u32 = 5;
const MAX_ERROR_BYTES: usize = 500;

/// A process that makes checks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Process {
    /// By ID.
    Safekeeper(NodeId),
    /// By ID.
    Pageserver(NodeId),
    /// By name.
    Agent(Name),
    /// By address.
    Gateway(String),
    /// The leader, by ID.
    Controller(u64),
}

impl Process {
    /// The sender of a report.
    pub fn parse(role: &str, id: &str) -> Option<Process> {
        Some(match role {
            "safekeeper" => Process::Safekeeper(NodeId(id.parse().ok()?)),
            "pageserver" => Process::Pageserver(NodeId(id.parse().ok()?)),
            "agent" => Process::Agent(id.parse().ok()?),
            "gateway" => Process::Gateway(id.to_owned()),
            _ => return None,
        })
    }

    /// The name of its role.
    pub fn role(&self) -> &'static str {
        match self {
            Process::Safekeeper(_) => "safekeeper",
            Process::Pageserver(_) => "pageserver",
            Process::Agent(_) => "agent",
            Process::Gateway(_) => "gateway",
            Process::Controller(_) => "controller",
        }
    }

    /// What tells it from the others of its role.
    pub fn id(&self) -> &dyn fmt::Display {
        match self {
            Process::Safekeeper(id) | Process::Pageserver(id) => id,
            Process::Agent(name) => name,
            Process::Gateway(address) => address,
            Process::Controller(id) => id,
        }
    }

    pub(super) fn node(&self) -> Option<NodeId> {
        match self {
            Process::Safekeeper(id) | Process::Pageserver(id) => Some(*id),
            _ => None,
        }
    }

    /// The roles that it connects to.
    pub(super) fn uses(&self) -> &'static [&'static str] {
        match self {
            Process::Safekeeper(_) => &[],
            Process::Pageserver(_) => &["safekeeper"],
            Process::Agent(_) => &["safekeeper", "pageserver"],
            Process::Gateway(_) => &["agent", "gateway"],
            Process::Controller(_) => &["safekeeper", "pageserver", "agent"],
        }
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.role(), self.id())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Check {
    Disk,
    Store,
    Peer(Process),
}

#[derive(Default)]
pub(super) struct Failure {
    score: u32,
    /// Of the latest round.
    pub error: String,
}

impl Failure {
    /// True only while the latest round has failed too.
    pub fn is_confirmed(&self) -> bool {
        self.score == CONFIRMED
    }
}

#[derive(Default)]
pub(super) struct Evidence {
    heard: Option<Duration>,
    pub rounds: usize,
    /// The checks with a score above zero.
    pub failures: BTreeMap<Check, Failure>,
    /// The peers that responded in the latest round.
    pub reached: BTreeSet<Process>,
}

impl Evidence {
    /// Takes a round's checks with their errors, which are empty for those that passed.
    pub fn record(&mut self, results: impl Iterator<Item = (Check, String)>, now: Duration) {
        // A report can arrive twice, and delayed ones arrive together.
        if self.heard.is_some_and(|heard| now - heard < ROUND / 2) {
            return;
        }
        (self.heard, self.rounds) = (Some(now), self.rounds + 1);
        self.reached.clear();
        let mut failed = BTreeMap::new();
        for (check, mut error) in results {
            if !error.is_empty() {
                error.truncate(error.floor_char_boundary(MAX_ERROR_BYTES));
                let score = CONFIRMED.min(self.failures.remove(&check).unwrap_or_default().score + 1);
                failed.insert(check, Failure { score, error });
            } else if let Check::Peer(peer) = check {
                self.reached.insert(peer);
            }
        }
        self.failures.retain(|_, failure| {
            failure.error.clear();
            failure.score -= 1;
            failure.score > 0
        });
        self.failures.append(&mut failed);
    }

    pub fn is_current(&self, now: Duration) -> bool {
        self.heard.is_some_and(|heard| now - heard < 4 * ROUND)
    }

    /// Whether it has reported for long enough to have probed what others have found to fail.
    pub fn is_established(&self) -> bool {
        self.rounds >= 3
    }

    pub fn confirmed(&self, check: &Check) -> Option<&str> {
        let failure = self.failures.get(check)?;
        failure.is_confirmed().then_some(&failure.error)
    }

    pub fn has_just_failed(&self, check: &Check) -> bool {
        self.failures
            .get(check)
            .is_some_and(|failure| !failure.error.is_empty())
    }

    pub fn unreached(&self) -> impl Iterator<Item = (&Process, &Failure)> {
        self.failures.iter().filter_map(|(check, failure)| match check {
            Check::Peer(peer) => Some((peer, failure)),
            _ => None,
        })
    }
}
