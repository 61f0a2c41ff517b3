//! Decides when the leader takes each [planned](crate::plan) step. Times are measured from any fixed instant.
//!
//! A tenant's plan is made anew after each change, so a new leader simply plans what is left. A step that fails, or is still in progress
//! on its node, is repeated with growing pauses for as long as it is planned. Steps on one object of one node never overlap, and
//! [fencing tokens](lakebed_types::fence) extend that order to calls that were given up or made by an earlier leader.

mod lanes;
mod plans;
#[cfg(test)]
mod tests;
mod tokens;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_types::fence::FencingToken;
use lakebed_types::{NodeId, TenantId};

use crate::plan::{Action, plan, timed_out};
use crate::{Condition, Conditions, Intent, Observed, State};
use lanes::{Lanes, lane};
pub use plans::Plans;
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
    let planned = possible([plan(state, observed), expired], conditions);
    (planned, deadline.map(|at| remaining(at, unix_micros)))
}

/// Leaves out the calls to nodes that are gone.
fn possible(planned: [Vec<Intent>; 2], conditions: &Conditions) -> Vec<Intent> {
    let all = planned.into_iter().flatten();
    all.filter(|intent| !matches!(intent, Intent::Call(call) if conditions.of(call.node) == Condition::Gone))
        .collect()
}

fn remaining(deadline: i64, unix_micros: i64) -> Duration {
    Duration::from_micros(deadline.saturating_sub(unix_micros).max(0).unsigned_abs()).min(CLOCK_INTERVAL)
}

/// A step that has started. It must be handed back to [`Scheduler::finish`].
#[derive(Debug)]
pub struct Step {
    /// What to do.
    pub intent: Intent,
    held: Held,
    owner: Owner,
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

/// The tenant whose plan has a step. None in a plan for all tenants.
type Owner = Option<TenantId>;
/// Since when a step may start, and a serial number.
type Place = (Duration, u64);

/// The last plan of one owner.
#[derive(Debug, Default)]
struct Plan {
    /// Those that have started are no longer at their place.
    steps: Vec<(Intent, Place)>,
    retried: BTreeSet<Intent>,
}

/// The steps of one leader in one term.
#[derive(Debug)]
pub struct Scheduler<E> {
    lanes: Lanes,
    tokens: Tokens,
    retries: BTreeMap<Intent, Retry<E>>,
    plans: BTreeMap<Owner, Plan>,
    /// The steps that wait at each node, as positions in the plans. First come, first served, so that neither new steps nor one
    /// that keeps failing starve the others.
    queues: BTreeMap<Option<NodeId>, BTreeMap<Place, (Owner, usize)>>,
    serial: u64,
    /// The tenants that have to be planned again, because a step has ended.
    ended: BTreeSet<TenantId>,
}

impl<E> Default for Scheduler<E> {
    fn default() -> Self {
        Scheduler {
            lanes: Lanes::default(),
            tokens: Tokens::default(),
            retries: BTreeMap::new(),
            plans: BTreeMap::new(),
            queues: BTreeMap::new(),
            serial: 0,
            ended: BTreeSet::new(),
        }
    }
}

impl<E> Scheduler<E> {
    /// Starts those of the planned steps that may start now.
    pub fn start(&mut self, planned: Vec<Intent>, now: Duration) -> Vec<Step> {
        self.replace(None, planned, now);
        self.start_due(now, |_| false)
    }

    /// Steps that stay in the plan keep their turn.
    fn replace(&mut self, owner: Owner, planned: Vec<Intent>, now: Duration) {
        let Plan { steps, mut retried } = self.plans.remove(&owner).unwrap_or_default();
        let waiting = steps
            .into_iter()
            .filter(|(intent, place)| self.dequeue(intent, *place));
        let waiting = BTreeMap::from_iter(waiting);
        if !retried.is_empty() {
            let planned: BTreeSet<&Intent> = planned.iter().collect();
            for over in retried.extract_if(.., |intent| !planned.contains(intent)) {
                self.retries.remove(&over);
            }
        }
        let mut steps = Vec::new();
        for (position, intent) in planned.into_iter().enumerate() {
            let retry = self.retries.get(&intent).map(|retry| retry.due);
            self.serial += 1;
            let place = (
                retry.or(waiting.get(&intent).map(|it| it.0)).unwrap_or(now),
                self.serial,
            );
            self.queues
                .entry(lane(&intent).0)
                .or_default()
                .insert(place, (owner, position));
            steps.push((intent, place));
        }
        if !steps.is_empty() {
            self.plans.insert(owner, Plan { steps, retried });
        }
    }

    fn dequeue(&mut self, intent: &Intent, place: Place) -> bool {
        let queue = self.queues.get_mut(&lane(intent).0);
        queue.is_some_and(|queue| queue.remove(&place).is_some())
    }

    /// Starts the steps whose turn has come.
    fn start_due(&mut self, now: Duration, is_outdated: impl Fn(TenantId) -> bool) -> Vec<Step> {
        let mut started = BTreeMap::new();
        for (node, queue) in &self.queues {
            for (place, (owner, position)) in queue.range(..=(now, u64::MAX)) {
                if self.lanes.is_full(*node) {
                    break;
                } else if !owner.is_some_and(&is_outdated)
                    && self.lanes.take(&self.plans[owner].steps[*position].0)
                {
                    started.insert(*place, (*owner, *position));
                }
            }
        }
        started.into_values().map(|step| self.step(step)).collect()
    }

    /// Takes a step out of its queue.
    fn step(&mut self, (owner, position): (Owner, usize)) -> Step {
        let (intent, place) = self.plans[&owner].steps[position].clone();
        self.dequeue(&intent, place);
        let held = match &intent {
            Intent::Call(call) => self.tokens.get(call.node),
            Intent::Propose(_) => Held::default(),
        };
        Step { intent, held, owner }
    }

    /// The steps of the last plans, whether or not they have started.
    pub fn planned(&self) -> impl Iterator<Item = &Intent> {
        let steps = self.plans.values().flat_map(|plan| &plan.steps);
        steps.map(|(intent, _)| intent)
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
        let owner = step.owner;
        self.finish(step, completion, now);
        // A step that was running during the last plan is queued behind itself.
        let steps = &self.plans.get(&owner)?.steps;
        if let Some(&(_, place)) = steps.iter().find(|(intent, _)| *intent == ended) {
            self.dequeue(&ended, place);
        }
        if !is_done || !is_creation_on_shard(&ended) {
            return None;
        }
        let (node, freed) = lane(&ended);
        let waiting = self.queues.get(&node)?.range(..=(now, u64::MAX));
        let mut waiting = waiting.map(|(_, step)| (*step, &self.plans[&step.0].steps[step.1].0));
        // If the node's oldest step is any other, the place stays free for it.
        let (step, next) = waiting.find(|(_, intent)| self.lanes.is_free(intent))?;
        (lane(next).1 == freed && is_creation_on_shard(next) && self.lanes.take(next))
            .then(|| self.step(step))
    }

    /// Records the end of a step.
    pub fn finish(&mut self, step: Step, completion: Completion<E>, now: Duration) {
        let Step { intent, held, owner } = step;
        self.ended.extend(owner);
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
                self.plans
                    .entry(owner)
                    .or_default()
                    .retried
                    .insert(intent.clone());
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
