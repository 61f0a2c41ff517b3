//! Decides when the leader takes each [planned](crate::plan) step. Times are measured from any fixed instant.
//!
//! The plan is made anew after each change, so a new leader simply plans what is left. A step that fails, or is still in progress
//! on its node, is repeated with growing pauses for as long as it is planned. Steps on one object of one node never overlap, and
//! [fencing tokens](lakebed_types::fence) extend that order to calls that were given up or made by an earlier leader.

mod lanes;
#[cfg(test)]
mod tests;
mod tokens;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_types::fence::FencingToken;

use crate::plan::{Action, timed_out};
use crate::{Condition, Conditions, Intent, Observed, State, plan};
use lanes::{Lanes, lane};
use tokens::{Held, Tokens};

const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(3);
/// Deadlines are on the wall clock, which can jump, so it is read at least this often.
const CLOCK_INTERVAL: Duration = Duration::from_secs(5);

/// What should be done now, and how soon time alone can change that.
pub fn due(
    state: &State,
    observed: &Observed,
    conditions: &Conditions,
    unix_micros: i64,
) -> (Vec<Intent>, Option<Duration>) {
    let (expired, deadline) = timed_out(state, unix_micros);
    let mut planned = plan(state, observed);
    planned.extend(expired);
    planned.retain(
        |intent| !matches!(intent, Intent::Call(call) if conditions.of(call.node) == Condition::Gone),
    );
    let remaining = deadline.map(|at| Duration::from_micros(at.abs_diff(unix_micros)).min(CLOCK_INTERVAL));
    (planned, remaining)
}

/// A step that has started. It must be handed back to [`Scheduler::finish`].
#[derive(Debug)]
pub struct Step {
    /// What to do.
    pub intent: Intent,
    held: Held,
}

impl Step {
    /// The token to send if the call [is fenced](crate::plan::Action::is_fenced).
    pub fn token(&self) -> FencingToken {
        self.held.token
    }
}

/// How a step ended.
#[derive(Debug)]
#[non_exhaustive]
pub enum Completion<E> {
    /// It succeeded.
    Done,
    /// The node issued this token instead, and this member has confirmed *afterwards* that it leads.
    Fenced(FencingToken),
    /// It was not sent, or the node answered that it failed or is in progress.
    Incomplete(E),
    /// The call may still arrive.
    Unanswered(E),
}

/// A step that waits to be repeated.
#[derive(Debug)]
#[non_exhaustive]
pub struct Retry<E> {
    /// How often it was tried.
    pub attempts: u32,
    /// Why the last attempt was incomplete.
    pub reason: E,
    due: Duration,
}

/// The steps of one leader in one term.
#[derive(Debug)]
pub struct Scheduler<E> {
    lanes: Lanes,
    tokens: Tokens,
    retries: BTreeMap<Intent, Retry<E>>,
    /// Since when each step has been waiting for its lane.
    queued: BTreeMap<Intent, Duration>,
}

impl<E> Default for Scheduler<E> {
    fn default() -> Self {
        Scheduler {
            lanes: Lanes::default(),
            tokens: Tokens::default(),
            retries: BTreeMap::new(),
            queued: BTreeMap::new(),
        }
    }
}

impl<E> Scheduler<E> {
    /// Starts those of the planned steps that may start now.
    pub fn start(&mut self, planned: Vec<Intent>, now: Duration) -> Vec<Step> {
        if !self.retries.is_empty() {
            let planned: BTreeSet<&Intent> = planned.iter().collect();
            self.retries.retain(|intent, _| planned.contains(intent));
        }
        // First come, first served, so that neither new steps nor one that keeps failing starve the others.
        let queued = std::mem::take(&mut self.queued);
        let since = |intent: &Intent| {
            let retry = self.retries.get(intent).map(|retry| retry.due);
            retry.or_else(|| queued.get(intent).copied()).unwrap_or(now)
        };
        let mut planned: Vec<_> = planned
            .into_iter()
            .map(|intent| (since(&intent), intent))
            .collect();
        planned.sort_by_key(|(since, _)| *since);
        let mut started = Vec::new();
        for (since, intent) in planned.into_iter().filter(|(since, _)| *since <= now) {
            if self.lanes.take(&intent) {
                started.push(self.step(intent));
            } else {
                self.queued.insert(intent, since);
            }
        }
        started
    }

    fn step(&self, intent: Intent) -> Step {
        let held = match &intent {
            Intent::Call(call) => self.tokens.get(call.node),
            Intent::Propose(_) => Held::default(),
        };
        Step { intent, held }
    }

    /// As [`finish`](Self::finish), for a caller that will not plan again at once. If a shard has been told of one timeline,
    /// this starts the call for the next one in the last plan.
    ///
    /// Those calls do not depend on each other, and precede all steps of later plans, as if the network had delayed them.
    pub fn finish_and_continue(
        &mut self,
        step: Step,
        completion: Completion<E>,
        now: Duration,
    ) -> Option<Step> {
        let (ended, is_done) = (step.intent.clone(), matches!(completion, Completion::Done));
        self.finish(step, completion, now);
        // A step that was running during the last plan is queued behind itself.
        self.queued.remove(&ended);
        if !is_done || !is_creation_on_shard(&ended) {
            return None;
        }
        let (node, freed) = lane(&ended);
        let candidates = self
            .queued
            .iter()
            .filter(|(intent, _)| lane(intent).0 == node && self.lanes.is_free(intent));
        // If the node's oldest step is any other, the place stays free for it.
        let next = candidates.min_by_key(|(_, since)| **since)?.0.clone();
        if lane(&next).1 != freed || !is_creation_on_shard(&next) || !self.lanes.take(&next) {
            return None;
        }
        self.queued.remove(&next);
        Some(self.step(next))
    }

    /// Records the end of a step.
    pub fn finish(&mut self, Step { intent, held }: Step, completion: Completion<E>, now: Duration) {
        self.lanes.leave(&intent);
        let mut replace_token = |token| match &intent {
            Intent::Call(call) if call.action.is_fenced() => self.tokens.replace(call.node, held, token),
            _ => {}
        };
        if let Completion::Unanswered(_) = completion {
            replace_token(FencingToken::default());
        }
        match completion {
            Completion::Done => drop(self.retries.remove(&intent)),
            Completion::Fenced(token) => replace_token(token),
            Completion::Incomplete(reason) | Completion::Unanswered(reason) => {
                let earlier = self.retries.get(&intent).map_or(0, |retry| retry.attempts);
                let due = now + (FIRST_PAUSE * (1 << earlier.min(10))).min(LONGEST_PAUSE);
                let attempts = earlier.saturating_add(1);
                self.retries.insert(
                    intent,
                    Retry {
                        attempts,
                        reason,
                        due,
                    },
                );
            }
        }
    }

    /// How long it is until the next retry. One that is overdue waits for a lane, and starts when another step ends.
    pub fn next_retry(&self, now: Duration) -> Option<Duration> {
        let later = self.retries.values().filter(|retry| retry.due > now);
        later.map(|retry| retry.due - now).min()
    }

    /// The steps that wait to be repeated.
    pub fn retries(&self) -> &BTreeMap<Intent, Retry<E>> {
        &self.retries
    }
}

fn is_creation_on_shard(intent: &Intent) -> bool {
    matches!(intent, Intent::Call(call) if matches!(call.action, Action::CreateOnShard { .. }))
}
