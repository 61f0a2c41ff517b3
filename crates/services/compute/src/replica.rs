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
//! `docs/architecture/replicas.md` explains why this is correct.

mod boot;
mod configuration;
mod filter;
mod in_progress;
mod members;
mod position;
pub(crate) mod progress;
mod source;
mod status;
mod walsender;

use lakebed_page_client::key_watch::KeyWatch;
use lakebed_shim_abi::region::Life;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::lifecycle::directory::Directory;
use crate::lifecycle::postgres::Postgres;
use crate::shared_memory::SharedMemory;
use crate::sidecar::{Ended, FENCED_PATIENCE, STOP_PATIENCE};
pub use position::{Position, Target};
pub use status::ReplicaStatus;

/// A replica whose Postgres accepts connections.
#[derive(Debug)]
pub struct Replica {
    postgres: Postgres,
    memory: SharedMemory,
    /// Returns when the replica cannot follow any further. A fixed replica has none.
    walsender: Option<oneshot::Receiver<anyhow::Error>>,
    /// Returns when the branch's name refers to another timeline.
    follower: JoinHandle<()>,
    /// Returns after `stop`, when the feedback is withdrawn.
    reporter: JoinHandle<()>,
    key: KeyWatch,
    status: ReplicaStatus,
    stop: DropGuard,
    _directory: Directory,
}

impl Replica {
    /// For status pages and metrics.
    pub fn status(&self) -> ReplicaStatus {
        self.status.clone()
    }

    /// Serves until something ends it, and returns when Postgres has exited.
    pub async fn run(self, shutdown: CancellationToken) -> Ended {
        let history = &self.status.history;
        let walsender = async {
            match self.walsender {
                Some(ended) => ended.await,
                None => std::future::pending().await,
            }
        };
        let ended = tokio::select! {
            status = self.postgres.exited() => Ended::Postgres(status),
            result = walsender => Ended::Wal(match result {
                Ok(error) => format!("{error:#}"),
                Err(_) => "the WAL sender stopped unexpectedly".to_owned(),
            }),
            reason = history.lost() => Ended::History(reason),
            revoked = self.key.revoked() => Ended::Revoked(revoked),
            _ = self.follower => Ended::Renamed,
            () = shutdown.cancelled() => Ended::Stopped,
        };
        if ended == Ended::Stopped {
            tracing::info!("stopping Postgres");
            self.postgres.stop(STOP_PATIENCE).await;
        } else {
            tracing::error!(reason = %ended, "the replica cannot continue");
        }
        self.postgres.stop_now(FENCED_PATIENCE).await;
        self.memory.region().set_life(Life::Stopped);
        drop(self.stop);
        let _ = tokio::join!(history.release(), self.reporter);
        ended
    }
}
