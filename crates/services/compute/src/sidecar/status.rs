//! A primary's status page and metrics.

use std::sync::atomic::Ordering;

use prometheus_client::registry::Registry;
use serde_json::json;

use crate::configuration::full_page_writes::Switch;
use crate::lifecycle::running::Running;
use crate::metrics::Metrics;

/// A handle to the state of a running primary.
#[derive(Clone, Debug)]
pub struct Inspect {
    pub(super) running: Running,
    pub(super) metrics: Metrics,
    pub(super) page_images: Switch,
    /// False if the user has set `commit_delay`.
    pub(super) tunes_commit_delay: bool,
    /// What this start did to the stored configuration.
    pub(super) start_notices: Vec<String>,
}

impl Inspect {
    /// Why it cannot do its work; none while it can.
    pub fn trouble(&self) -> Option<String> {
        let standing = self.metrics.commit.standing.borrow();
        standing.lost.as_ref().map(|lost| format!("{lost:?}"))
    }

    /// What is held off, and which parts of the configuration are not applied or not stored.
    pub fn notices(&self) -> Vec<String> {
        [self.start_notices.clone(), self.running.notices()].concat()
    }

    /// Whether Postgres has exited normally, and not because the shim stopped it.
    pub fn has_shut_down(&self) -> bool {
        self.running.postgres.has_succeeded()
            && self.running.storage.region.control().stop_reason.get().is_none()
    }

    /// For switching full page writes.
    pub fn page_images(&self) -> &Switch {
        &self.page_images
    }

    /// Adds its counters to a registry.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.metrics.register(registry);
        self.running.prewarm.register(registry);
    }

    /// For the agent's detection of hangs.
    pub fn progress(&self) -> impl Fn() -> lakebed_pghost::supervision::Progress + Clone + use<> {
        crate::lifecycle::progress::source(self.running.clone(), Some(self.metrics.commit.acks.clone()))
    }

    /// Stores the list of pages that it has used, for its standby.
    pub async fn save_prewarm_list(&self) {
        self.running.prewarm.save().await;
    }

    /// Its limits on database size and local disk.
    pub fn limits(&self) -> crate::limits::Limits {
        self.running.storage.limits.clone()
    }

    /// The body of `/v1/status`.
    pub fn status_json(&self) -> serde_json::Value {
        let standing = self.metrics.commit.standing.borrow().clone();
        let peers: Vec<_> = standing
            .peers
            .iter()
            .map(|(node, peer)| {
                json!({
                    "node_id": node,
                    "address": peer.address,
                    "learner": peer.learner,
                    "spare": peer.spare,
                    "phase": peer.phase.map(|phase| format!("{phase:?}")),
                    "flush_lsn": peer.flush.map(|lsn| lsn.to_string()),
                    "commit_lsn": peer.commit.map(|lsn| lsn.to_string()),
                    "trouble": peer.trouble,
                })
            })
            .collect();
        self.running.status_json(json!({
            "term": standing.won.map(|won| won.term.0),
            "start_lsn": standing.won.map(|won| won.start.to_string()),
            "commit_lsn": standing.commit.to_string(),
            "last_crash_lsn": self.running.storage.files.last_crash().to_string(),
            "lost": standing.lost.map(|lost| format!("{lost:?}")),
            "isolation": self.running.settings.isolation_json(),
            "notices": self.notices(),
            "platform_notices": self.running.platform_notices,
            "safekeepers": peers,
            "full_page_writes": self.page_images.status_json(),
            "commit_delay_us": self.tunes_commit_delay.then(|| self.metrics.commit_delay_us.load(Ordering::Relaxed)),
            "pageservers": {
                "behind_bytes": self.metrics.commit.pace.behind(),
                "allowed_behind_bytes": self.running.config.pageserver_lag_bytes,
                "wal_bytes_per_s_allowed": self.metrics.commit.pace.limit(),
            },
            "safekeepers_generation": standing.generation.0,
            "safekeepers_settled": standing.settled.0,
        }))
    }
}
