//! Counts traffic to the store, and keeps the local disk within its budget.

use std::collections::BTreeMap;

use lakebed_layer::eviction::{Rank, evict};
use lakebed_layer::{LayerDesc, LayerId, LayerKind, LayerMap};

/// The size of an upload's parts, and of a compaction's ranged reads.
const PART_BYTES: u64 = 8 << 20;
/// Memory for a layer's description and handle. An open layer also has a filter and the top of its index.
const LAYER_MEMORY: u64 = 1024;
const PAGE_MEMORY: u64 = 2;

/// The traffic of a period, and the state at its end. Figures are sums over all shards unless they say otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Period {
    /// Bytes of WAL.
    pub wal: u64,
    /// Bytes of layers uploaded.
    pub uploaded: u64,
    /// Bytes of layers that compaction downloaded.
    pub downloaded: u64,
    /// PUT and LIST requests for layers and manifests.
    pub writes: u64,
    /// GET requests.
    pub reads: u64,
    /// How often the most rewritten byte of a new history layer has been in one.
    pub history_writes: u32,
    /// The same for layers that only branch points still need. Those do not count above.
    pub pinned_writes: u32,
    /// Bytes of the layers in the manifests.
    pub stored: u64,
    /// Their number.
    pub layers: u64,
    /// The number of partitions.
    pub partitions: u64,
    /// The most history layers of one partition.
    pub longest_history: usize,
    /// Bytes of one shard's layer map in a whole manifest.
    pub manifest: u64,
    /// The largest write buffers, the layer maps, and the resident parts of local layers. Caches are not included.
    pub memory: u64,
}

pub(crate) struct Ledger {
    shards: u64,
    budget: u64,
    local: BTreeMap<LayerId, LayerDesc>,
    local_bytes: u64,
    pub period: Period,
}

impl Ledger {
    pub fn new(shards: u8, budget: u64) -> Ledger {
        Ledger {
            shards: shards.into(),
            budget,
            local: BTreeMap::new(),
            local_bytes: 0,
            period: Period::default(),
        }
    }

    pub fn flush(&mut self, wal: u64) {
        self.period.wal += wal;
        self.period.memory = self.period.memory.max(wal);
    }

    /// A compaction reads so many bytes of a layer.
    pub fn read(&mut self, layer: LayerId, bytes: u64) {
        if !self.local.contains_key(&layer) {
            self.period.downloaded += self.shards * bytes;
            self.period.reads += self.shards * (1 + bytes.div_ceil(PART_BYTES));
        }
    }

    /// Uploads layers, then stores a manifest and lists for a newer owner.
    pub fn commit(&mut self, new: &[LayerDesc], gone: &[LayerId]) {
        self.period.writes += self.shards * 2;
        for desc in new {
            let parts = desc.bytes.div_ceil(PART_BYTES);
            self.period.writes += self.shards * if parts > 1 { parts + 2 } else { 1 };
            self.period.uploaded += self.shards * desc.bytes;
            self.local_bytes += desc.bytes;
            self.local.insert(desc.id, *desc);
        }
        for id in gone {
            self.remove(*id);
        }
        if self.local_bytes > self.budget {
            let last_read =
                |desc: &LayerDesc| (desc.kind != LayerKind::History).then_some((desc.id.number, 0));
            let ranked = self
                .local
                .values()
                .map(|desc| (Rank::of(desc.kind, last_read(desc)), desc.id));
            evict(ranked.collect(), self.local_bytes - self.budget, |id| {
                self.remove(id)
            });
        }
    }

    fn remove(&mut self, id: LayerId) -> u64 {
        let bytes = self.local.remove(&id).map_or(0, |desc| desc.bytes);
        self.local_bytes -= bytes;
        bytes
    }

    pub fn end_period(&mut self, map: &LayerMap) -> Period {
        let traffic = std::mem::take(&mut self.period);
        let layers = self.shards * map.layers().count() as u64;
        let local_pages = self.shards * self.local.values().map(|desc| desc.pages).sum::<u64>();
        let histories = map.partitions().map(|(_, partition)| partition.history.len());
        Period {
            stored: self.shards * map.layers().map(|desc| desc.bytes).sum::<u64>(),
            layers,
            partitions: self.shards * map.partitions().count() as u64,
            longest_history: histories.max().unwrap_or_default(),
            manifest: serde_json::to_vec(map).expect("a map is JSON").len() as u64,
            memory: traffic.memory + layers * LAYER_MEMORY + local_pages * PAGE_MEMORY,
            ..traffic
        }
    }
}
