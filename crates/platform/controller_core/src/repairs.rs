//! One round of moves away from nodes that are down, sick, being emptied or fuller than others.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use lakebed_placement::index::{Agenda, Index};
use lakebed_placement::repair::{is_in_motion, is_needed, is_suspended, weighted_repair};
use lakebed_placement::{Change, Command, Conditions, Node, NodeRole, Observed, ShardMove, State};
use lakebed_types::NodeId;

use crate::Leader;
use crate::balance::shard_loads::{ShardLoads, is_rebalancing};
use crate::balance::shards;

/// No secondary is placed until a lost pageserver has been silent for this many node timeouts. Its downloads would slow the
/// failover, and the starts that wait for it.
const SECONDARY_DELAY_TIMEOUTS: u32 = 3;

/// Spares the leader the rounds that can find nothing. A round visits every shard and timeline.
#[derive(Default)]
pub struct Watch {
    agenda: Agenda,
    /// The nodes and their conditions in the last round, if that found nothing to do and nothing in its way.
    calm: Option<(BTreeMap<NodeId, Node>, Conditions)>,
}

impl Watch {
    /// Whether [`weighted_repair`] or a rebalance may have commands. If so, [`begin`](Self::begin) a round.
    pub fn is_due(
        &mut self,
        (state, index): (&State, &Index),
        observed: &Observed,
        conditions: &Conditions,
        is_automatic: bool,
    ) -> bool {
        let changed = self.agenda.take(index, 0, usize::MAX);
        let is_calm = |(nodes, known): &(_, _)| *nodes == state.nodes && known == conditions;
        !self.calm.as_ref().is_some_and(is_calm)
            || is_rebalancing(state)
            || !changed.is_empty() && is_needed(state, &changed, observed, conditions, is_automatic)
    }

    /// Notes what a round is about to see. `observed` must not change before the round is planned.
    pub fn begin(&mut self, state: &State, observed: &Observed, conditions: &Conditions) {
        let mut tenants = state.tenants.iter();
        let is_calm = !is_suspended(state, conditions)
            && !tenants.any(|(id, tenant)| is_in_motion(*id, tenant, observed, conditions));
        self.calm = is_calm.then(|| (state.nodes.clone(), conditions.clone()));
    }

    /// Notes what it has found.
    pub fn end(&mut self, round: &Repairs) {
        self.calm.take_if(|_| !round.is_empty() || round.has_postponed);
    }
}

/// The commands of a round, before the check of object storage.
#[derive(Default)]
pub struct Repairs {
    commands: Vec<Command>,
    reasons: BTreeMap<ShardMove, String>,
    has_postponed: bool,
}

fn moves(command: &Command) -> &[ShardMove] {
    match command {
        Command::Change(Change::MoveShards { moves }) => moves,
        _ => &[],
    }
}

impl Repairs {
    /// Plans a round. That visits every shard and timeline, so `core` is locked only afterwards.
    pub fn plan<Guard: DerefMut<Target = Leader>>(
        loads: &ShardLoads,
        core: impl FnOnce() -> Guard,
        state: &State,
        observed: impl Deref<Target = Observed>,
        conditions: &Conditions,
        is_automatic: bool,
    ) -> Repairs {
        let mut repairs = Repairs::default();
        let needed = weighted_repair(state, &observed, conditions, is_automatic, Some(loads.extra()));
        repairs.add(needed, |ShardMove { from, .. }| match () {
            () if conditions.of(from).is_down() => format!("failover: pageserver {from} is down"),
            () if state.is_draining(from) => format!("drain: pageserver {from} is being emptied"),
            () => "spread: it shared a zone or pageserver with more of its tenant's shards".to_owned(),
        });
        let is_wanted = is_rebalancing(state) || is_automatic && !is_suspended(state, conditions);
        if is_wanted && state.cluster.is_some() && !repairs.needs_store() {
            repairs.balance(loads, state, &observed, conditions);
        }
        drop(observed);
        let core = core();
        let delay = SECONDARY_DELAY_TIMEOUTS * core.nodes.peers.timeout();
        let is_failing_over = state.nodes.iter().any(|(id, node)| {
            node.role == NodeRole::Pageserver
                && (conditions.of(*id).is_down() || core.nodes.unresponsive.contains(id))
                && core.nodes.silence(*id) < delay
        });
        if is_failing_over {
            let commands = &mut repairs.commands;
            let count = commands.len();
            commands.retain(|command| !matches!(command, Command::Change(Change::PlaceSecondaries { .. })));
            repairs.has_postponed = commands.len() < count;
        }
        // A needless move would delay the start that follows an early failover.
        if core
            .nodes
            .unresponsive
            .iter()
            .any(|node| !conditions.of(*node).is_down())
        {
            repairs
                .commands
                .retain(|command| moves(command).iter().all(|it| conditions.of(it.from).is_down()));
        }
        if is_automatic {
            repairs.add(
                crate::standby::fail_over(&core, state),
                |ShardMove { from, .. }| format!("failover: pageserver {from} does not respond"),
            );
        }
        let relief = core.health.relieve(state, conditions);
        repairs.add(relief, |ShardMove { from, .. }| {
            format!("failover: pageserver {from} cannot work")
        });
        repairs
    }

    fn add(&mut self, commands: Vec<Command>, reason: impl Fn(ShardMove) -> String) {
        self.reasons.extend(
            commands
                .iter()
                .flat_map(moves)
                .map(|planned| (*planned, reason(*planned))),
        );
        self.commands.extend(commands);
    }

    fn balance(&mut self, loads: &ShardLoads, state: &State, observed: &Observed, conditions: &Conditions) {
        if !loads.is_starting() {
            let plan = shards::plan(loads, state, observed, conditions);
            if plan.moves.is_empty() {
                return;
            }
            let moves = plan.moves.iter().map(|(planned, _)| *planned).collect();
            self.commands.push(Change::MoveShards { moves }.into());
            self.reasons.extend(plan.moves);
        }
        // A running rebalance is not over yet.
        self.commands
            .retain(|command| !matches!(command, Command::Change(Change::SetRebalancing { .. })));
    }

    /// Whether nothing needs repair.
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Whether the passage of time alone will bring more commands.
    pub fn has_postponed(&self) -> bool {
        self.has_postponed
    }

    /// Whether the commands depend on a probe of object storage.
    pub fn needs_store(&self) -> bool {
        self.commands.iter().any(|command| !moves(command).is_empty())
    }

    /// Why each shard moves.
    pub fn reasons(&self) -> &BTreeMap<ShardMove, String> {
        &self.reasons
    }

    /// The commands to propose. While object storage may be down for all nodes, a new owner could not load its shard.
    pub fn commands(mut self, core: &mut Leader, has_probe_failed: bool) -> Vec<Command> {
        if has_probe_failed && self.needs_store() && core.health.doubt_store() {
            self.commands.retain(|command| moves(command).is_empty());
        }
        self.commands
    }
}
