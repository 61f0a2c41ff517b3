//! The planner: what has to be done so that the nodes become what the state says.
//!
//! [`plan`] is a function of the replicated [`State`] and of what this controller has [`Observed`] since it became the
//! one in charge. It starts from nothing observed and then repeats calls that were made before: each call is
//! idempotent on its node. Creation on safekeepers is the exception, and is remembered in the state itself.
//!
//! Order matters only within a timeline's family: parents are created before and deleted after their children. A child
//! that is detached keeps its parent until every shard confirmed that it reads nothing from it any more.
//!
//! A tenant that is split has two sets of shards, and both are told everything that happens to timelines. The new ones are
//! filled, attached, and take over; only then the old ones are deleted.

mod intent;
mod observed;
mod purge;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{NodeId, ShardIdentity, TenantId, TimelineId};

use crate::command::Command;
use crate::index::Part;
use crate::state::*;
pub use intent::{Action, Call, Intent, Kept, PlacedShard, TimelineSpec};
pub use observed::Observed;
use observed::{Place, SplitStep};
pub use purge::Purge;

/// What is to be done now, in an order in which it may be done. Empty when everything is as it should be.
pub fn plan(state: &State, observed: &Observed) -> Vec<Intent> {
    let tenants = state.tenants.iter();
    tenants
        .flat_map(|(id, tenant)| plan_tenant(state, observed, (*id, tenant), &Part::All).0)
        .collect()
}

/// Plans a tenant, and returns the timelines that are not yet as they should be. The others need no step until they or the tenant
/// change, or a call about them ends. So `part` may leave them out, and the plan is complete all the same.
pub(crate) fn plan_tenant(
    state: &State,
    observed: &Observed,
    (id, tenant): (TenantId, &Tenant),
    part: &Part,
) -> (Vec<Intent>, Part) {
    // The calls that attach and fill a shard name every timeline.
    let mut shards = tenant.shards_in_force();
    let is_in_place =
        tenant.split.is_empty() && shards.all(|(shard, owner)| observed.is_attached(id, shard, &owner));
    let timelines = if is_in_place { part } else { &Part::All }.of(tenant);
    let mut planner = Planner {
        state,
        observed,
        id,
        tenant,
        children: OnceCell::new(),
        has_upgrades: state.has_branch_versions(),
        intents: Vec::new(),
        unfinished: if is_in_place { Part::default() } else { Part::All },
    };
    planner.shards(&timelines);
    planner.timelines(&timelines);
    if tenant.state == TenantState::Deleting && tenant.timelines.is_empty() && tenant.former.is_empty() {
        planner
            .intents
            .push(Intent::Propose(Command::TenantDeleted { tenant: id }));
    }
    (planner.intents, planner.unfinished)
}

/// Attempts to let safekeepers join whose time is over at `now_unix_micros`, and when the next one's is.
pub fn timed_out(state: &State, now_unix_micros: i64) -> (Vec<Intent>, Option<i64>) {
    timed_out_in(state.timelines_with_ids(), now_unix_micros)
}

pub(crate) fn timed_out_in<'a>(
    timelines: impl Iterator<Item = (TenantId, TimelineId, &'a Timeline)>,
    now_unix_micros: i64,
) -> (Vec<Intent>, Option<i64>) {
    let (mut over, mut next) = (Vec::new(), None);
    for (tenant, timeline, found) in timelines {
        let Some(joining) = &found.joining else {
            continue;
        };
        let (attempt, until) = (joining.attempt, joining.until_unix_micros);
        if until <= now_unix_micros {
            over.push(Intent::Propose(Command::JoinTimedOut {
                tenant,
                timeline,
                attempt,
            }));
        } else {
            next = Some(next.map_or(until, |next: i64| next.min(until)));
        }
    }
    (over, next)
}

type Timelines<'a> = [(TimelineId, &'a Timeline)];

struct Planner<'a> {
    state: &'a State,
    observed: &'a Observed,
    id: TenantId,
    tenant: &'a Tenant,
    /// The children of each timeline that has any, so that planning is linear in the number of timelines.
    children: OnceCell<BTreeMap<TimelineId, Vec<(TimelineId, &'a Timeline)>>>,
    has_upgrades: bool,
    intents: Vec<Intent>,
    unfinished: Part,
}

/// A timeline that shards must have. Most need no call, so a [`TimelineSpec`] is built only for one.
type Wanted<'a> = (TimelineId, &'a Timeline, Kept);

impl<'a> Planner<'a> {
    fn children(&self, id: TimelineId) -> &Timelines<'a> {
        let all = self.children.get_or_init(|| {
            let mut all = BTreeMap::<_, Vec<_>>::new();
            for (&child, timeline) in &self.tenant.timelines {
                if let Some(parent) = timeline.parent {
                    all.entry(parent).or_default().push((child, timeline));
                }
            }
            all
        });
        all.get(&id).map_or(&[], Vec::as_slice)
    }

    fn shards(&mut self, timelines: &Timelines<'a>) {
        let wanted = self.shard_timelines(timelines);
        for (shard, placed) in self.tenant.shards_in_force() {
            self.attach(shard, &placed, &wanted);
        }
        // Nobody who reads there takes a lease before they are in force: until then nothing may be given up.
        let mut to_be = wanted;
        to_be.iter_mut().for_each(|(.., kept)| *kept = Kept::default());
        let (mut there, mut any) = (true, false);
        for (shard, placed) in self.tenant.shards_to_be() {
            any = true;
            let of = (shard, &placed);
            there &= match self.observed.has_stepped(self.id, SplitStep::Filled, of) {
                true => self.attach(shard, &placed, &to_be),
                false => self.fill(of, &to_be),
            };
        }
        if any && there {
            self.take_over();
        }
        self.drop_former();
    }

    fn drop_former(&mut self) {
        // A late drop would delete the shard of a repeated split that had the same generation, so that is reserved first. For a
        // shard in force, this command does nothing else.
        let former = self.tenant.former.iter();
        let aborted = former.filter(|former| Some(former.shard.count()) > self.tenant.shard_count());
        if let Some(generation) = aborted.map(|former| former.placement.generation).max()
            && generation > self.tenant.split_generation
            && let Some((shard, _)) = self.tenant.shards_in_force().next()
        {
            let tenant = self.id;
            return self.intents.push(Intent::Propose(Command::ShardDropped {
                tenant,
                shard,
                generation,
            }));
        }
        for former in &self.tenant.former {
            let shard = placed(former.shard, &former.placement);
            self.call(former.placement.node, Action::DropShard { shard });
        }
    }

    /// Has an owner attach a shard, and tells it of its timelines. Whether it has all of them.
    fn attach(&mut self, shard: ShardIdentity, owner: &ShardPlacement, wanted: &[Wanted<'_>]) -> bool {
        let (node, named) = (owner.node, placed(shard, owner));
        let Some(attached) = self.observed.attachment(self.id, shard, owner) else {
            let timelines = self.specs(wanted);
            self.call(
                node,
                Action::AttachShard {
                    shard: named,
                    timelines,
                },
            );
            return false;
        };
        let mut complete = true;
        for one @ (id, timeline, kept) in wanted {
            let told = attached.timelines.get(id);
            complete &= told.is_some();
            if told.is_some_and(|told| told.matches(self.safekeepers(timeline), kept, self.tenant.images)) {
                continue;
            }
            self.unfinished.extend([*id]);
            if timeline
                .parent
                .is_none_or(|p| attached.timelines.contains_key(&p))
                && let Some(timeline) = self.spec(one)
            {
                self.call(
                    node,
                    Action::CreateOnShard {
                        shard: named,
                        timeline,
                    },
                );
            }
        }
        complete
    }

    /// Has a new shard filled; it is not there yet. A timeline that is made later begins on it as on any shard.
    fn fill(&mut self, (shard, owner): (ShardIdentity, &ShardPlacement), wanted: &[Wanted<'_>]) -> bool {
        if let Some((from, _)) = self.tenant.whole_of(shard) {
            let timelines = self.specs(wanted).iter().map(|spec| spec.timeline).collect();
            self.call(
                owner.node,
                Action::FillShard {
                    shard: placed(shard, owner),
                    from,
                    timelines,
                },
            );
        }
        false
    }

    /// All new shards run. The old shard 0 takes no files any more, then the new ones take over, then they are in force.
    fn take_over(&mut self) {
        let Some((first, owner)) = self.tenant.shards_in_force().next() else {
            return;
        };
        if !self
            .observed
            .has_stepped(self.id, SplitStep::Retired, (first, &owner))
        {
            // At a generation that was not attached yet nothing could be retired.
            if self.observed.is_attached(self.id, first, &owner) {
                let shard = placed(first, &owner);
                self.call(owner.node, Action::RetireShard { shard });
            }
            return;
        }
        let mut all = true;
        for (shard, owner) in self.tenant.shards_to_be() {
            let took_over = self
                .observed
                .has_stepped(self.id, SplitStep::TookOver, (shard, &owner));
            if let (false, Some((from, _))) = (took_over, self.tenant.whole_of(shard)) {
                let shard = placed(shard, &owner);
                self.call(owner.node, Action::TakeOverShard { shard, from });
            }
            all &= took_over;
        }
        if all {
            self.intents.push(Intent::Propose(Command::SplitFinished {
                tenant: self.id,
                retired: owner.generation,
                shards: self.tenant.split.iter().map(|shard| shard.generation).collect(),
            }));
        }
    }

    /// Those with WAL that are not being deleted.
    fn shard_timelines(&self, timelines: &Timelines<'a>) -> Vec<Wanted<'a>> {
        let live = |t: &Timeline| matches!(t.state, TimelineState::Creating | TimelineState::Active);
        let all = timelines.iter();
        all.filter(|(_, t)| self.tenant.cluster.is_some() && live(t))
            .map(|&(id, t)| (id, t, self.kept(id, t)))
            .collect()
    }

    /// Parents come first.
    fn specs(&self, wanted: &[Wanted<'_>]) -> Vec<TimelineSpec> {
        let (mut specs, depths) = (
            Vec::from_iter(wanted.iter().filter_map(|one| self.spec(one))),
            self.depths(),
        );
        specs.sort_by_cached_key(|spec| depths.get(&spec.timeline));
        specs
    }

    fn spec(&self, (id, timeline, kept): &Wanted<'_>) -> Option<TimelineSpec> {
        Some(TimelineSpec {
            timeline: *id,
            parent: timeline.parent,
            start_lsn: self.state.branch_lsn(*id, timeline),
            safekeepers: self.safekeepers(timeline).map(str::to_owned).collect(),
            cluster: self.state.cluster_of(self.id, *id)?,
            kept: kept.clone(),
            images: self.tenant.images,
        })
    }

    fn safekeepers<'b>(&'b self, timeline: &'b Timeline) -> impl Iterator<Item = &'b str> {
        let set = &timeline.safekeepers;
        let members = set
            .current
            .union(set.next.as_ref().unwrap_or(const { &BTreeSet::new() }));
        members.filter_map(|node| self.state.address(*node))
    }

    /// The horizon with the branches below it. None is made there any more, so the list is complete for ever.
    fn kept(&self, id: TimelineId, timeline: &Timeline) -> Kept {
        let horizon = timeline.horizon.lsn;
        if !horizon.is_valid() {
            return Kept::default();
        }
        let below = self.children(id).iter().filter(|(id, child)| {
            child.state != TimelineState::Deleting
                && match self.has_upgrades {
                    true => self.state.branch_lsn(*id, child) < horizon,
                    false => child.start_lsn < horizon,
                }
        });
        let branches = below.map(|(id, _)| *id).collect();
        Kept { horizon, branches }
    }

    /// The number of ancestors of each timeline.
    fn depths(&self) -> BTreeMap<TimelineId, usize> {
        let roots = self
            .tenant
            .timelines
            .iter()
            .filter(|(_, timeline)| timeline.parent.is_none());
        let mut pending: Vec<_> = roots.map(|(id, _)| (*id, 0)).collect();
        let mut depths = BTreeMap::new();
        while let Some((id, depth)) = pending.pop() {
            depths.insert(id, depth);
            pending.extend(self.children(id).iter().map(|(child, _)| (*child, depth + 1)));
        }
        depths
    }

    fn timelines(&mut self, timelines: &Timelines<'a>) {
        for &(id, timeline) in timelines.iter().filter(|(_, it)| !is_steady(it)) {
            self.unfinished.extend([id]);
            match timeline.state {
                TimelineState::Importing => {}
                TimelineState::Creating | TimelineState::Active => self.live(id, timeline),
                TimelineState::Deleting => self.deleting(id, timeline),
            }
        }
    }

    fn live(&mut self, id: TimelineId, timeline: &Timeline) {
        let Some(cluster) = self.state.cluster_of(self.id, id) else {
            return;
        };
        let mut created_on = timeline.created_on.clone();
        for node in timeline.keepers() {
            if !created_on.contains(&node) && self.observed.created.contains(&(id, node)) {
                created_on.insert(node);
                // Of one that nobody uses yet it is recorded when it is ready.
                if timeline.state == TimelineState::Active {
                    self.intents.push(Intent::Propose(Command::CreatedOnSafekeeper {
                        tenant: self.id,
                        timeline: id,
                        node,
                    }));
                }
            } else if !created_on.contains(&node) {
                let safekeepers = timeline.safekeepers.clone();
                let start_lsn = timeline.start_lsn;
                self.call(
                    node,
                    Action::CreateOnSafekeeper {
                        timeline: id,
                        start_lsn,
                        cluster,
                        learner: !safekeepers.members().contains(&node),
                        safekeepers,
                        peers: self.peers(timeline),
                    },
                );
            } else if self.is_to_be_told(id, timeline, node) {
                let safekeepers = timeline.safekeepers.clone();
                self.call(
                    node,
                    Action::TellSafekeeper {
                        timeline: id,
                        safekeepers,
                    },
                );
            }
        }
        if timeline
            .learners()
            .iter()
            .any(|node| self.state.is_draining(*node))
        {
            self.intents.push(Intent::Propose(Command::AbortSafekeeperChange {
                tenant: self.id,
                timeline: id,
                generation: timeline.safekeepers.generation,
            }));
        }
        if timeline.may_delete_on_leaving() {
            for node in &timeline.leaving {
                self.leave(id, *node);
            }
        }
        let on_quorum = timeline.safekeepers.is_quorum(|node| created_on.contains(&node));
        let on_shards = self.tenant.shards_in_force().all(|(shard, placed)| {
            let attached = self.observed.attachment(self.id, shard, &placed);
            attached.is_some_and(|attached| attached.timelines.contains_key(&id))
        });
        if timeline.state == TimelineState::Creating && on_quorum && on_shards {
            self.intents.push(Intent::Propose(Command::TimelineReady {
                tenant: self.id,
                timeline: id,
                created_on,
            }));
        }
        if timeline.detaching {
            self.detaching(id);
        }
    }

    /// Asks each shard that has the timeline until it is detached there; when it is on all, the parent is let go.
    fn detaching(&mut self, id: TimelineId) {
        let mut everywhere = true;
        for (shard, owner) in self.tenant.shards_in_force().chain(self.tenant.shards_to_be()) {
            if self.observed.detached.contains(&(id, placed(shard, &owner))) {
                continue;
            }
            everywhere = false;
            let attached = self.observed.attachment(self.id, shard, &owner);
            if attached.is_some_and(|attached| attached.timelines.contains_key(&id)) {
                let shard = placed(shard, &owner);
                self.call(owner.node, Action::DetachOnShard { shard, timeline: id });
            }
        }
        if everywhere {
            self.intents.push(Intent::Propose(Command::BranchDetached {
                tenant: self.id,
                timeline: id,
            }));
        }
    }

    /// Members that have the WAL of a timeline whose safekeepers change.
    fn peers(&self, timeline: &Timeline) -> Vec<String> {
        if timeline.state != TimelineState::Active {
            return Vec::new();
        }
        let members = &timeline.safekeepers.members() & &timeline.created_on;
        members.iter().filter_map(|node| self.address(*node)).collect()
    }

    /// Whether a member may not have heard of the present generation. Once that has settled a quorum has it, and the
    /// rest hears of it from the proposer.
    fn is_to_be_told(&self, id: TimelineId, timeline: &Timeline, node: NodeId) -> bool {
        let generation = timeline.safekeepers.generation;
        let told = self.observed.told.get(&(id, node)).copied();
        !timeline.has_settled() && told < Some(generation)
    }

    fn deleting(&mut self, id: TimelineId, timeline: &Timeline) {
        if !self.children(id).is_empty() {
            return;
        }
        let gone = |place| self.observed.deleted.contains(&(id, place));
        let mut all_gone = true;
        // Also where creation was never confirmed: the call may have had its effect.
        let members = &timeline.keepers() | &timeline.created_on;
        for node in &members | &timeline.leaving {
            if !gone(Place::Safekeeper(node)) && !self.state.is_lost(node) {
                all_gone = false;
                self.call(node, Action::DeleteOnSafekeeper { timeline: id });
            }
        }
        for (shard, owner) in self.tenant.shards_in_force().chain(self.tenant.shards_to_be()) {
            if gone(Place::Shard(shard)) {
                continue;
            }
            all_gone = false;
            if self.observed.is_attached(self.id, shard, &owner) {
                let shard = placed(shard, &owner);
                self.call(owner.node, Action::DeleteOnShard { shard, timeline: id });
            }
        }
        if all_gone {
            self.intents.push(Intent::Propose(Command::TimelineDeleted {
                tenant: self.id,
                timeline: id,
            }));
        }
    }

    /// Has a former member delete what it keeps. Of one that is gone for good nothing is left.
    fn leave(&mut self, timeline: TimelineId, node: NodeId) {
        if self.state.is_lost(node) {
            self.intents.push(Intent::Propose(Command::LeftSafekeeper {
                tenant: self.id,
                timeline,
                node,
            }));
        } else {
            self.call(node, Action::LeaveSafekeeper { timeline });
        }
    }

    fn address(&self, node: NodeId) -> Option<String> {
        self.state.address(node).map(str::to_owned)
    }

    fn call(&mut self, node: NodeId, action: Action) {
        if let Some(address) = self.address(node) {
            self.intents.push(Intent::Call(Call {
                node,
                address,
                tenant: self.id,
                action,
            }));
        }
    }
}

fn is_steady(timeline: &Timeline) -> bool {
    timeline.state == TimelineState::Active
        && !timeline.is_changing()
        && !timeline.detaching
        && timeline.leaving.is_empty()
        && timeline.safekeepers.current.is_subset(&timeline.created_on)
}

fn placed(shard: ShardIdentity, owner: &ShardPlacement) -> PlacedShard {
    let generation = owner.generation;
    PlacedShard { shard, generation }
}

#[cfg(test)]
mod tests;
