//! Connects one leader's core to the modelled network, as the controller's tasks connect it to the real one.

mod task;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use lakebed_controller_core::index::Index;
use lakebed_controller_core::repairs::Repairs;
use lakebed_controller_core::residents::{Residents, Visit};
use lakebed_controller_core::standing::{Standing, foreign_backup, newer_backup};
use lakebed_controller_core::{Leader as Core, endpoints, expiry, snapshots};
use lakebed_placement::Command;
use lakebed_placement::ancestry::AncestryChange;
use lakebed_placement::liveness::Timeouts;
use lakebed_placement::plan::PlacedShard;
use lakebed_placement::reconcile::{Scheduler, due};
use lakebed_placement::records::RecordChange;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Conditions, Observed};
use lakebed_types::TenantId;

use crate::Mutant;
use crate::log::{Contents, Log};
use crate::network::{Link, Message, Network};
use crate::nodes::{self, Answer, Nodes};
use task::{Effect, Failure, Reply, Task};

const CALL_TIMEOUT: Duration = Duration::from_secs(4);
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
pub const TIMEOUTS: Timeouts = Timeouts {
    down: Duration::from_secs(3),
    gone: Duration::from_secs(20),
    steady: Duration::from_secs(5),
};

pub struct Leader {
    term: u64,
    /// Set once another has been elected: its last state, on which it keeps acting.
    pub deposed: Option<Contents>,
    pub frozen_until: Duration,
    pub core: Core,
    pub standing: Standing,
    elected: Duration,
    pub active_since: Duration,
    /// Once the backup has been compared with the state: its objection.
    checked: Option<Option<String>>,
    conditions: Conditions,
    pub work: Work,
    steps: u64,
}

/// What ends when the standing changes.
#[derive(Default)]
pub struct Work {
    pub observed: Rc<RefCell<Observed>>,
    scheduler: Scheduler<Failure>,
    residents: Residents,
    /// By the number of the call or proposal that each waits for.
    waiting: BTreeMap<u64, Task>,
}

fn verdict(is_positive: bool) -> Reply {
    is_positive.then(Vec::new).ok_or(Failure::Refused)
}

impl Leader {
    pub fn new(term: u64, now: Duration) -> Leader {
        Leader {
            term,
            deposed: None,
            frozen_until: now,
            core: Core::new(TIMEOUTS),
            standing: Standing::Checking,
            elected: now,
            active_since: now,
            checked: None,
            conditions: Conditions::default(),
            work: Work::default(),
            steps: 0,
        }
    }

    pub fn is_active(&self, log: &Log) -> bool {
        self.frozen_until <= log.now && matches!(self.standing, Standing::Active(_))
    }

    /// Advances the clock and decides on the standing.
    pub fn judge(&mut self, log: &Log, network: &Network) {
        self.core.advance(log.now - self.elected);
        if self.checked.is_none() && network.is_up(Link::Store, log.now) {
            self.checked = Some(match log.state.version().zip(log.backup.version()) {
                Some((own, stored)) if own.cluster == stored.cluster => newer_backup(own, stored),
                _ => foreign_backup(&log.state, Some(&log.backup)).map(str::to_owned),
            });
        }
        if log.mutant == Some(Mutant::IgnoresObjections) {
            self.core.nodes.clear_objections();
        }
        let is_checked = self.checked.is_some() || log.now >= self.elected + CHECK_TIMEOUT;
        let was_active = self.is_active(log);
        self.standing = self
            .core
            .judge(&log.state, self.checked.clone().flatten(), None, is_checked);
        if self.is_active(log) && !was_active {
            self.active_since = log.now;
        }
        let standing = match log.mutant {
            Some(Mutant::RefusalIsSilence) => &Standing::Active(0),
            _ => &self.standing,
        };
        if self.core.is_work_outdated(standing) {
            self.work = Work::default();
            self.core.restart_work(standing);
        }
    }

    pub fn recovered(&mut self) {
        self.core.nodes.clear_objections();
        (self.checked, self.standing) = (None, Standing::Checking);
    }

    /// Takes the nodes' heartbeats, and proposes repairs, assignments and expiries.
    pub fn second(&mut self, log: &Log, nodes: &mut Nodes, network: &mut Network) {
        let (state, mut commands) = (&log.state, Vec::new());
        for node in nodes::all().filter(|node| network.is_up(Link::From(*node), log.now)) {
            let admission =
                self.core
                    .nodes
                    .heartbeat(state, nodes.heartbeat(node), nodes.seen.get(&node), false);
            commands.extend(admission.expect("a valid heartbeat").registration);
            if self.is_active(log) && network.is_up(Link::To(node), log.now) {
                nodes
                    .seen
                    .insert(node, state.version().expect("a version").clone());
            }
        }
        if !self.is_active(log) {
            return;
        }
        // Rarely, so that most lookups meet an outdated index.
        if log.now.as_secs().is_multiple_of(4) {
            self.core.index = Index::of(state);
        }
        self.core.assess_health(state, true);
        self.conditions = self.core.nodes.conditions(state);
        // These pageservers report no load, like those of an earlier release.
        self.core.shard_loads = self.core.shard_loads.after(state, &Default::default()).into();
        let repairs = Repairs::plan(
            &self.core.shard_loads.clone(),
            || &mut self.core,
            state,
            self.work.observed.borrow(),
            &self.conditions,
            true,
        );
        commands.extend(repairs.commands(&mut self.core, !network.is_up(Link::Store, log.now)));
        commands.extend(endpoints::plan(&mut self.core, state).into_iter().map(Into::into));
        let (tables, now) = (log.state.0.tables(), log.unix_micros());
        let (deletions, _) =
            expiry::permitted_with(state, tables.ancestry(), now, log.now - self.active_since);
        for due in deletions {
            let change = match (due.must_be_unused(state), due.timeline, due.command) {
                (Some(id), ..) if tables.is_enabled() => {
                    expiry::next_step(&mut self.core, (state, tables), (due.tenant, id), now)
                        .map(|step| TableChange::Expiry(due.tenant, id, step))
                }
                (Some(_), _, command) => {
                    // The released command stands for a rolling upgrade that is just ending.
                    commands.push(command);
                    Some(TableChange::Begin)
                }
                (_, Some(id), Command::Change(_)) if tables.is_enabled() => Some(TableChange::Ancestry(
                    due.tenant,
                    id,
                    AncestryChange::PurgeKeepingChildren(due.unix_micros),
                )),
                (.., command) => {
                    commands.push(command);
                    None
                }
            };
            if let Some(change) = change {
                network.deliver(Message::Entry(log.tables(change).into()), log.now);
            }
        }
        for command in commands {
            network.deliver(Message::Request(command), log.now);
        }
        for (tenant, timeline) in snapshots::surplus(state, log.unix_micros()) {
            let prune = RecordChange::Prune {
                tenant,
                timeline,
                purge_unix_micros: None,
            };
            network.deliver(Message::Entry(log.records(prune).into()), log.now);
        }
    }

    pub fn visit_pageservers(&mut self, log: &Log, network: &mut Network) {
        let state = self.deposed.as_ref().unwrap_or(&log.state);
        for visit in self.work.residents.due(state, &self.conditions) {
            network.send(Link::To(visit.node), Message::List(self.term, visit), log.now);
        }
    }

    pub fn listed(
        &mut self,
        mut visit: Visit,
        shards: Vec<(TenantId, PlacedShard)>,
        log: &Log,
        network: &mut Network,
    ) {
        let (state, node) = (self.deposed.as_ref().unwrap_or(&log.state), visit.node);
        let leads = self.deposed.is_none() || log.mutant == Some(Mutant::UnconfirmedRelease);
        let releases = visit.releases(leads, state, &self.work.observed.borrow(), shards);
        // Releases get no reply here, so only the next listing confirms them.
        if releases.is_empty() {
            self.work.residents.visited(visit);
        }
        for (tenant, held) in releases {
            network.send(Link::To(node), Message::Release(node, tenant, held), log.now);
        }
    }

    pub fn start_steps(&mut self, log: &Log, network: &mut Network) {
        let (state, observed) = (
            self.deposed.as_ref().unwrap_or(&log.state),
            self.work.observed.clone(),
        );
        observed.borrow_mut().prune(state);
        let (planned, _) = due(state, &observed.borrow(), &self.conditions, log.unix_micros());
        for step in self.work.scheduler.start(planned, log.now) {
            self.run(Task::new(step, observed.clone()), None, log, network);
        }
    }

    /// Runs a step until it ends or waits for the network.
    fn run(&mut self, mut task: Task, mut reply: Option<Reply>, log: &Log, network: &mut Network) {
        self.steps += 1;
        let id = (self.term, self.steps);
        loop {
            reply = Some(verdict(match task.resume(reply) {
                Effect::AwaitBackup => {
                    let own = self.deposed.as_ref().unwrap_or(&log.state).version();
                    log.backup
                        .version()
                        .zip(own)
                        .is_some_and(|(stored, own)| stored.epoch == own.epoch && stored >= own)
                        || log.mutant == Some(Mutant::DeletesBeforeBackup)
                }
                Effect::ConfirmLeadership => {
                    self.deposed.is_none() || log.mutant == Some(Mutant::UnconfirmedLeader)
                }
                Effect::Call(call, token) => {
                    network.send(Link::To(call.node), Message::Call(id, call, token), log.now);
                    break network.schedule(Message::Timeout(id), log.now + CALL_TIMEOUT);
                }
                Effect::Propose(command) => break network.deliver(Message::Proposal(id, command), log.now),
                Effect::Finish(step, completion) => {
                    return self.work.scheduler.finish(step, completion, log.now);
                }
            }));
        }
        self.work.waiting.insert(id.1, task);
    }

    /// Takes the answer to a call or proposal; `None` is its timeout.
    pub fn answered(&mut self, number: u64, answer: Option<Answer>, log: &Log, network: &mut Network) {
        let reply = match (answer, log.mutant) {
            (Some(Answer::Done(not_opened)), _) => Ok(not_opened),
            (Some(Answer::InProgress), Some(Mutant::ProgressIsCompletion)) => Ok(Vec::new()),
            (Some(Answer::Fenced(token)), _) => Err(Failure::Fenced(token)),
            (Some(_), _) | (None, Some(Mutant::TokenOutlivesTimeout)) => Err(Failure::Refused),
            (None, _) => Err(Failure::TimedOut),
        };
        if let Some(task) = self.work.waiting.remove(&number) {
            self.run(task, Some(reply), log, network);
        }
    }
}
