//! Keeps safekeepers whose disks were rolled back, as by snapshots, from electing a writer that would replace archived commits.
//!
//! A disk that ends before the archive proves nothing: its safekeeper may only have been down. But every quorum of sound disks
//! knows the archive's last term and has its WAL, so it chooses a later term, which starts after that WAL.
//!
//! A restart cannot be told from a rollback, so a timeline that was found on disk takes part in no election until it has been compared
//! with the archive. All are compared right after the start, so that a later outage of the store prevents no election.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use lakebed_quorum::message::Request;
use lakebed_types::{Lsn, Term};
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::BackupError;
use super::archive::{Archive, parse};
use super::objects::WalObject;
use crate::server::Safekeeper;
use crate::storage::control_file;
use crate::timeline::Timeline;
use crate::view::View;

/// Shorter than the 5 seconds after which a proposer abandons an election, so that it learns the reason.
const ELECTION_WAIT: Duration = Duration::from_secs(4);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(120);
const SEARCHES_AT_A_TIME: usize = 8;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const UNCHECKED: &str = "this safekeeper has restarted, and elects no writer until object storage confirms that its disk is current";

/// What the archive is known to hold. Each field is a lower bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Archived {
    end: Lsn,
    /// The term in the last object's name. It was won, but if it starts at `end` and wrote nothing, later histories omit it.
    term: Term,
    /// A term that wrote committed WAL.
    writer: Term,
}

impl Archived {
    fn is_ignored_by(&self, request: &Request) -> bool {
        match request {
            Request::Vote { term, .. } => *term <= self.term,
            Request::Elected { term, history, .. } if *term > self.term => {
                // A fold keeps the last folded term, so it never lowers this one.
                let preceding = history.entries().iter().nth_back(1);
                history.last().1 < self.end || preceding.is_some_and(|(term, _)| *term < self.writer)
            }
            // The archived term's own writer may bring a safekeeper up to date.
            Request::Elected { term, .. } => *term < self.term,
            Request::Greeting { .. } | Request::Append { .. } => false,
        }
    }
}

/// Checks elections against the archive as it was when this process first listed it.
#[derive(Debug, Default)]
pub(crate) struct RollbackGuard(SetOnce<Archived>);

impl RollbackGuard {
    /// A timeline that this process has created comes from no snapshot.
    pub(crate) fn disarm(&self) {
        // A search may have been quicker.
        let _ = self.0.set(Archived::default());
    }

    /// Refuses an election that ignores archived WAL, or that cannot be checked.
    pub(crate) async fn check(&self, request: &Request, view: impl Fn() -> View) -> Result<(), Status> {
        let (Request::Vote { term, .. } | Request::Elected { term, .. }) = request else {
            return Ok(());
        };
        // The lease of a writer that reconnects is running out, and it brings its own history.
        let is_established = view()
            .state
            .is_some_and(|state| state.term_history.last().0 == *term);
        let archived @ Archived { end, term, .. } = match is_established {
            true => self.0.get().copied().unwrap_or_default(),
            false => *timeout(ELECTION_WAIT, self.0.wait())
                .await
                .map_err(|_| Status::unavailable(UNCHECKED))?,
        };
        // Once it has caught up, the acceptor protects that WAL itself.
        if view().commit < end && archived.is_ignored_by(request) {
            return Err(Status::failed_precondition(format!(
                "object storage has commits up to {end}, of term {term}, that this writer would replace. If the safekeepers' data directories are old copies, move them aside and run `lakebed recover`"
            )));
        }
        Ok(())
    }
}

/// Searches the archive of every timeline that was loaded from disk, until the safekeeper stops.
pub(crate) async fn run(safekeeper: Arc<Safekeeper>) {
    let passes = async {
        loop {
            let unchecked = safekeeper.timelines(|timeline| !timeline.rollback.0.initialized());
            let searches =
                stream::iter(unchecked).map(|timeline| learn(safekeeper.clone(), timeline, SEARCH_TIMEOUT));
            let failure = searches
                .buffer_unordered(SEARCHES_AT_A_TIME)
                .fold(None, |first, next| std::future::ready(first.or(next.err())));
            match failure.await {
                Some(error) => {
                    tracing::warn!(%error, "cannot list the WAL archive to check that the data directory is current; elections wait for that");
                    sleep(RETRY_INTERVAL).await;
                }
                None => safekeeper.reloaded.notified().await,
            }
        }
    };
    safekeeper.ending().run_until_cancelled(passes).await;
}

/// Searches for a timeline whose writer has connected, without waiting for its turn.
pub(crate) fn hasten(safekeeper: &Arc<Safekeeper>, timeline: &Arc<Timeline>) {
    if !timeline.rollback.0.initialized() {
        tokio::spawn(learn(safekeeper.clone(), timeline.clone(), ELECTION_WAIT));
    }
}

/// Gives a working timeline's guard the end of its archive, unless it has that.
async fn learn(safekeeper: Arc<Safekeeper>, timeline: Arc<Timeline>, limit: Duration) -> anyhow::Result<()> {
    if timeline.working.is_some() && !timeline.rollback.0.initialized() {
        let commit = timeline.view().borrow().commit;
        let archived = match safekeeper.archive(&timeline) {
            Some(archive) => timeout(limit, search(&archive, commit)).await??,
            None => Archived::default(),
        };
        let _ = timeline.rollback.0.set(archived);
    }
    Ok(())
}

async fn search(archive: &Archive, commit: Lsn) -> Result<Archived, BackupError> {
    let (mut listing, mut found) = (archive.listing_from(commit), Archived::default());
    while let Some(page) = listing.next_page().await? {
        let objects: Vec<_> = parse(&page).map(|(object, _)| object).collect();
        include(archive, commit, &objects, &mut found).await?;
    }
    if found.end <= commit {
        include(
            archive,
            commit,
            &archive.around(commit, commit).await?,
            &mut found,
        )
        .await?;
    }
    Ok(found)
}

async fn include(
    archive: &Archive,
    commit: Lsn,
    objects: &[WalObject],
    found: &mut Archived,
) -> Result<(), BackupError> {
    let known = *found;
    let later = objects
        .iter()
        .filter(|object| object.end > commit && (object.end, object.term) > (known.end, known.term));
    let Some(last) = later.max_by_key(|object| (object.end, object.term)) else {
        return Ok(());
    };
    (found.end, found.term) = (last.end, last.term);
    if last.term > known.writer {
        let state = match archive.fetch(last).await {
            Ok(object) => control_file::decode(&object.index.state),
            // No retry repairs the object. Taking the term in its name for the writer refuses the most.
            Err(BackupError::Frame { .. } | BackupError::Crypto { .. }) => None,
            // Also if a running peer has replaced it: the next search finds its successor.
            Err(error) => return Err(error),
        };
        found.writer = state.map_or(last.term, |state| state.term_history.below(last.end).last().0);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
