//! Puts each object of a listing into exactly one class, so that the classes add up to the listing.

use std::collections::BTreeMap;

use lakebed_blobstore::Listed;
use lakebed_proto::v1;
use lakebed_storage_format::paths;
use lakebed_storage_format::wal_objects::WalObject;
use lakebed_types::{Epoch, TimelineId};

use super::layout::{Kind, Layout};

#[derive(Default)]
pub(crate) struct Bytes {
    pub current: u64,
    pub history: u64,
    pub wal: u64,
    pub awaiting_deletion: u64,
    /// Layers whose shard has not said what they are.
    pub unclassified: u64,
}

impl Bytes {
    pub fn total(&self) -> u64 {
        self.current + self.history + self.wal + self.awaiting_deletion + self.unclassified
    }

    fn write(&self, figures: &mut v1::UsageFigures) {
        let known = |bytes| (self.unclassified == 0).then_some(bytes);
        figures.bucket_bytes = Some(self.total());
        figures.wal_bytes = Some(self.wal);
        figures.current_bytes = known(self.current);
        figures.history_bytes = known(self.history);
        figures.awaiting_deletion_bytes = known(self.awaiting_deletion);
    }
}

/// A timeline on one shard.
pub(crate) struct Part {
    /// Without its layers.
    pub inventory: v1::TimelineInventory,
    /// By name, each with its size in the store.
    pub layers: BTreeMap<String, (v1::LayerInventory, u64)>,
}

/// The objects of one timeline.
#[derive(Default)]
pub(crate) struct Stored {
    pub bytes: Bytes,
    /// By the index of the shard.
    pub parts: BTreeMap<usize, Part>,
    /// Archived WAL, by the highest of the horizon and the slots' LSNs that needs it.
    pub wal: BTreeMap<u64, u64>,
    /// Archived WAL before all of those.
    pub expired_wal: u64,
    /// The newest whole segment and what follows it, which never expire.
    pub last_wal: u64,
}

pub(crate) struct Tally {
    pub layout: Layout,
    pub timelines: BTreeMap<TimelineId, Stored>,
    pub total: Bytes,
    pub objects: u64,
    /// Layers that compaction has replaced.
    pub replaced: u64,
    /// Objects from before a recovery.
    pub other_epochs: u64,
    /// Objects of purged branches and replaced shards.
    pub leftovers: u64,
    /// The layout and the inventories cannot know objects that were written later.
    began_unix_s: i64,
}

type Class = fn(&mut Bytes) -> &mut u64;

const CURRENT: Class = |bytes| &mut bytes.current;

const HISTORY: Class = |bytes| &mut bytes.history;

const WAL: Class = |bytes| &mut bytes.wal;

const AWAITING_DELETION: Class = |bytes| &mut bytes.awaiting_deletion;

const UNCLASSIFIED: Class = |bytes| &mut bytes.unclassified;

impl Tally {
    pub fn new(layout: Layout, began_unix_s: i64) -> Tally {
        Tally {
            timelines: layout
                .branches
                .keys()
                .map(|id| (*id, Stored::default()))
                .collect(),
            layout,
            total: Bytes::default(),
            objects: 0,
            replaced: 0,
            other_epochs: 0,
            leftovers: 0,
            began_unix_s,
        }
    }

    /// Precedes the objects. Returns whether the shard has described every timeline.
    pub fn add_inventory(&mut self, shard: usize, inventory: v1::ShardInventory) -> bool {
        for mut inventory in inventory.timelines {
            let id = TimelineId::from_slice(&inventory.timeline).ok();
            let Some(stored) = id.and_then(|id| self.timelines.get_mut(&id)) else {
                continue;
            };
            if shard == 0 {
                stored.wal = inventory
                    .slots
                    .values()
                    .chain([&inventory.horizon])
                    .map(|lsn| (*lsn, 0))
                    .collect();
            }
            let layers = std::mem::take(&mut inventory.layers).into_iter();
            let layers = layers.map(|layer| (layer.name.clone(), (layer, 0))).collect();
            stored.parts.insert(shard, Part { inventory, layers });
        }
        self.timelines
            .values()
            .all(|stored| stored.parts.contains_key(&shard))
    }

    pub fn add(&mut self, epoch: Epoch, object: &Listed) {
        let of_wal = || object.path.split_once("/wal/")?.1.split('/').next()?.parse().ok();
        let id = paths::timeline_in(&object.path).or_else(of_wal);
        let is_new = object.written_unix_s >= self.began_unix_s;
        let class = match id.and_then(|id| self.classify(id, epoch, object, is_new)) {
            Some(class) => class,
            None if epoch != self.layout.layer_epoch => {
                self.other_epochs += object.bytes;
                AWAITING_DELETION
            }
            None if is_new => CURRENT,
            None => {
                self.leftovers += object.bytes;
                AWAITING_DELETION
            }
        };
        self.objects += 1;
        *class(&mut self.total) += object.bytes;
    }

    /// Charges an object to its timeline, unless that does not use the object's directory.
    fn classify(&mut self, id: TimelineId, epoch: Epoch, object: &Listed, is_new: bool) -> Option<Class> {
        let (layout, stored) = (&self.layout, self.timelines.get_mut(&id)?);
        let branch = &layout.branches[&id];
        let awaits_deletion = layout.awaits_deletion(branch);
        let class = match object.path.split_once("/timelines/") {
            None if epoch != branch.wal_epoch => return None,
            None => {
                let (end, is_whole) =
                    WalObject::parse(&object.path).map_or((0, false), |wal| (wal.end.0, wal.whole));
                // A listing is in the order of LSNs.
                stored.last_wal = object.bytes + if is_whole { 0 } else { stored.last_wal };
                let needed = stored.wal.range_mut(..end).next_back();
                *needed.map_or(&mut stored.expired_wal, |(_, bytes)| bytes) += object.bytes;
                WAL
            }
            Some(_) if epoch != layout.layer_epoch => return None,
            Some((directory, _)) if layout.future_shards.iter().any(|future| future == directory) => CURRENT,
            Some((directory, rest)) => {
                let shard = layout.shards.iter().position(|shard| shard == directory)?;
                let mut inside = rest.split('/').skip(1);
                match (inside.next().zip(inside.next()), stored.parts.get_mut(&shard)) {
                    (Some((paths::LAYERS, name)), Some(part)) => match part.layers.get_mut(name) {
                        Some((layer, bytes)) => {
                            *bytes = object.bytes;
                            if layer.history { HISTORY } else { CURRENT }
                        }
                        None if is_new => CURRENT,
                        None => {
                            self.replaced += object.bytes;
                            AWAITING_DELETION
                        }
                    },
                    (Some((paths::LAYERS, _)), None) => UNCLASSIFIED,
                    _ => CURRENT,
                }
            }
        };
        let class = if awaits_deletion { AWAITING_DELETION } else { class };
        *class(&mut stored.bytes) += object.bytes;
        Some(class)
    }

    /// The sizes of the tenant and of each timeline. Without a complete listing, only the databases' are known.
    pub fn figures(&self, is_listed: bool) -> (v1::UsageFigures, BTreeMap<TimelineId, v1::UsageFigures>) {
        let figures = |bytes: &Bytes, database_bytes| {
            let mut figures = v1::UsageFigures::default();
            figures.database_bytes = database_bytes;
            if is_listed {
                bytes.write(&mut figures);
            }
            figures
        };
        let size = |id| self.timelines[id].parts.get(&0)?.inventory.logical_bytes;
        let writable = self
            .layout
            .branches
            .iter()
            .filter(|(_, it)| matches!(it.kind, Kind::Branch | Kind::Backup));
        (
            figures(&self.total, writable.map(|(id, _)| size(id)).sum()),
            self.timelines
                .iter()
                .map(|(id, stored)| (*id, figures(&stored.bytes, size(id))))
                .collect(),
        )
    }
}
