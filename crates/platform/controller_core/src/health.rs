//! Which processes send heartbeats but cannot do their work, and where that work can go.
//!
//! Work moves only from a process with a confirmed fault to a *spare*: one whose own recent checks have all passed. So a fault
//! that every process shares moves nothing, whichever reports it first. These decisions affect only availability: terms and
//! generations make any move safe.

mod diagnosis;
mod evidence;
mod finding;
mod hold_down;
mod probes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_placement::endpoint::{Located, Mode};
use lakebed_placement::liveness::Timeouts;
use lakebed_placement::repair::relieve;
use lakebed_placement::{Command, Condition, Conditions, Name, NodeRole, State};
use lakebed_proto::health::{MAX_PROBES, ROUND};
use lakebed_proto::v1;
use lakebed_types::NodeId;

use diagnosis::{Diagnosis, diagnose};
pub use evidence::Process;
use evidence::{Check, Evidence};
use finding::Action;
pub use finding::Finding;
use hold_down::HoldDown;
use probes::Directory;

/// The time in which every pageserver gets an order to probe the store, and reports the result.
const STORE_PROBE_TIME: Duration = ROUND.saturating_mul(3);

/// How well an agent can run an endpoint, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fitness {
    /// Its recent checks of all that the endpoint needs have passed.
    Proven,
    /// It is new, or runs a release that makes no checks.
    Unknown,
    Doubtful,
    Unfit,
}

/// The reports of all processes, and the latest assessment of them.
pub struct Health {
    pub(crate) now: Duration,
    replace_after: Duration,
    directory: Directory,
    evidence: BTreeMap<Process, Evidence>,
    hold_down: HoldDown,
    /// What anybody has failed to reach. All its users probe it.
    suspects: BTreeSet<Process>,
    accused: BTreeSet<Process>,
    probes_store: bool,
    /// When the leader first and last failed to reach the store.
    store_doubt: Option<(Duration, Duration)>,
    is_automatic: bool,
    findings: BTreeMap<Process, Finding>,
}

pub(crate) fn node_process(id: NodeId, role: NodeRole) -> Process {
    match role {
        NodeRole::Safekeeper => Process::Safekeeper(id),
        NodeRole::Pageserver => Process::Pageserver(id),
    }
}

impl Health {
    pub(crate) fn new(timeouts: Timeouts) -> Health {
        Health {
            now: Duration::ZERO,
            replace_after: timeouts.gone,
            directory: Directory::default(),
            evidence: BTreeMap::new(),
            hold_down: HoldDown::new(timeouts.steady.max(ROUND)),
            suspects: BTreeSet::new(),
            accused: BTreeSet::new(),
            probes_store: false,
            store_doubt: None,
            is_automatic: false,
            findings: BTreeMap::new(),
        }
    }

    /// Takes the results of a round, and says what to check next. A process counts only while it sends heartbeats.
    pub fn report(&mut self, process: &Process, report: v1::HealthReport) -> v1::HealthOrders {
        let directory = &self.directory;
        if !directory.addresses.contains_key(process) && !matches!(process, Process::Controller(_)) {
            return v1::HealthOrders::default();
        }
        let probes = report.peers.into_iter().take(MAX_PROBES).filter_map(|probe| {
            let peer = directory.by_address.get(&probe.address)?;
            process
                .uses()
                .contains(&peer.role())
                .then(|| (Check::Peer(peer.clone()), probe.error))
        });
        let own = self.evidence.entry(process.clone()).or_default();
        own.record(
            probes.chain([
                (Check::Disk, report.disk_error),
                (Check::Store, report.store_error),
            ]),
            self.now,
        );
        let failover = self
            .findings
            .get(process)
            .filter(|finding| finding.action == Action::Failover);
        let cut = failover.iter().flat_map(|finding| &finding.fault.cut);
        v1::HealthOrders {
            probe: directory.next_round(process, own, &self.suspects),
            probe_store: self.probes_store || self.store_doubt.is_some(),
            avoid: cut
                .filter_map(|peer| directory.addresses.get(peer).cloned())
                .collect(),
        }
    }

    /// Judges the processes that are `running` at these addresses.
    pub(crate) fn assess(&mut self, running: BTreeMap<Process, String>, state: &State, is_automatic: bool) {
        self.evidence.retain(|process, own| {
            own.failures
                .retain(|check, _| !matches!(check, Check::Peer(peer) if !running.contains_key(peer)));
            own.is_current(self.now)
                && (running.contains_key(process) || matches!(process, Process::Controller(_)))
        });
        (self.directory, self.is_automatic) = (Directory::new(running), is_automatic);
        let unreached = self.evidence.values().flat_map(Evidence::unreached);
        self.suspects = unreached.map(|(peer, _)| peer.clone()).collect();
        self.store_doubt
            .take_if(|(_, last)| self.now - *last > STORE_PROBE_TIME);
        // An idle pageserver would not know that it cannot load a shard.
        self.probes_store = self.directory.of_role("pageserver").iter().any(|process| {
            self.suspects.contains(process)
                || self
                    .evidence
                    .get(process)
                    .is_some_and(|own| !own.failures.is_empty())
        });
        let Diagnosis { faults, accused } =
            diagnose(&self.evidence, &self.directory.by_role, state, |process| {
                self.is_unfit(process)
            });
        self.accused = accused;
        self.hold_down.forget_old(self.now);
        let total = faults.iter().filter(|(_, fault)| fault.is_total);
        let ages: BTreeMap<Process, Duration> = total
            .map(|(process, _)| (process.clone(), self.hold_down.extend(process, self.now)))
            .collect();
        let mut by_role = BTreeMap::new();
        let findings = faults.into_iter().map(|(process, fault)| {
            let of_role = *by_role.entry(process.role()).or_insert_with(|| {
                let all = self.directory.of_role(process.role());
                let unfit = all.iter().filter(|other| ages.contains_key(other)).count();
                match () {
                    () if !is_automatic => Action::Disabled,
                    // Also ends a cascade in which the work itself causes the fault.
                    () if all.len() > 1 && 2 * unfit > all.len() => Action::Shared,
                    () if all.iter().any(|other| self.is_spare(other, state)) => Action::Failover,
                    () => Action::NoSpare,
                }
            });
            let action = match (&process, ages.get(&process)) {
                (Process::Controller(_), _)
                    if is_automatic
                        && self.evidence.values().any(|other| {
                            other
                                .reached
                                .intersection(&fault.cut)
                                .any(|peer| peer.node().is_some())
                        }) =>
                {
                    Action::Failover
                }
                (Process::Controller(_) | Process::Pageserver(_), None) => Action::None,
                (Process::Safekeeper(id), _)
                    if of_role == Action::Failover && !self.is_replaceable(*id, state) =>
                {
                    Action::NoSpare
                }
                (Process::Safekeeper(_), Some(age))
                    if of_role == Action::Failover && *age < self.replace_after =>
                {
                    Action::Waiting((self.replace_after - *age).as_secs())
                }
                _ => of_role,
            };
            (
                process.clone(),
                Finding {
                    process,
                    fault,
                    action,
                },
            )
        });
        self.findings = findings.collect();
    }

    /// The leader is about to move shards, but cannot reach the store. Returns whether to wait for the pageservers' own probes:
    /// during an outage, only a shard's present owner can serve it.
    pub fn doubt_store(&mut self) -> bool {
        let first = self.store_doubt.map_or(self.now, |(first, _)| first);
        self.store_doubt = Some((first, self.now));
        self.now - first < STORE_PROBE_TIME
    }

    /// The unhealthy processes.
    pub fn findings(&self) -> impl Iterator<Item = &Finding> {
        self.findings.values()
    }

    /// What is wrong with a process.
    pub fn finding(&self, process: &Process) -> Option<&Finding> {
        self.findings.get(process)
    }

    fn is_unfit(&self, process: &Process) -> bool {
        self.findings
            .get(process)
            .is_some_and(|finding| finding.fault.is_total)
    }

    /// Whether nothing speaks against the process itself, whatever it can reach.
    fn is_sound(&self, process: &Process) -> bool {
        let has_failed = |own: &Evidence| {
            [Check::Disk, Check::Store]
                .iter()
                .any(|check| own.failures.contains_key(check))
        };
        !self.accused.contains(process)
            && !self.hold_down.holds(process, self.now)
            && !self.evidence.get(process).is_some_and(has_failed)
    }

    fn is_spare(&self, process: &Process, state: &State) -> bool {
        let is_draining = process.node().is_some_and(|id| state.is_draining(id));
        let is_connected =
            |own: &Evidence| own.is_established() && own.unreached().all(|(peer, _)| !self.is_sound(peer));
        !is_draining && self.is_sound(process) && self.evidence.get(process).is_some_and(is_connected)
    }

    /// The best condition that a safekeeper or pageserver can have.
    pub(crate) fn ceiling(&self, process: &Process) -> Condition {
        match () {
            () if self.is_unfit(process)
                || self
                    .evidence
                    .get(process)
                    .is_some_and(|own| own.has_just_failed(&Check::Store)) =>
            {
                Condition::Impaired
            }
            // Moves that only improve the spread must not strand any compute.
            () if !self.is_sound(process)
                || self.suspects.contains(process)
                || self.findings.contains_key(process) =>
            {
                Condition::Up
            }
            () => Condition::Steady,
        }
    }

    /// The commands that take shards and timelines from unhealthy nodes.
    pub fn relieve(&self, state: &State, conditions: &Conditions) -> Vec<Command> {
        let failovers = self
            .findings()
            .filter(|finding| finding.action == Action::Failover);
        let sick = failovers.filter_map(|finding| finding.process.node()).collect();
        relieve(
            state,
            conditions,
            &sick,
            &self.spare_nodes(&["safekeeper", "pageserver"], state),
        )
    }

    fn spare_nodes(&self, roles: &[&str], state: &State) -> BTreeSet<NodeId> {
        let all = roles.iter().flat_map(|role| self.directory.of_role(role));
        all.filter(|process| self.is_spare(process, state))
            .filter_map(Process::node)
            .collect()
    }

    /// Whether each timeline of a safekeeper has a spare that is not a member already.
    fn is_replaceable(&self, safekeeper: NodeId, state: &State) -> bool {
        let spares = self.spare_nodes(&["safekeeper"], state);
        let mut sets = state.timelines().map(|timeline| &timeline.safekeepers.current);
        !sets.any(|members| members.contains(&safekeeper) && spares.is_subset(members))
    }

    pub(crate) fn fitness(&self, agent: &Name, found: Located<'_>) -> Fitness {
        let process = Process::Agent(agent.clone());
        let (own, finding) = (self.evidence.get(&process), self.findings.get(&process));
        let is_missed =
            |peer: &Process| own.is_some_and(|own| own.failures.contains_key(&Check::Peer(peer.clone())));
        match finding.map(|finding| &finding.fault) {
            Some(fault) if fault.is_total || self.needs(found, |peer| fault.cut.contains(peer)) => {
                Fitness::Unfit
            }
            _ if !self.is_sound(&process) || self.needs(found, is_missed) => Fitness::Doubtful,
            _ if own.is_some_and(Evidence::is_established) => Fitness::Proven,
            _ => Fitness::Unknown,
        }
    }

    /// Whether an endpoint's compute cannot work without the nodes that are cut off.
    fn needs(&self, found: Located<'_>, is_cut: impl Fn(&Process) -> bool) -> bool {
        let members = &found.timeline.1.safekeepers;
        let suffice = |is_usable: &dyn Fn(&Process) -> bool| match found.endpoint.mode {
            Mode::Primary => members.is_quorum(|id| is_usable(&Process::Safekeeper(id))),
            _ => members
                .current
                .iter()
                .any(|id| is_usable(&Process::Safekeeper(*id))),
        };
        let works = |peer: &Process| self.directory.addresses.contains_key(peer) && !self.is_unfit(peer);
        let mut shards = found.tenant.1.shards.iter();
        shards.any(|shard| is_cut(&Process::Pageserver(shard.node)))
            || suffice(&works) && !suffice(&|peer| works(peer) && !is_cut(peer))
    }

    /// Whether endpoints may be moved off an agent that is alive.
    pub(crate) fn allows_leaving(&self, agent: &Name) -> bool {
        let finding = self.findings.get(&Process::Agent(agent.clone()));
        self.is_automatic && finding.is_none_or(|finding| finding.action != Action::Shared)
    }

    /// An endpoint is leaving this agent because of its fault.
    pub(crate) fn hold(&mut self, agent: &Name) {
        self.hold_down.extend(&Process::Agent(agent.clone()), self.now);
    }
}
