//! Keeps safekeepers whose disks were rolled back, as by snapshots, from electing a writer that would replace archived commits.
//!
//! A disk that ends before the archive proves nothing: its safekeeper may only have been down. But every quorum of sound disks
//! knows the archive's last term and has its WAL, so it chooses a later term, which starts after that WAL.

use std::time::Duration;

use lakebed_quorum::message::Request;
use lakebed_types::{Lsn, Term};
use tokio::sync::OnceCell;
use tonic::Status;

use super::archive::Archive;

/// Commits must continue during an outage of the store. The uploader compares the WAL when it is back.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// The archive's end and last term, if it was ahead of the disk when the first proposer connected.
#[derive(Debug, Default)]
pub(crate) struct RollbackGuard(OnceCell<Option<(Lsn, Term)>>);

impl RollbackGuard {
    /// A timeline that this process has created comes from no snapshot.
    pub(crate) fn disarm(&self) {
        // A proposer may have been quicker.
        let _ = self.0.set(None);
    }

    /// Lists the archive after the local `commit` LSN, once.
    pub(crate) async fn arm(&self, archive: &Archive, commit: Lsn) {
        let find = || async {
            let listed = tokio::time::timeout(STORE_TIMEOUT, archive.around(commit, Lsn::MAX)).await;
            let Ok(Ok(objects)) = listed else {
                let timeline = archive.keys().name().1;
                tracing::warn!(%timeline, "object storage is unavailable; accepting WAL without checking that the data directory is current");
                return None;
            };
            let last = objects.iter().map(|object| (object.end, object.term)).max();
            last.filter(|(end, _)| *end > commit)
        };
        self.0.get_or_init(find).await;
    }

    /// Refuses an election that ignores archived WAL. `commit` gives the local commit LSN.
    pub(crate) fn check(&self, request: &Request, commit: impl FnOnce() -> Lsn) -> Result<(), Status> {
        match self.0.get().copied().flatten() {
            // Once it has caught up, the acceptor protects that WAL itself.
            Some((end, term)) if ignores(request, end, term) && commit() < end => {
                Err(Status::failed_precondition(format!(
                    "object storage has commits up to {end}, of term {term}, that this writer would replace. If the safekeepers' data directories are old copies, move them aside and run `lakebed recover`"
                )))
            }
            _ => Ok(()),
        }
    }
}

fn ignores(request: &Request, end: Lsn, archived: Term) -> bool {
    match request {
        Request::Vote { term, .. } => *term <= archived,
        // The archived term's own writer may bring a safekeeper up to date.
        Request::Elected { term, history, .. } => {
            *term < archived || *term > archived && history.last().1 < end
        }
        Request::Greeting { .. } | Request::Append { .. } => false,
    }
}
