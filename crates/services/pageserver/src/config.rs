//! A pageserver's configuration, a TOML file.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use lakebed_layer::{FlushPolicy, ImagePolicy, PlanPolicy};
use serde::{Deserialize, Serialize};

use crate::memory::Shares;

/// Everything that a pageserver is told at its start.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PageserverConfig {
    /// Node ID, unique across safekeepers and pageservers.
    pub node_id: u64,
    /// Directory that caches layers from object storage. Losing it loses no data.
    pub data_dir: PathBuf,
    /// IP address and port of the gRPC service; port 0 picks a free port.
    pub listen: SocketAddr,
    /// IP address and port of the admin HTTP service.
    pub admin_listen: SocketAddr,
    /// Object storage URL: `file://`, `s3://`, `gs://` or `az://`.
    pub store: String,
    /// Ingested WAL buffered per timeline before it is written as a layer. Also the target size of compacted
    /// layers.
    #[serde(default = "default_flush_bytes")]
    pub flush_bytes: usize,
    /// Store a page image after this many changes to the page.
    #[serde(default = "default_image_deltas")]
    pub image_deltas: u32,
    /// Store a page image after this volume of changes to the page.
    #[serde(default = "default_image_bytes")]
    pub image_bytes: u64,
    /// Store images for a whole key range once reads have replayed this many changes per page; 0 disables
    /// this.
    #[serde(default = "default_image_replayed")]
    pub image_replayed: u64,
    /// Memory for layer index blocks, per timeline. All timelines share a sixteenth of the memory budget.
    #[serde(default = "default_index_cache_bytes")]
    pub index_cache_bytes: usize,
    /// Memory for layer data blocks, shared by all timelines. A small memory budget reduces it.
    #[serde(default = "default_block_cache_bytes")]
    pub block_cache_bytes: usize,
    /// Retention of superseded manifests and their layers, for `lakebed wal restore --rewind-layers`. It must
    /// exceed the time that WAL takes to reach object storage.
    #[serde(default = "default_rewind_s")]
    pub rewind_s: u64,
    /// Duration of a compute's lease on the history that it reads. Garbage collection also pauses this long
    /// after a start. Use the same value on all pageservers of a tenant.
    #[serde(default = "default_lease_s")]
    pub lease_s: u64,
    /// A timeline without new WAL or reads for this long becomes dormant: it closes its WAL feed and its files.
    /// Secondaries poll object storage at the same interval, and less often for idle shards.
    #[serde(default = "default_idle_s")]
    pub idle_s: u64,
    /// Limit on local layers, including those not yet uploaded; use at least 8 times `flush_bytes`. The least
    /// recently read are evicted. If
    /// unset or `"none"`, only `disk_reserve_bytes` applies.
    #[serde(default)]
    pub disk_budget_bytes: Option<u64>,
    /// Space to leave free on the file system of `data_dir`.
    #[serde(default = "default_disk_reserve_bytes")]
    pub disk_reserve_bytes: u64,
    /// Memory for reconstructed pages, shared by all timelines; 0 disables the cache. A small memory budget reduces it.
    #[serde(default = "default_page_cache_bytes")]
    pub page_cache_bytes: usize,
}

impl PageserverConfig {
    /// `idle_s`, limited to between a second and a day.
    pub(crate) fn idle(&self) -> Duration {
        Duration::from_secs(self.idle_s.clamp(1, 24 * 3600))
    }
}

/// Further keys of the same table.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct PageserverLimits {
    /// Memory for write buffers, caches and timeline metadata; at least 256 MiB. If unset, half of the memory of the host
    /// or control group, up to 4 GiB, or four fifths of the `LAKEBED_MEMORY_REQUEST` environment variable.
    pub memory_budget_bytes: Option<usize>,
    /// Longest time before ingested WAL is written as a layer. Commits are durable without that, and a shorter time
    /// costs more requests to object storage.
    pub flush_interval_s: u64,
    #[serde(skip)]
    pub(crate) host_bytes: usize,
    #[serde(skip)]
    pub(crate) requested_bytes: usize,
}

impl Default for PageserverLimits {
    fn default() -> PageserverLimits {
        PageserverLimits {
            memory_budget_bytes: None,
            flush_interval_s: FlushPolicy::new(0).interval.as_secs(),
            host_bytes: 0,
            requested_bytes: 0,
        }
    }
}

impl PageserverLimits {
    /// Derives the default budget from the memory of the host or control group, or from the memory that a scheduler has
    /// reserved for the process. Zero means unknown.
    #[must_use]
    pub fn on_host(self, host_bytes: u64, requested_bytes: u64) -> PageserverLimits {
        PageserverLimits {
            host_bytes: usize::try_from(host_bytes).unwrap_or(usize::MAX),
            requested_bytes: usize::try_from(requested_bytes).unwrap_or(usize::MAX),
            ..self
        }
    }

    /// Validates the keys.
    ///
    /// # Errors
    /// A value is out of range.
    pub fn check(&self, config: &PageserverConfig) -> anyhow::Result<()> {
        anyhow::ensure!(
            (1..=24 * 3600).contains(&self.flush_interval_s),
            "`flush_interval_s` must be between a second and a day"
        );
        self.memory_budget_bytes
            .map_or(Ok(()), |budget| Shares::check(config, budget))
    }
}

fn default_idle_s() -> u64 {
    30
}

fn default_disk_reserve_bytes() -> u64 {
    1 << 30
}

pub(crate) fn default_page_cache_bytes() -> usize {
    256 << 20
}

fn default_flush_bytes() -> usize {
    64 << 20
}

fn default_image_deltas() -> u32 {
    ImagePolicy::default().deltas
}

fn default_image_bytes() -> u64 {
    ImagePolicy::default().bytes
}

fn default_image_replayed() -> u64 {
    PlanPolicy::default().replayed
}

fn default_index_cache_bytes() -> usize {
    64 << 20
}

pub(crate) fn default_block_cache_bytes() -> usize {
    64 << 20
}

fn default_rewind_s() -> u64 {
    3600
}

fn default_lease_s() -> u64 {
    900
}
