//! gRPC calls to safekeepers, outside the WAL streams. Each runs in a task that sends a [`Reply`] to the driver.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use lakebed_control_client::branch::Branch;
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{convert, quorum};
use lakebed_quorum::membership::Membership;
use lakebed_types::{NodeId, Term};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::links::Links;
use super::read_wal::{self, WalRead};

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of a call; `None` if it failed.
pub(super) enum Reply {
    Wal(WalRead, Option<Bytes>),
    Status(NodeId, Option<Status>),
}

/// The timeline's state on a safekeeper, which reports it without waiting for its disk.
pub(super) struct Status {
    pub(super) membership: Membership,
    /// The highest term that it has voted in.
    pub(super) term: Term,
    pub(super) is_active: bool,
}

#[derive(Debug)]
pub(super) struct Rpcs {
    branch: Branch,
    /// When each was requested, on the read lease's clock.
    status_pending: BTreeMap<NodeId, u64>,
    tasks: JoinSet<()>,
    replies: mpsc::Sender<Reply>,
    /// The driver's. The WAL thread starts calls too, and has no runtime.
    runtime: Handle,
}

impl Rpcs {
    pub(super) fn new(branch: Branch, replies: mpsc::Sender<Reply>) -> Rpcs {
        Rpcs {
            branch,
            status_pending: BTreeMap::new(),
            tasks: JoinSet::new(),
            replies,
            runtime: Handle::current(),
        }
    }

    /// Reads WAL that a lagging safekeeper needs from `donor`, a safekeeper that has it.
    pub(super) fn read_wal(
        &mut self,
        donor: NodeId,
        client: SafekeeperClient<Channel>,
        term: Term,
        read: WalRead,
    ) {
        let branch = self.branch.clone();
        self.spawn(async move {
            let bytes = read_wal::read(client, &branch, term, read.begin, read.end).await;
            if let Err(error) = &bytes {
                tracing::warn!(donor = donor.0, begin = %read.begin, error = format!("{error:#}"), "cannot read catch-up WAL from the donor safekeeper");
            }
            Reply::Wal(read, bytes.ok())
        });
    }

    /// Does nothing if the safekeeper is disconnected or a request is pending.
    pub(super) fn request_status(&mut self, node: NodeId, links: &Links) {
        if let Some(mut client) = links.client(node)
            && !self.status_pending.contains_key(&node)
        {
            self.status_pending.insert(node, super::read_lease::now_ms());
            let request = convert::timeline_ref(self.branch.tenant, self.branch.timeline);
            let status = async move {
                let response = tokio::time::timeout(STATUS_TIMEOUT, client.get_timeline_status(request));
                let status = response.await.ok()?.ok()?.into_inner();
                Some(Status {
                    membership: quorum::membership(status.membership.as_ref()).ok()?,
                    term: Term(status.term),
                    is_active: status.stopped_reason.is_empty(),
                })
            };
            self.spawn(async move { Reply::Status(node, status.await) });
        }
    }

    /// Returns when it was requested.
    pub(super) fn status_received(&mut self, node: NodeId) -> Option<u64> {
        self.status_pending.remove(&node)
    }

    fn spawn(&mut self, call: impl Future<Output = Reply> + Send + 'static) {
        while self.tasks.try_join_next().is_some() {}
        let replies = self.replies.clone();
        // Sending fails only after the term has ended.
        let task = async move { drop(replies.send(call.await).await) };
        self.tasks.spawn_on(task, &self.runtime);
    }
}
