//! A read replica: stock Postgres in recovery, with the tier as its disk.
//!
//! ```text
//!  safekeepers ──► source ──► filter ──► walsender ──► walreceiver ──► replay     (following only)
//!  pageservers ──► files ──► shim                       pages as of the boot LSN, or of the last eviction
//! ```
//!
//! [`boot`] chooses the LSN, fetches the base backup, and writes a private [prologue](lakebed_wal::prologue) that ends at
//! that LSN. A replica takes no term and stores nothing in the tier; its only traces are a history lease and
//! its standby feedback.
//! `docs/internals/replicas.md` explains why this is correct.

mod boot;
mod configuration;
pub(crate) mod filter;
mod in_progress;
pub(crate) mod members;
mod position;
pub(crate) mod progress;
pub(crate) mod source;
mod status;
mod walsender;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::configuration::rollback::Started;
use crate::lifecycle::instance::{Instance, KILL_TIMEOUT, STOP_TIMEOUT};
use crate::lifecycle::running::Ended;
pub use position::{Position, Target};
pub use status::ReplicaStatus;

/// A replica whose Postgres accepts connections.
#[derive(Debug)]
pub struct Replica {
    /// Returns when the replica cannot follow any further. A fixed replica has none.
    walsender: Option<oneshot::Receiver<anyhow::Error>>,
    /// Returns when the branch's name refers to another timeline.
    follower: JoinHandle<()>,
    /// Returns after the shutdown, when the feedback is withdrawn.
    reporter: JoinHandle<()>,
    status: ReplicaStatus,
    started: Started,
    instance: Instance,
}

impl Replica {
    /// For status pages and metrics.
    pub fn status(&self) -> ReplicaStatus {
        self.status.clone()
    }

    /// Serves until something ends it, and returns when Postgres has exited.
    pub async fn run(self, shutdown: CancellationToken) -> Ended {
        let running = &self.status.running;
        let walsender = async {
            match self.walsender {
                Some(ended) => ended.await,
                None => std::future::pending().await,
            }
        };
        let ended = tokio::select! {
            ended = self.instance.failed(running) => ended,
            result = walsender => Ended::Wal(match result {
                Ok(error) => format!("{error:#}"),
                Err(_) => "the WAL sender stopped unexpectedly".to_owned(),
            }),
            _ = self.follower => Ended::Renamed,
            () = shutdown.cancelled() => Ended::Stopped,
        };
        if ended == Ended::Stopped {
            tracing::info!("stopping Postgres");
            running.postgres.stop(STOP_TIMEOUT).await;
            self.started.report(None);
        } else {
            tracing::error!(reason = %ended, "the replica cannot continue");
        }
        running.postgres.stop_now(KILL_TIMEOUT).await;
        running.extension_files.finish(None).await;
        self.instance.shut_down();
        let _ = tokio::join!(running.storage.history.release(), self.reporter);
        ended
    }
}
