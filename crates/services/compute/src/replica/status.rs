//! A replica's status page and metrics.

use std::fmt;
use std::time::Instant;

use lakebed_types::Lsn;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::gauge::ConstGauge;
use serde_json::json;
use tokio::sync::watch;

use super::progress::Progress;
use crate::lifecycle::running::Running;
use crate::metrics::{encode, encode_storage};

/// What a running replica can be asked for. It is also the collector of its metrics.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    pub(super) running: Running,
    pub(super) follows: bool,
    pub(super) start_notice: Option<String>,
    pub(super) start: Lsn,
    pub(super) progress: watch::Receiver<Progress>,
}

impl ReplicaStatus {
    /// Which parts of the configuration are not applied.
    pub fn notices(&self) -> Vec<String> {
        self.start_notice
            .iter()
            .cloned()
            .chain(self.running.notices())
            .collect()
    }

    /// The replay LSN, and for a following replica its lag in bytes and seconds.
    fn replay(&self) -> (Lsn, Option<(u64, f64)>) {
        let progress = self.progress.borrow();
        let lag = (progress.lag_bytes(), progress.lag(Instant::now()).as_secs_f64());
        (progress.replayed(), self.follows.then_some(lag))
    }

    /// For the agent's detection of hangs.
    pub fn progress(&self) -> impl Fn() -> lakebed_pghost::supervision::Progress + Clone + use<> {
        crate::lifecycle::progress::source(self.running.clone(), None)
    }

    /// Its limits on database size and local disk.
    pub fn limits(&self) -> crate::limits::Limits {
        self.running.storage.limits.clone()
    }

    /// The body of `/v1/status`.
    pub fn json(&self) -> serde_json::Value {
        let (replayed, lag) = self.replay();
        self.running.status_json(json!({
            "start_lsn": self.start.to_string(),
            "replica": {
                "mode": if self.follows { "following" } else { "fixed" },
                "replay_lsn": replayed.to_string(),
                "lag_bytes": lag.map(|(bytes, _)| bytes),
                "lag_seconds": lag.map(|(_, seconds)| seconds),
            },
            "notices": self.notices(),
        }))
    }
}

impl Collector for ReplicaStatus {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        encode_storage(&mut encoder, &self.running.storage)?;
        let (replayed, lag) = self.replay();
        let gauges = [
            (
                "replica_replay_lsn",
                "LSN up to which the replica has replayed WAL",
                Some(replayed.0 as f64),
            ),
            (
                "replica_lag_bytes",
                "Committed WAL that the replica has not replayed",
                lag.map(|(bytes, _)| bytes as f64),
            ),
            (
                "replica_lag_seconds",
                "Time for which the replica has not been known to be current",
                lag.map(|(_, seconds)| seconds),
            ),
        ];
        for (name, help, value) in gauges {
            let Some(value) = value else { continue };
            encode(&mut encoder, name, help, &ConstGauge::new(value))?;
        }
        self.running.prewarm.encode(encoder)
    }
}
