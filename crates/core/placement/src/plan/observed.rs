//! What a controller learned from the nodes it called.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{Generation, ImageBounds, NodeId, ShardIdentity, TenantId, TimelineId};

use super::intent::{Action, Call, Kept, PlacedShard, TimelineSpec};
use crate::command::Command;
use crate::index::{Index, Part};
use crate::state::{ShardPlacement, State};

/// What nodes confirmed since this controller took charge. Not durable, and never needed for safety.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    pub(super) attached: BTreeMap<TenantId, BTreeMap<ShardIdentity, Attached>>,
    /// Steps of a split that owners have taken.
    pub(super) split: BTreeSet<(TenantId, SplitStep, PlacedShard, NodeId)>,
    pub(super) deleted: BTreeSet<(TimelineId, Place)>,
    /// Shards that read nothing from a timeline's parent any more. By generation, because a repeated split makes the same
    /// shards anew, from a source that may not be detached yet.
    pub(super) detached: BTreeSet<(TimelineId, PlacedShard)>,
    /// Safekeepers that have a timeline, until that is in the state.
    pub(super) created: BTreeSet<(TimelineId, NodeId)>,
    /// The generation of its members that a safekeeper was told last.
    pub(super) told: BTreeMap<(TimelineId, NodeId), Generation>,
    /// The tenants whose plans are outdated by news, with the timelines that their shards may now know otherwise.
    pub(crate) news: BTreeMap<TenantId, Part>,
}

#[derive(Clone, Debug)]
pub(super) struct Attached {
    node: NodeId,
    generation: Generation,
    /// Timelines with what the shard was told of them.
    pub(super) timelines: BTreeMap<TimelineId, Told>,
}

/// What a shard was told of a timeline, and may change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Told {
    safekeepers: Vec<String>,
    kept: Kept,
    images: ImageBounds,
    /// A later call has failed, but may have taken effect.
    is_in_doubt: bool,
}

impl Told {
    pub(super) fn matches<'a>(
        &self,
        safekeepers: impl Iterator<Item = &'a str>,
        kept: &Kept,
        images: ImageBounds,
    ) -> bool {
        !self.is_in_doubt
            && (&self.kept, self.images) == (kept, images)
            && self.safekeepers.iter().map(String::as_str).eq(safekeepers)
    }
}

impl From<&TimelineSpec> for Told {
    fn from(spec: &TimelineSpec) -> Told {
        Told {
            safekeepers: spec.safekeepers.clone(),
            kept: spec.kept.clone(),
            images: spec.images,
            is_in_doubt: false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Safekeeper(NodeId),
    Shard(ShardIdentity),
}

/// What an owner does in a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SplitStep {
    Filled,
    Retired,
    TookOver,
}

impl Observed {
    /// Notes that a call succeeded. Returns the command that makes it durable, where that is needed.
    pub fn done(&mut self, call: &Call) -> Option<Command> {
        let tenant = call.tenant;
        self.note(call);
        match &call.action {
            Action::AttachShard { shard, timelines } => {
                let timelines = timelines.iter().map(|t| (t.timeline, Told::from(t))).collect();
                let attached = Attached {
                    node: call.node,
                    generation: shard.generation,
                    timelines,
                };
                self.attached
                    .entry(tenant)
                    .or_default()
                    .insert(shard.shard, attached);
            }
            Action::CreateOnShard { shard, timeline } => {
                if let Some(attached) = self.attached_mut(tenant, shard.shard)
                    && attached.node == call.node
                    && attached.generation == shard.generation
                {
                    attached.timelines.insert(timeline.timeline, Told::from(timeline));
                }
            }
            Action::DeleteOnShard { shard, timeline } => {
                self.deleted.insert((*timeline, Place::Shard(shard.shard)));
            }
            Action::DetachOnShard { shard, timeline } => {
                self.detached.insert((*timeline, *shard));
            }
            Action::FillShard { shard, .. } => self.stepped(call, SplitStep::Filled, shard),
            Action::RetireShard { shard } => self.stepped(call, SplitStep::Retired, shard),
            Action::TakeOverShard { shard, .. } => self.stepped(call, SplitStep::TookOver, shard),
            Action::DropShard { shard } => {
                return Some(Command::ShardDropped {
                    tenant,
                    shard: shard.shard,
                    generation: shard.generation,
                });
            }
            Action::TellSafekeeper {
                timeline,
                safekeepers,
            } => {
                self.told.insert((*timeline, call.node), safekeepers.generation);
            }
            Action::CreateOnSafekeeper {
                timeline,
                safekeepers,
                ..
            } => {
                self.told.insert((*timeline, call.node), safekeepers.generation);
                self.created.insert((*timeline, call.node));
            }
            Action::DeleteOnSafekeeper { timeline } => {
                self.deleted.insert((*timeline, Place::Safekeeper(call.node)));
            }
            // It may come back as a new member, so nothing is remembered here.
            Action::LeaveSafekeeper { timeline } => {
                self.created.remove(&(*timeline, call.node));
                return Some(Command::LeftSafekeeper {
                    tenant,
                    timeline: *timeline,
                    node: call.node,
                });
            }
        }
        None
    }

    /// Notes that a call failed. It may have taken effect, so the node is told again even if the state changes back.
    pub fn failed(&mut self, call: &Call) {
        self.note(call);
        if let Action::CreateOnShard { shard, timeline } = &call.action
            && let Some(attached) = self.attached_mut(call.tenant, shard.shard)
            && let Some(told) = attached.timelines.get_mut(&timeline.timeline)
        {
            told.is_in_doubt = true;
        }
    }

    fn note(&mut self, call: &Call) {
        let part = self.news.entry(call.tenant).or_default();
        match &call.action {
            Action::AttachShard { .. } => *part = Part::All,
            Action::CreateOnShard { timeline, .. } => part.extend([timeline.timeline]),
            _ => {}
        }
    }

    fn attached_mut(&mut self, tenant: TenantId, shard: ShardIdentity) -> Option<&mut Attached> {
        self.attached.get_mut(&tenant)?.get_mut(&shard)
    }

    fn stepped(&mut self, call: &Call, step: SplitStep, shard: &PlacedShard) {
        self.split.insert((call.tenant, step, *shard, call.node));
    }

    /// Whether a shard's owner has taken a step of a split, at its present generation.
    pub(super) fn has_stepped(
        &self,
        tenant: TenantId,
        step: SplitStep,
        (shard, placed): (ShardIdentity, &ShardPlacement),
    ) -> bool {
        let generation = placed.generation;
        let shard = PlacedShard { shard, generation };
        self.split.contains(&(tenant, step, shard, placed.node))
    }

    /// Forgets what belongs to tenants and timelines that no longer exist, and to steps that are over.
    pub fn prune(&mut self, state: &State) {
        let tenants = self.attached.keys().map(|id| (*id, Part::All)).collect();
        self.prune_tenants(state, &Index::of(state), &tenants);
    }

    /// As [`prune`](Self::prune), when only these timelines have changed.
    pub(crate) fn prune_tenants(&mut self, state: &State, index: &Index, tenants: &BTreeMap<TenantId, Part>) {
        for (id, part) in tenants {
            let Some(tenant) = state.tenants.get(id) else {
                self.attached.remove(id);
                continue;
            };
            for attached in self
                .attached
                .get_mut(id)
                .into_iter()
                .flat_map(BTreeMap::values_mut)
            {
                let exists = |id: &TimelineId| tenant.timelines.contains_key(id);
                match part {
                    Part::All => attached.timelines.retain(|id, _| exists(id)),
                    Part::Only(ids) => {
                        for gone in ids.iter().filter(|id| !exists(id)) {
                            attached.timelines.remove(gone);
                        }
                    }
                }
            }
        }
        // These hold only steps in progress.
        let find = |id: &TimelineId| state.timeline(index.tenant_of(*id)?, *id);
        self.deleted.retain(|(id, _)| find(id).is_some());
        self.detached
            .retain(|(id, _)| find(id).is_some_and(|timeline| timeline.detaching));
        // Only a generation that has not settled is sent to the safekeepers.
        self.told
            .retain(|(id, _), _| find(id).is_some_and(|timeline| !timeline.has_settled()));
        self.created
            .retain(|(id, node)| find(id).is_some_and(|timeline| !timeline.created_on.contains(node)));
        let splitting = |id: &TenantId| {
            state
                .tenants
                .get(id)
                .is_some_and(|tenant| !tenant.split.is_empty())
        };
        self.split.retain(|(tenant, ..)| splitting(tenant));
    }

    /// Whether a shard's owner confirmed its present generation.
    pub fn is_attached(&self, tenant: TenantId, shard: ShardIdentity, placed: &ShardPlacement) -> bool {
        self.attachment(tenant, shard, placed).is_some()
    }

    pub(super) fn attachment(
        &self,
        tenant: TenantId,
        shard: ShardIdentity,
        placed: &ShardPlacement,
    ) -> Option<&Attached> {
        let attached = self.attached.get(&tenant)?.get(&shard)?;
        (attached.node == placed.node && attached.generation == placed.generation).then_some(attached)
    }
}
