//! Keeps safekeepers whose disks were rolled back, as by snapshots, from electing a writer that would replace archived commits.
//!
//! A disk that ends before the archive proves nothing: its safekeeper may only have been down. But every quorum of sound disks
//! knows the archive's last term and has its WAL, so it chooses a later term, which starts after that WAL.

use std::sync::OnceLock;
use std::time::Duration;

use lakebed_quorum::message::Request;
use lakebed_types::{Lsn, Term};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::BackupError;
use super::archive::{Archive, parse};
use super::objects::WalObject;
use crate::storage::control_file;
use crate::view::View;

/// Elections wait only for this first part of the search. They must succeed during an outage of the store, and a proposer abandons
/// one after 5 seconds. The uploader compares the WAL when the store is back.
const ELECTION_WAIT: Duration = Duration::from_secs(2);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(120);

/// What the archive is known to hold. Each field is a lower bound, so an unfinished search refuses no sound election.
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

#[derive(Debug)]
struct Search {
    /// Closed when the search ends.
    found: watch::Receiver<Archived>,
    wait_until: Instant,
}

/// Checks elections against the archive as it was when the first proposer connected.
#[derive(Debug, Default)]
pub(crate) struct RollbackGuard(OnceLock<Option<Search>>);

impl RollbackGuard {
    /// A timeline that this process has created comes from no snapshot.
    pub(crate) fn disarm(&self) {
        // A proposer may have been quicker.
        let _ = self.0.set(None);
    }

    /// Starts to search the archive after the local `commit` LSN, once.
    pub(crate) fn arm(&self, archive: Archive, commit: Lsn, shutdown: CancellationToken) {
        self.0.get_or_init(|| {
            let (sender, found) = watch::channel(Archived::default());
            tokio::spawn(async move {
                let searched = timeout(SEARCH_TIMEOUT, search(&archive, commit, &sender));
                if let Some(Err(_) | Ok(Err(_))) = shutdown.run_until_cancelled(searched).await {
                    let timeline = archive.keys().name().1;
                    tracing::warn!(%timeline, "cannot list the end of the WAL archive to check that the data directory is current");
                }
            });
            Some(Search { found, wait_until: Instant::now() + ELECTION_WAIT })
        });
    }

    /// Refuses an election that ignores archived WAL.
    pub(crate) async fn check(&self, request: &Request, view: impl Fn() -> View) -> Result<(), Status> {
        let (Request::Vote { term, .. } | Request::Elected { term, .. }, Some(Some(search))) =
            (request, self.0.get())
        else {
            return Ok(());
        };
        let mut found = search.found.clone();
        // The lease of a writer that reconnects is running out.
        let is_established = view()
            .state
            .is_some_and(|state| state.term_history.last().0 == *term);
        if !is_established {
            let ended = async { while found.changed().await.is_ok() {} };
            if timeout_at(search.wait_until, ended).await.is_err() {
                tracing::warn!(
                    "object storage is slow; checking an election against an incomplete listing of the WAL archive"
                );
            }
        }
        let archived @ Archived { end, term, .. } = *found.borrow();
        // Once it has caught up, the acceptor protects that WAL itself.
        if view().commit < end && archived.is_ignored_by(request) {
            return Err(Status::failed_precondition(format!(
                "object storage has commits up to {end}, of term {term}, that this writer would replace. If the safekeepers' data directories are old copies, move them aside and run `lakebed recover`"
            )));
        }
        Ok(())
    }
}

/// Publishes each page's result, because an old disk may be more pages behind than an election can wait for.
async fn search(archive: &Archive, commit: Lsn, found: &watch::Sender<Archived>) -> Result<(), BackupError> {
    let mut listing = archive.listing_from(commit);
    while let Some(page) = listing.next_page().await? {
        let objects: Vec<_> = parse(&page).map(|(object, _)| object).collect();
        publish(archive, commit, &objects, found).await;
    }
    if found.borrow().end <= commit {
        publish(archive, commit, &archive.around(commit, commit).await?, found).await;
    }
    Ok(())
}

async fn publish(archive: &Archive, commit: Lsn, objects: &[WalObject], found: &watch::Sender<Archived>) {
    let known = *found.borrow();
    let later = objects
        .iter()
        .filter(|object| object.end > commit && (object.end, object.term) > (known.end, known.term));
    let Some(last) = later.max_by_key(|object| (object.end, object.term)) else {
        return;
    };
    found.send_modify(|found| (found.end, found.term) = (last.end, last.term));
    // A running peer may have replaced the object. Its name still counts.
    if last.term > known.writer
        && let Ok(object) = archive.fetch(last).await
        && let Some(state) = control_file::decode(&object.index.state)
    {
        found.send_modify(|found| found.writer = state.term_history.below(last.end).last().0);
    }
}

#[cfg(test)]
mod tests;
