//! Streams committed WAL from one safekeeper at a time.
//!
//! A safekeeper may be frozen, cut off from the primary, or the spare that gets WAL late, and its stream shows none of
//! that. So all are polled for their commit LSN, and the stream moves to one that is ahead of the current source.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lakebed_proto::v1;
use lakebed_types::Lsn;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::members::{Commits, Members, RETRY};
use super::progress::Progress;

/// Interval between two polls of the commit LSN.
const POLL: Duration = Duration::from_millis(250);
/// The same on an idle branch. It must stay well below the time after which a replica's lag counts as unknown.
const IDLE_POLL: Duration = Duration::from_secs(1);
/// A branch is idle when its commit LSN has not changed for this long.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// How long the source may take to send a commit that another safekeeper has reported. A spare lags by up to 16 ms.
const OVERTAKEN: Duration = Duration::from_millis(4);
/// The same for a new stream, which must first be opened. It doubles, up to [`MAX_PATIENCE`], while no stream delivers.
const OVERTAKEN_AT_FIRST: Duration = Duration::from_millis(250);
const MAX_PATIENCE: Duration = Duration::from_secs(30);
/// The same for a source that is sending a backlog, perhaps from object storage.
const OVERTAKEN_IN_BACKLOG: Duration = Duration::from_secs(5);

/// Whole records, and the LSN of their first byte.
pub(crate) type Records = (Lsn, Vec<u8>);

/// Consumes the bytes of a [`Source`].
pub(crate) trait Reader {
    type Output;

    /// The LSN of the next byte to feed.
    fn fed_to(&self) -> Lsn;

    /// The last bytes that were fed. A new stream must repeat them, to show that it has the same history.
    fn tail(&self) -> &[u8] {
        &[]
    }

    fn feed(&mut self, bytes: &[u8]) -> anyhow::Result<Option<Self::Output>>;
}

/// See the module header.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) members: Members,
    pub(crate) progress: watch::Sender<Progress>,
    /// The latest poll.
    pub(crate) commits: watch::Sender<Commits>,
}

/// Why a stream was left.
enum Left {
    /// This safekeeper is ahead.
    Overtaken(String),
    Failed(Status),
}

/// Calls `poll` for ever. It returns the commit LSN, or `None` without a quorum.
async fn keep_polling<F: Future<Output = Option<Lsn>>>(poll: impl Fn() -> F) -> Infallible {
    let (mut known, mut changed) = (None, Instant::now());
    loop {
        let is_idle = known.is_some() && changed.elapsed() >= IDLE_AFTER;
        tokio::time::sleep(if is_idle { IDLE_POLL } else { POLL }).await;
        let commit = poll().await;
        if commit != known {
            (known, changed) = (commit, Instant::now());
        }
    }
}

impl Source {
    /// Polls the commit LSN for ever.
    pub(crate) async fn poll(&self) -> Infallible {
        keep_polling(|| async {
            let commits = self.members.commits().await;
            self.progress.send_modify(|progress| {
                let now = Instant::now().into_std();
                progress.note_commit(commits.highest(), now);
                if commits.is_quorum {
                    progress.note_quorum(now);
                }
            });
            let commit = commits.is_quorum.then(|| commits.highest());
            self.commits.send_replace(commits);
            commit
        })
        .await
    }

    /// Sends records until the replica cannot follow any further.
    pub(crate) async fn stream<R: Reader>(
        &self,
        mut reader: R,
        out: mpsc::Sender<R::Output>,
    ) -> anyhow::Result<Infallible> {
        let mut next = self
            .commits
            .borrow()
            .reported
            .first()
            .map(|(_, address)| address.clone());
        // Safekeepers that have failed since the last progress, and those of them that will never have this WAL.
        let (mut failed, mut lacking) = (BTreeSet::new(), BTreeSet::new());
        let mut patience = OVERTAKEN_AT_FIRST;
        loop {
            let addresses = self.members.addresses();
            let untried = addresses.iter().find(|address| !failed.contains(*address));
            let random = &addresses[rand::random_range(0..addresses.len())];
            let address = next.take().unwrap_or_else(|| untried.unwrap_or(random).clone());
            let before = reader.fed_to();
            let left = self.follow(&address, patience, &mut reader, &out).await?;
            if reader.fed_to() > before {
                failed.clear();
                lacking.clear();
            }
            let status = match left {
                Left::Overtaken(by) => {
                    // A first chunk from object storage may be slow everywhere.
                    patience = if reader.fed_to() > before {
                        OVERTAKEN_AT_FIRST
                    } else {
                        MAX_PATIENCE.min(patience * 2)
                    };
                    next = Some(by);
                    continue;
                }
                Left::Failed(status) => status,
            };
            let (at, error) = (reader.fed_to(), status.message());
            if matches!(status.code(), Code::OutOfRange | Code::Unimplemented) {
                lacking.insert(address.clone());
            }
            if addresses.iter().all(|address| lacking.contains(address)) {
                match status.code() {
                    Code::Unimplemented => {
                        bail!("the safekeepers run an older version of Lakebed; upgrade them first")
                    }
                    _ => bail!("no safekeeper can serve the WAL at {at} any more: {error}"),
                }
            }
            if failed.insert(address.clone()) {
                tracing::warn!(safekeeper = address, error, %at, "the WAL stream failed; trying another safekeeper");
            } else {
                tokio::time::sleep(RETRY).await;
            }
        }
    }

    async fn follow<R: Reader>(
        &self,
        address: &str,
        mut grace: Duration,
        reader: &mut R,
        out: &mpsc::Sender<R::Output>,
    ) -> anyhow::Result<Left> {
        let mut known = reader.tail().to_vec();
        let request = v1::FollowWalRequest {
            timeline: Some(self.members.timeline()),
            begin_lsn: reader.fed_to().0 - known.len() as u64,
        };
        let mut client = self.members.client(address)?;
        let mut stream = tokio::select! {
            biased;
            opened = client.follow_wal(request) => match opened {
                Ok(opened) => opened.into_inner(),
                Err(status) => return Ok(Left::Failed(status)),
            },
            by = self.overtaken(address, reader.fed_to(), grace) => return Ok(Left::Overtaken(by)),
        };
        loop {
            let message = tokio::select! {
                biased;
                message = stream.message() => message,
                by = self.overtaken(address, reader.fed_to(), grace) => return Ok(Left::Overtaken(by)),
            };
            let chunk = match message {
                Ok(Some(chunk)) => chunk,
                Ok(None) => return Ok(Left::Failed(Status::unavailable("it closed the stream"))),
                Err(status) => return Ok(Left::Failed(status)),
            };
            let end = chunk.begin_lsn.saturating_add(chunk.wal.len() as u64);
            ensure!(
                chunk.begin_lsn == reader.fed_to().0 - known.len() as u64 && end <= chunk.commit_lsn,
                "safekeeper {address} sent WAL at {} that is out of order or not committed",
                Lsn(chunk.begin_lsn)
            );
            let announced = Lsn(chunk.commit_lsn);
            grace = if end < chunk.commit_lsn {
                OVERTAKEN_IN_BACKLOG
            } else {
                OVERTAKEN
            };
            self.progress
                .send_modify(|progress| progress.note_commit(announced, Instant::now().into_std()));
            let (repeated, new) = chunk.wal.split_at(known.len().min(chunk.wal.len()));
            ensure!(
                known.drain(..repeated.len()).as_slice() == repeated,
                "safekeeper {address} has other WAL before {} than was received earlier",
                reader.fed_to()
            );
            if let Some(records) = reader.feed(new)? {
                out.send(records).await.ok().context("the WAL sender stopped")?;
            }
        }
    }

    /// Returns another safekeeper's address `grace` after it has reported a commit LSN beyond `received`.
    async fn overtaken(&self, source: &str, received: Lsn, grace: Duration) -> String {
        let mut commits = self.commits.subscribe();
        loop {
            let ahead = |(commit, address): &&(Lsn, String)| *commit > received && address != source;
            let ahead = commits.borrow_and_update().reported.iter().find(ahead).cloned();
            if let Some((_, address)) = ahead {
                tokio::time::sleep(grace).await;
                return address;
            }
            // Cannot fail while `self` has the sender.
            let _ = commits.changed().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_idle_branch_with_a_quorum_is_polled_slowly() {
        // The polls in the last 10 of 20 seconds, given the commit LSN at each second.
        let polls = async |commit_at: fn(u64) -> Option<Lsn>| {
            let (began, count) = (Instant::now(), Cell::new(0));
            let polling = keep_polling(|| async {
                let second = began.elapsed().as_secs();
                count.set(count.get() + u32::from((10..20).contains(&second)));
                commit_at(second)
            });
            let Err(_) = tokio::time::timeout(Duration::from_secs(20), polling).await;
            count.get()
        };
        assert_eq!(polls(|_| Some(Lsn(1))).await, 10);
        assert_eq!(polls(|second| Some(Lsn(second.max(8)))).await, 40);
        assert_eq!(polls(|second| (second < 8).then_some(Lsn(1))).await, 40);
    }
}
