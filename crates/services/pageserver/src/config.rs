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
    /// Limit on local layers, including those not yet uploaded; use at least 8 times `flush_bytes`. Unused data
    /// is evicted first, then that of scans and of the largest tenant. If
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
    /// Memory for write buffers, caches and timeline metadata; from 256 MiB to the memory of the host or control group.
    /// If unset, half of that memory, up to 4 GiB, or four fifths of the `LAKEBED_MEMORY_REQUEST` environment variable.
    pub memory_budget_bytes: Option<usize>,
    /// Longest time before ingested WAL is written as a layer, from a second to a day. Commits are durable without that, and a shorter time
    /// costs more requests to object storage.
    pub flush_interval_s: u64,
    /// Idle timelines that keep their metadata in memory. Those that were used least recently are closed, and read it from
    /// their layers again at the next request.
    pub open_idle_timelines: usize,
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
            open_idle_timelines: 500,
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
        let Some(budget) = self.memory_budget_bytes else {
            return Ok(());
        };
        anyhow::ensure!(
            self.host_bytes == 0 || budget <= self.host_bytes,
            "`memory_budget_bytes` is {} MiB, but the host or control group has only {} MiB; lower or remove it",
            budget >> 20,
            self.host_bytes >> 20
        );
        Shares::check(config, budget)
    }

    /// Describes the budgets that are accepted but cannot work as intended. `disk_bytes` is the size of `data_dir`'s file system.
    pub fn warnings(&self, config: &PageserverConfig, disk_bytes: Option<u64>) -> Vec<String> {
        let mut warnings = Vec::new();
        let budget = Shares::new(config, self).budget;
        let peak = budget.saturating_add(budget / 4);
        for (source, bytes) in [
            ("the host or control group", self.host_bytes),
            ("LAKEBED_MEMORY_REQUEST", self.requested_bytes),
        ] {
            if (1..peak).contains(&bytes) {
                warnings.push(format!(
                    "the memory budget is {} MiB, so the process may use {} MiB, but {source} provides {} MiB; provide more memory",
                    budget >> 20,
                    peak >> 20,
                    bytes >> 20
                ));
            }
        }
        let least = (config.flush_bytes as u64).saturating_mul(8);
        if let Some(budget) = config.disk_budget_bytes.filter(|budget| *budget < least) {
            warnings.push(format!("`disk_budget_bytes` is {budget} and may be exceeded; raise it to {least}, which is 8 times `flush_bytes`"));
        }
        for (key, bytes) in [
            ("disk_budget_bytes", config.disk_budget_bytes.unwrap_or(0)),
            ("disk_reserve_bytes", config.disk_reserve_bytes),
        ] {
            if let Some(disk) = disk_bytes.filter(|disk| *disk < bytes) {
                warnings.push(format!(
                    "`{key}` is {} MiB, but the file system of `data_dir` has only {} MiB; lower it",
                    bytes >> 20,
                    disk >> 20
                ));
            }
        }
        warnings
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impossible_budgets_are_refused_or_reported() {
        const GIB: u64 = 1 << 30;
        let any = "127.0.0.1:0";
        let keys = serde_json::json!({ "node_id": 1, "data_dir": "", "listen": any, "admin_listen": any, "store": "" });
        let mut config: PageserverConfig = serde_json::from_value(keys).unwrap();
        for (host, requested, disk_budget, disk, expected) in [
            (0, 0, GIB, GIB, None),
            (GIB, GIB, GIB / 2, GIB, None),
            (GIB, 1, GIB, GIB, Some("LAKEBED_MEMORY_REQUEST provides 0")),
            (GIB / 4, 0, GIB, GIB, Some("control group provides 256")),
            (GIB, 9 * GIB, GIB, GIB, Some("control group provides 1024")),
            (GIB, 0, 0, GIB, Some("raise it to 536870912")),
            (GIB, 0, u64::MAX, GIB, Some("has only 1024 MiB")),
            (GIB, 0, GIB / 2, GIB / 2, Some("`disk_reserve_bytes`")),
        ] {
            config.disk_budget_bytes = Some(disk_budget);
            let warnings = PageserverLimits::default()
                .on_host(host, requested)
                .warnings(&config, Some(disk));
            assert_eq!(warnings.len(), expected.iter().len(), "{warnings:?}");
            assert!(
                expected.is_none_or(|text| warnings[0].contains(text)),
                "{warnings:?}"
            );
        }
        let mut limits = PageserverLimits::default().on_host(GIB, 0);
        for (budget, is_valid) in [(1, false), (1 << 30, true), (usize::MAX, false)] {
            limits.memory_budget_bytes = Some(budget);
            assert_eq!(limits.check(&config).is_ok(), is_valid, "{budget}");
        }
    }
}
