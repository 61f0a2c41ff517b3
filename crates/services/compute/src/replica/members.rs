//! Read-only requests to a branch's safekeepers.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use lakebed_control_client::branch::Branch;
use lakebed_control_client::hedge;
use lakebed_control_client::unanswered::Unanswered;
use lakebed_proposer::quorum::Safekeepers;
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{connect_lazy, convert, v1};
use lakebed_types::Lsn;
use tokio::sync::watch;
use tonic::transport::Channel;

/// Limit on one status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Limit on one request that reads WAL.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between two rounds of requests that no safekeeper answered.
pub(super) const RETRY: Duration = Duration::from_millis(100);

pub(super) type Client = SafekeeperClient<Channel>;

/// The safekeepers of a branch, as the controllers last named them; cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Members {
    pub(crate) branch: Arc<Branch>,
    safekeepers: watch::Receiver<Safekeepers>,
    channels: Arc<Mutex<HashMap<String, Channel>>>,
}

/// What some safekeepers know to be committed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Commits {
    /// Commit LSN and address, highest first.
    pub(super) reported: Vec<(Lsn, String)>,
    /// Whether they are a quorum. Otherwise the branch may be further.
    pub(crate) is_quorum: bool,
}

impl Commits {
    pub(crate) fn highest(&self) -> Lsn {
        self.reported.first().map_or(Lsn::INVALID, |(commit, _)| *commit)
    }
}

impl Members {
    pub(crate) fn new(branch: &Branch, safekeepers: watch::Receiver<Safekeepers>) -> Members {
        Members {
            branch: Arc::new(branch.clone()),
            safekeepers,
            channels: Arc::default(),
        }
    }

    pub(super) fn timeline(&self) -> v1::TimelineRef {
        convert::timeline_ref(self.branch.tenant, self.branch.timeline)
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.safekeepers.borrow().addresses.values().cloned().collect()
    }

    pub(super) fn client(&self, address: &str) -> anyhow::Result<Client> {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if !channels.contains_key(address) {
            let current = self.addresses();
            channels.retain(|address, _| current.contains(address));
            channels.insert(address.to_owned(), connect_lazy(address)?);
        }
        Ok(Client::new(channels[address].clone()))
    }

    /// Asks every safekeeper, and returns as soon as a quorum has responded.
    pub(super) async fn commits(&self) -> Commits {
        let Safekeepers {
            membership,
            addresses,
            ..
        } = self.safekeepers.borrow().clone();
        let ask = |(node, address): (_, String)| async move {
            let commit = tokio::time::timeout(STATUS_TIMEOUT, self.commit_of(&address)).await;
            (node, address, commit)
        };
        let mut responses: FuturesUnordered<_> = addresses.into_iter().map(ask).collect();
        let (mut commits, mut responded) = (Commits::default(), BTreeSet::new());
        while !commits.is_quorum
            && let Some((node, address, commit)) = responses.next().await
        {
            if let Ok(Ok(commit)) = commit {
                commits.reported.push((commit.max(self.branch.start), address));
                responded.insert(node);
                commits.is_quorum = membership.is_quorum(|node| responded.contains(&node));
            }
        }
        commits
            .reported
            .sort_by_key(|(commit, _)| std::cmp::Reverse(*commit));
        commits
    }

    async fn commit_of(&self, address: &str) -> anyhow::Result<Lsn> {
        let status = self
            .client(address)?
            .get_timeline_status(self.timeline())
            .await?
            .into_inner();
        ensure!(status.stopped_reason.is_empty(), status.stopped_reason);
        Ok(Lsn(status.commit_lsn))
    }

    /// As [`Members::commits`], repeated until at least one safekeeper responds.
    pub(crate) async fn first_commits(&self) -> Commits {
        let mut logged = false;
        loop {
            let commits = self.commits().await;
            if !commits.reported.is_empty() {
                return commits;
            }
            if !std::mem::replace(&mut logged, true) {
                tracing::warn!(safekeepers = ?self.addresses(), "no safekeeper of the branch responds; retrying");
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Runs `request` on the safekeepers that know `lsn` as committed, until it succeeds. Another safekeeper may have
    /// different, uncommitted WAL before `lsn`. Requests overlap, because a safekeeper whose disk hangs still reports its status.
    pub(super) async fn ask<T, F: Future<Output = anyhow::Result<T>>>(
        &self,
        commits: &Commits,
        lsn: Lsn,
        request: impl Fn(Client) -> F,
    ) -> anyhow::Result<T> {
        let holders = commits.reported.iter().filter(|(commit, _)| *commit >= lsn);
        let holders: Vec<String> = holders.map(|(_, address)| address.clone()).collect();
        let ask = |address: &String| {
            let (response, address) = (self.client(address).map(&request), address.clone());
            async move {
                let response = tokio::time::timeout(READ_TIMEOUT, response?).await;
                response
                    .context("the request timed out")
                    .flatten()
                    .context(address)
            }
        };
        let failure = match hedge::first_success(&holders, ask, |_| false).await {
            Some(Ok(response)) => return Ok(response),
            Some(Err(error)) => error,
            None => anyhow!("none has committed it"),
        };
        Err(anyhow!("cannot read the WAL before {lsn} from any safekeeper: {failure:#}").context(Unanswered))
    }

    /// Start and end of the last record that ends at or before `lsn`, which is committed.
    pub(crate) async fn last_record(&self, commits: &Commits, lsn: Lsn) -> anyhow::Result<(Lsn, Lsn)> {
        let at_start = (self.branch.last_record_start, self.branch.start);
        if lsn <= self.branch.start {
            return Ok(at_start);
        }
        self.ask(commits, lsn, |mut client| async move {
            let request = v1::FindBoundaryRequest {
                timeline: Some(self.timeline()),
                at_or_below: lsn.0,
            };
            let found = client.find_boundary(request).await?.into_inner();
            let (start, end) = (Lsn(found.last_record_start), Lsn(found.boundary_lsn));
            if end == self.branch.start {
                return Ok(at_start);
            }
            ensure!(start.is_valid(), "it does not have the record that ends at {end}");
            Ok((start, end))
        })
        .await
    }
}
