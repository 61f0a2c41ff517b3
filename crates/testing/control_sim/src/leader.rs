//! The simulation's shell around one leader's core, in place of the controller's tasks.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_controller_core::index::Index;
use lakebed_controller_core::residents::{Verdict, verdict};
use lakebed_controller_core::standing::{Standing, foreign_backup, newer_backup};
use lakebed_controller_core::{Leader as Core, endpoints, expiry};
use lakebed_placement::liveness::Timeouts;
use lakebed_placement::plan::PlacedShard;
use lakebed_placement::reconcile::{Completion, Scheduler, Step, due};
use lakebed_placement::repair::repair;
use lakebed_placement::{Change, Command, Conditions, Intent, Observed, State};
use lakebed_types::{NodeId, TenantId};

use crate::Mutant;
use crate::log::Log;
use crate::network::{Link, Message, Network};
use crate::nodes::{self, Answer, Nodes, PAGESERVERS};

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
    pub deposed: Option<State>,
    pub frozen_until: Duration,
    pub observed: Observed,
    pub core: Core,
    pub standing: Standing,
    elected: Duration,
    pub active_since: Duration,
    /// Once the backup has been compared with the state: its objection.
    checked: Option<Option<String>>,
    conditions: Conditions,
    scheduler: Scheduler<()>,
    calling: BTreeMap<u64, Step>,
    proposing: BTreeMap<u64, Step>,
    steps: u64,
}

impl Leader {
    pub fn new(term: u64, now: Duration) -> Leader {
        Leader {
            term,
            deposed: None,
            frozen_until: now,
            observed: Observed::default(),
            core: Core::new(TIMEOUTS),
            standing: Standing::Checking,
            elected: now,
            active_since: now,
            checked: None,
            conditions: Conditions::default(),
            scheduler: Scheduler::default(),
            calling: BTreeMap::new(),
            proposing: BTreeMap::new(),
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
        let of_nodes = self
            .core
            .nodes
            .objection()
            .filter(|_| log.mutant != Some(Mutant::IgnoresObjections));
        let is_checked = self.checked.is_some() || log.now >= self.elected + CHECK_TIMEOUT;
        let was_active = self.is_active(log);
        self.standing = Standing::of(
            &log.state,
            self.checked.clone().flatten().or(of_nodes),
            None,
            is_checked,
        );
        if self.is_active(log) && !was_active {
            self.active_since = log.now;
            if log.mutant != Some(Mutant::RefusalIsSilence) {
                self.core.activate();
            }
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
        commands.extend(repair(state, &self.observed, &self.conditions, true));
        commands.extend(self.core.health.relieve(state, &self.conditions));
        commands.retain(|command| {
            !matches!(command, Command::Change(Change::MoveShards { .. }))
                || network.is_up(Link::Store, log.now)
                || !self.core.health.doubt_store()
        });
        commands.extend(endpoints::plan(&mut self.core, state).into_iter().map(Into::into));
        commands.extend(
            expiry::due(state, log.unix_micros())
                .0
                .into_iter()
                .map(|due| due.command),
        );
        for command in commands {
            network.deliver(Message::Request(command), log.now);
        }
    }

    /// Asks one of the pageservers for its shards.
    pub fn list_shards(&self, log: &Log, nodes: &Nodes, network: &mut Network) {
        let node = PAGESERVERS[log.now.as_secs() as usize % PAGESERVERS.len()];
        network.send(
            Link::From(node),
            Message::Listing(self.term, node, nodes.pageservers[&node].list()),
            log.now,
        );
    }

    pub fn listed(
        &self,
        node: NodeId,
        shards: Vec<(TenantId, PlacedShard)>,
        log: &Log,
        network: &mut Network,
    ) {
        let state = self.deposed.as_ref().unwrap_or(&log.state);
        let leads = self.deposed.is_none() || log.mutant == Some(Mutant::UnconfirmedRelease);
        for (tenant, held) in shards {
            if leads
                && matches!(
                    verdict(state, &self.observed, node, tenant, held),
                    Verdict::Release | Verdict::Unknown
                )
            {
                network.send(Link::To(node), Message::Release(node, tenant, held), log.now);
            }
        }
    }

    pub fn start_steps(&mut self, log: &Log, network: &mut Network) {
        let state = self.deposed.as_ref().unwrap_or(&log.state);
        let is_backed_up = log
            .backup
            .version()
            .zip(state.version())
            .is_some_and(|(stored, own)| stored.epoch == own.epoch && stored >= own)
            || log.mutant == Some(Mutant::DeletesBeforeBackup);
        self.observed.prune(state);
        let (planned, _) = due(state, &self.observed, &self.conditions, log.unix_micros());
        for step in self.scheduler.start(planned, log.now) {
            self.steps += 1;
            let id = (self.term, self.steps);
            match step.intent.clone() {
                Intent::Call(call) if call.action.is_destructive() && !is_backed_up => {
                    self.scheduler.finish(step, Completion::Incomplete(()), log.now)
                }
                Intent::Call(call) => {
                    network.send(
                        Link::To(call.node),
                        Message::Call(id, call, step.token()),
                        log.now,
                    );
                    network.schedule(Message::Timeout(id), log.now + CALL_TIMEOUT);
                    self.calling.insert(id.1, step);
                }
                Intent::Propose(command) => {
                    network.deliver(Message::Proposal(id, command), log.now);
                    self.proposing.insert(id.1, step);
                }
            }
        }
    }

    /// Takes a call's answer; `None` is its timeout.
    pub fn answered(&mut self, number: u64, mut answer: Option<Answer>, log: &Log, network: &mut Network) {
        let Some(step) = self.calling.remove(&number) else {
            return;
        };
        let Intent::Call(call) = &step.intent else {
            unreachable!("only calls are answered");
        };
        if let (Some(Answer::InProgress), Some(Mutant::ProgressIsCompletion)) = (&answer, log.mutant) {
            answer = Some(Answer::Done(Vec::new()));
        }
        if !matches!(answer, Some(Answer::Done(_))) {
            self.observed.failed(call);
        }
        let leads = self.deposed.is_none() || log.mutant == Some(Mutant::UnconfirmedLeader);
        let completion = match answer {
            Some(Answer::Done(not_opened)) => {
                if let Some(command) = self.observed.done(&call.clone().without(&not_opened)) {
                    network.deliver(Message::Proposal((self.term, number), command), log.now);
                    self.proposing.insert(number, step);
                    return;
                }
                Completion::Done
            }
            Some(Answer::Fenced(token)) if leads => Completion::Fenced(token),
            None if log.mutant != Some(Mutant::TokenOutlivesTimeout) => Completion::Unanswered(()),
            _ => Completion::Incomplete(()),
        };
        self.scheduler.finish(step, completion, log.now);
    }

    pub fn proposed(&mut self, number: u64, is_accepted: bool, now: Duration) {
        let step = self.proposing.remove(&number).expect("a proposal");
        self.scheduler.finish(
            step,
            if is_accepted {
                Completion::Done
            } else {
                Completion::Incomplete(())
            },
            now,
        );
    }
}
