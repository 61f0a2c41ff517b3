//! What a node reports of each timeline. A closed timeline keeps these reports, so that listing a shard opens none.

use lakebed_layer::LayerKind;
use lakebed_proto::v1;
use lakebed_types::{Generation, Lsn, ShardIdentity, TenantId, TimelineId};
use prost::Message;
use serde::{Serialize, Serializer};

use crate::catalogue::Catalogue;
use crate::catalogue::times::earliest_after;
use crate::clock::unix_micros;
use crate::replication_slots::restart_lsns;
use crate::timeline::Timeline;
use crate::timeline::closed::ClosedTimeline;
use crate::timeline::history::Lease;

/// The reports of a timeline at the moment that it is closed.
pub(crate) struct Summary {
    status: TimelineStatus,
    /// These two are encoded, which takes less than half of the memory.
    figures: Box<[u8]>,
    inventory: Box<[u8]>,
    /// The horizon that the controllers have allowed, or else the start, and its time.
    pub horizon: (Lsn, i64),
    /// See [`earliest_after`].
    pub after_horizon: Option<(Lsn, i64)>,
}

impl Summary {
    pub fn of(timeline: &Timeline) -> Summary {
        let start = timeline.identity.start;
        let allowed = timeline.kept_history().allowed;
        let commit = timeline.catalogue(|catalogue| catalogue.commit_at(allowed));
        let horizon = commit.filter(|(lsn, _)| *lsn > start).unwrap_or((start, 0));
        Summary {
            status: TimelineStatus {
                closed: true,
                dormant: true,
                memory_bytes: 0,
                index_cache_bytes: 0,
                catalogue_versions: 0,
                metadata_bytes: 0,
                ..TimelineStatus::of(timeline)
            },
            figures: figures(timeline).encode_to_vec().into(),
            inventory: inventory(timeline).encode_to_vec().into(),
            horizon,
            after_horizon: timeline.catalogue(|catalogue| earliest_after(catalogue, horizon, unix_micros())),
        }
    }

    pub fn status(&self, closed: &ClosedTimeline) -> TimelineStatus {
        TimelineStatus {
            local_layers: closed.local_layers().len(),
            ..self.status.clone()
        }
    }

    pub fn figures(&self) -> v1::TimelineFigures {
        Message::decode(&*self.figures).expect("this process has encoded it")
    }

    pub fn inventory(&self) -> v1::TimelineInventory {
        Message::decode(&*self.inventory).expect("this process has encoded it")
    }

    pub fn logical_bytes(&self) -> Option<u64> {
        self.status.logical_bytes
    }

    pub fn last_record(&self) -> Lsn {
        self.status.last_record_lsn
    }
}

/// A timeline in `/v1/status`.
#[derive(Clone, Serialize)]
pub(crate) struct TimelineStatus {
    tenant: TenantId,
    timeline: TimelineId,
    #[serde(serialize_with = "as_text")]
    shard: ShardIdentity,
    generation: Generation,
    parent: Option<BranchPoint>,
    start_lsn: Lsn,
    last_record_lsn: Lsn,
    disk_consistent_lsn: Lsn,
    horizon_lsn: Lsn,
    horizon_unix_micros: Option<i64>,
    horizon_allowed_lsn: Lsn,
    branches: Box<[BranchPoint]>,
    leases: Box<[LeaseStatus]>,
    image_deltas: u32,
    image_bytes: u64,
    memory_bytes: usize,
    index_cache_bytes: usize,
    layers: usize,
    layer_bytes: u64,
    local_layers: usize,
    level0_layers: usize,
    history_layers: usize,
    history_bytes: u64,
    merges_are_late: bool,
    partitions: usize,
    copied_layers: usize,
    dead_bytes: u64,
    logical_bytes: Option<u64>,
    catalogue_versions: usize,
    metadata_bytes: usize,
    dormant: bool,
    closed: bool,
    stopped: Option<String>,
}

#[derive(Clone, Serialize)]
struct BranchPoint {
    timeline: TimelineId,
    lsn: Lsn,
}

#[derive(Clone, Serialize)]
struct LeaseStatus {
    lsn: Lsn,
    holder: String,
    left_s: f64,
}

fn as_text<S: Serializer>(shard: &ShardIdentity, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(shard)
}

impl TimelineStatus {
    pub fn of(timeline: &Timeline) -> TimelineStatus {
        let identity = &timeline.identity;
        let sizes = timeline.sizes();
        let history = timeline.kept_history();
        let images = timeline.image_policy();
        let commit = timeline.catalogue(|catalogue| catalogue.commit_at(history.horizon));
        let point = |(timeline, lsn)| BranchPoint { timeline, lsn };
        let lease = |Lease { lsn, holder, left }| LeaseStatus {
            lsn,
            holder,
            left_s: left.as_secs_f64(),
        };
        TimelineStatus {
            tenant: identity.tenant,
            timeline: identity.timeline,
            shard: identity.shard,
            generation: identity.generation,
            parent: timeline
                .parent()
                .map(|link| point((link.timeline.identity.timeline, link.lsn))),
            start_lsn: identity.start,
            last_record_lsn: timeline.last_record(),
            disk_consistent_lsn: timeline.disk_consistent(),
            horizon_lsn: history.horizon,
            horizon_unix_micros: commit.map(|(_, time)| time),
            horizon_allowed_lsn: history.allowed,
            branches: history.branches.into_iter().map(point).collect(),
            leases: history.leases.into_iter().map(lease).collect(),
            image_deltas: images.deltas,
            image_bytes: images.bytes,
            memory_bytes: sizes.memory_bytes,
            index_cache_bytes: timeline.index_cache_bytes(),
            layers: sizes.layers,
            layer_bytes: sizes.layer_bytes,
            local_layers: timeline.local_layers().len(),
            level0_layers: sizes.level0,
            history_layers: sizes.history,
            history_bytes: sizes.history_bytes,
            merges_are_late: timeline.merges_are_late(),
            partitions: sizes.partitions,
            copied_layers: sizes.copies,
            dead_bytes: sizes.dead_bytes,
            logical_bytes: timeline.logical_bytes(),
            catalogue_versions: timeline.catalogue(Catalogue::versions),
            metadata_bytes: timeline.catalogue(Catalogue::memory_bytes),
            dormant: timeline.is_dormant(),
            closed: false,
            stopped: timeline.stopped(),
        }
    }
}

pub(crate) fn figures(timeline: &Timeline) -> v1::TimelineFigures {
    let (identity, map) = (&timeline.identity, timeline.layer_map());
    // In this order, so that the upload is never ahead.
    let (uploaded, last_record) = (timeline.disk_consistent(), timeline.last_record());
    let commit_time = |lsn: Lsn| {
        let commit = timeline.catalogue(|catalogue| catalogue.commit_at(lsn));
        commit.map_or(0, |(_, unix_micros)| unix_micros)
    };
    let history = map.layers().filter(|desc| desc.kind == LayerKind::History);
    v1::TimelineFigures {
        timeline: identity.timeline.0.to_vec().into(),
        last_record_lsn: last_record.0,
        uploaded_lsn: uploaded.0,
        layers: map.layers().count() as u64,
        layer_bytes: map.layers().map(|desc| desc.bytes).sum(),
        history_bytes: history.map(|desc| desc.bytes).sum(),
        start_unix_micros: commit_time(identity.start),
        last_commit_unix_micros: commit_time(last_record),
        stopped: timeline.stopped().unwrap_or_default(),
    }
}

pub(crate) fn inventory(timeline: &Timeline) -> v1::TimelineInventory {
    let (map, kept, mut inventory) = (
        timeline.layer_map(),
        timeline.kept_history(),
        v1::TimelineInventory::default(),
    );
    inventory.timeline = timeline.identity.timeline.0.to_vec().into();
    inventory.logical_bytes = timeline.logical_bytes();
    inventory.horizon = kept.horizon.0;
    inventory.leases = kept.leases.iter().map(|lease| lease.lsn.0).collect();
    inventory.leases.dedup();
    let copies = timeline.catalogue(Catalogue::copies).into_iter();
    inventory.templates = copies
        .filter(|(_, dropped)| dropped.is_none())
        .map(|(lsn, _)| lsn.0)
        .collect();
    inventory.slots = restart_lsns(timeline)
        .into_iter()
        .map(|(name, lsn)| (name, lsn.0))
        .collect();
    for desc in map.layers() {
        let (mut layer, superseded) = (v1::LayerInventory::default(), map.superseded(desc.id));
        // The base of a detached branch is stored as history, but has current versions.
        let is_base = superseded.is_none() && desc.first == desc.last;
        layer.name = desc.id.to_string();
        layer.history = desc.kind == LayerKind::History && !is_base;
        (layer.first_lsn, layer.last_lsn, layer.pages) = (desc.first.0, desc.last.0, desc.pages);
        let steps = superseded.into_iter().flat_map(|superseded| superseded.steps());
        layer.superseded = steps.map(|(lsn, bytes)| (lsn.0, *bytes)).collect();
        inventory.layers.push(layer);
    }
    inventory
}
