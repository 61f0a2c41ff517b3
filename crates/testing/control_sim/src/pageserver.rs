//! A pageserver's shards, and object storage reduced to the newest manifest of each timeline.

use std::collections::BTreeMap;

use lakebed_placement::State;
use lakebed_placement::plan::{Action, PlacedShard, Purge, TimelineSpec};
use lakebed_types::{Generation, ShardIdentity, TenantId, TimelineId};

use crate::nodes::Answer;

#[derive(Clone, Copy, Debug)]
pub struct Manifest {
    pub generation: Generation,
    /// The timeline whose layers it reads.
    pub parent: Option<TimelineId>,
}

pub type Manifests = BTreeMap<TimelineId, Manifest>;
pub type Store = BTreeMap<(TenantId, ShardIdentity), Manifests>;

#[derive(Debug, Default)]
pub struct Shard {
    pub generation: Generation,
    pub running: BTreeMap<TimelineId, TimelineSpec>,
    is_filled: bool,
    is_dropped: bool,
}

impl Shard {
    /// The manifest, unless a later owner has claimed it.
    fn own<'a>(&self, stored: &'a mut Manifests, timeline: TimelineId) -> Option<&'a mut Manifest> {
        stored
            .get_mut(&timeline)
            .filter(|manifest| manifest.generation <= self.generation)
    }

    fn open(&mut self, spec: &TimelineSpec, stored: &mut Manifests) -> Option<()> {
        if !self.running.contains_key(&spec.timeline) {
            let parent = match stored.contains_key(&spec.timeline) {
                true => {
                    let manifest = self.own(stored, spec.timeline)?;
                    manifest.generation = self.generation;
                    manifest.parent
                }
                false => Some(spec.parent?),
            };
            if let Some(parent) = parent {
                spec.parent.and(self.running.get(&parent))?;
                self.own(stored, parent)?;
            }
            stored.insert(
                spec.timeline,
                Manifest {
                    generation: self.generation,
                    parent,
                },
            );
        }
        self.running.insert(spec.timeline, spec.clone());
        Some(())
    }

    fn delete(&mut self, timeline: TimelineId, stored: &mut Manifests) -> Option<()> {
        if stored.contains_key(&timeline) {
            self.own(stored, timeline)?;
            if stored.values().any(|child| child.parent == Some(timeline)) {
                return None;
            }
        }
        self.running.remove(&timeline);
        stored.remove(&timeline);
        Some(())
    }
}

#[derive(Debug, Default)]
pub struct Pageserver(pub BTreeMap<(TenantId, ShardIdentity), Shard>);

impl Pageserver {
    /// Only the attachments are on its disk.
    pub fn restart(&mut self) {
        self.0.retain(|_, shard| !shard.is_dropped);
        self.0.values_mut().for_each(|shard| shard.is_filled = false);
    }

    pub fn list(&self) -> Vec<(TenantId, PlacedShard)> {
        let held = self.0.iter().filter(|(_, held)| !held.is_dropped);
        held.map(|(&(tenant, shard), &Shard { generation, .. })| (tenant, PlacedShard { shard, generation }))
            .collect()
    }

    pub fn release(&mut self, tenant: TenantId, placed: &PlacedShard) {
        if let Some(held) = self.owned(tenant, placed) {
            held.running.clear();
            held.is_dropped = true;
        }
    }

    fn claim(&mut self, tenant: TenantId, placed: &PlacedShard) -> Option<&mut Shard> {
        let shard = self.0.entry((tenant, placed.shard)).or_default();
        if shard.generation < placed.generation {
            *shard = Shard {
                generation: placed.generation,
                ..Shard::default()
            };
        }
        self.owned(tenant, placed)
    }

    fn owned(&mut self, tenant: TenantId, placed: &PlacedShard) -> Option<&mut Shard> {
        let shard = self.0.get_mut(&(tenant, placed.shard));
        shard.filter(|shard| shard.generation == placed.generation && !shard.is_dropped)
    }

    /// `None` if the call fails. With `is_slow`, work in the background has not finished yet.
    pub fn execute(
        &mut self,
        tenant: TenantId,
        action: &Action,
        state: &State,
        store: &mut Store,
        is_slow: bool,
    ) -> Option<Answer> {
        let mut not_opened = Vec::new();
        match action {
            Action::DetachOnShard { .. } | Action::FillShard { .. } if is_slow => {
                return Some(Answer::InProgress);
            }
            Action::AttachShard { shard, timelines } => {
                let (held, stored) = (
                    self.claim(tenant, shard)?,
                    store.entry((tenant, shard.shard)).or_default(),
                );
                let failed = timelines.iter().filter(|spec| held.open(spec, stored).is_none());
                not_opened.extend(failed.map(|spec| spec.timeline));
            }
            Action::CreateOnShard { shard, timeline } => {
                self.claim(tenant, shard)?
                    .open(timeline, store.entry((tenant, shard.shard)).or_default())?;
            }
            Action::DeleteOnShard { shard, timeline } => {
                let (held, stored) = (
                    self.owned(tenant, shard)?,
                    store.entry((tenant, shard.shard)).or_default(),
                );
                let mut purge = Purge::new(tenant, *timeline);
                while let Some(target) = purge.target() {
                    if held.delete(target, stored).is_some() {
                        purge.deleted();
                        continue;
                    }
                    held.own(stored, target)?;
                    let (child, _) = stored.iter().find(|(_, child)| child.parent == Some(target))?;
                    purge.descend(state, *child).then_some(())?;
                }
            }
            Action::DetachOnShard { shard, timeline } => {
                let held = self
                    .owned(tenant, shard)
                    .filter(|held| held.running.contains_key(timeline))?;
                held.own(store.get_mut(&(tenant, shard.shard))?, *timeline)?
                    .parent = None;
            }
            Action::FillShard {
                shard,
                from,
                timelines,
            } => {
                let held = self.claim(tenant, shard)?;
                let source = store.get(&(tenant, *from)).cloned().unwrap_or_default();
                let stored = store.entry((tenant, shard.shard)).or_default();
                for timeline in timelines.iter().filter(|_| !held.is_filled) {
                    if stored.contains_key(timeline)
                        && held.own(stored, *timeline)?.generation == held.generation
                    {
                        continue;
                    }
                    // An earlier generation's copy counts as outdated, as it is whenever the source has flushed since.
                    if let Some(&manifest) = source.get(timeline).or(stored.get(timeline)) {
                        stored.insert(
                            *timeline,
                            Manifest {
                                generation: held.generation,
                                ..manifest
                            },
                        );
                    }
                }
                held.is_filled = true;
            }
            Action::RetireShard { shard } | Action::TakeOverShard { shard, .. } => {
                self.owned(tenant, shard)?;
            }
            Action::DropShard { shard } => {
                self.0
                    .retain(|key, held| *key != (tenant, shard.shard) || held.generation > shard.generation);
                let (held, stored) = (
                    self.claim(tenant, shard)?,
                    store.entry((tenant, shard.shard)).or_default(),
                );
                // A child's ID is above its parent's.
                while let Some(&timeline) = stored.keys().next_back() {
                    held.delete(timeline, stored)?;
                }
                held.is_dropped = true;
            }
            _ => panic!("{action:?} was sent to a pageserver"),
        }
        Some(Answer::Done(not_opened))
    }
}
