//! The simulation's shell around one leader's core, in place of the controller's reconciler and repair tasks.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_placement::liveness::{Heartbeat, Liveness, Timeouts};
use lakebed_placement::reconcile::{Completion, Scheduler, Step, due};
use lakebed_placement::repair::repair;
use lakebed_placement::{Conditions, Intent, Observed, State};

use crate::Mutant;
use crate::log::Log;
use crate::network::{Link, Message, Network};
use crate::nodes::{self, Answer};

const CALL_TIMEOUT: Duration = Duration::from_secs(4);
const TIMEOUTS: Timeouts = Timeouts {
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
    liveness: Liveness,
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
            liveness: Liveness::new(TIMEOUTS, now),
            conditions: Conditions::default(),
            scheduler: Scheduler::default(),
            calling: BTreeMap::new(),
            proposing: BTreeMap::new(),
            steps: 0,
        }
    }

    /// Takes heartbeats and proposes repairs.
    pub fn watch_nodes(&mut self, log: &Log, network: &mut Network) {
        for node in nodes::all().filter(|node| network.is_up(Link::From(*node), log.now)) {
            self.liveness.heard(
                node,
                Heartbeat {
                    impaired: false,
                    slow: false,
                },
                log.now,
            );
        }
        self.conditions = self.liveness.conditions(nodes::all(), log.now);
        for command in repair(&log.state, &self.observed, &self.conditions, true) {
            network.deliver(Message::Request(command), log.now);
        }
    }

    pub fn start_steps(&mut self, log: &Log, network: &mut Network) {
        let state = self.deposed.as_ref().unwrap_or(&log.state);
        self.observed.prune(state);
        let (planned, _) = due(state, &self.observed, &self.conditions, log.unix_micros());
        for step in self.scheduler.start(planned, log.now) {
            self.steps += 1;
            let id = (self.term, self.steps);
            match step.intent.clone() {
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
