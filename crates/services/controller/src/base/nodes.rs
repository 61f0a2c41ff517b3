//! Connections to safekeepers and pageservers, one per address, and the errors of calls on them.

use std::collections::BTreeSet;
use std::future::Future;
use std::time::Duration;

use lakebed_proto::v1;
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_transport::{Channels, with_causes};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// How long an overloaded node may take for a small request. Keep-alive ends the calls to one that is frozen or cut off much sooner.
pub(crate) const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a call on a node gave no answer that can be used.
#[derive(Debug, Clone, thiserror::Error)]
pub enum NodeError {
    /// Nobody answered at the address: certainly not done.
    #[error("cannot connect to {address}: {reason}")]
    Connect {
        /// `host:port`.
        address: String,
        /// What the transport said.
        reason: String,
    },
    /// The node refused, or failed in the middle.
    #[error("the request to {address} failed: {} ({:?})", .status.message(), .status.code())]
    Answered {
        /// `host:port`.
        address: String,
        /// What it said.
        status: Box<Status>,
    },
    /// No answer in time; whether it was done is unknown.
    #[error("{address} did not answer within {patience:?}")]
    TimedOut {
        /// `host:port`.
        address: String,
        /// How long it was waited for.
        patience: Duration,
    },
}

impl NodeError {
    /// Whether the call may have been sent, and the node has not said that it has ended.
    pub(crate) fn may_still_arrive(&self) -> bool {
        match self {
            NodeError::Connect { .. } => false,
            NodeError::TimedOut { .. } => true,
            // tonic reports a broken connection as a status too, with its cause.
            NodeError::Answered { status, .. } => {
                std::error::Error::source(status).is_some()
                    || matches!(
                        status.code(),
                        Code::Cancelled | Code::Unknown | Code::DeadlineExceeded
                    )
            }
        }
    }

    /// Whether the node's release lacks the call. With credentials, it refuses one for which it has no rule.
    pub(crate) fn is_unknown_call(&self) -> bool {
        matches!(self.code(), Some(Code::Unimplemented | Code::PermissionDenied))
    }

    /// The code of a node's own answer.
    pub fn code(&self) -> Option<Code> {
        match self {
            NodeError::Answered { status, .. } => Some(status.code()),
            NodeError::Connect { .. } | NodeError::TimedOut { .. } => None,
        }
    }
}

/// Open connections by address. Bounded by [`keep`](Self::keep): only registered nodes have one.
#[derive(Debug, Default)]
pub struct Nodes {
    channels: Channels,
}

impl Nodes {
    /// Connects where needed, calls, and waits no longer than `patience` for both.
    pub async fn call<T, F>(
        &self,
        address: &str,
        patience: Duration,
        request: impl FnOnce(Channel) -> F + Send,
    ) -> Result<T, NodeError>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        let result = tokio::time::timeout(patience, async {
            let channel = self.channel(address).await?;
            request(channel).await.map_err(|status| NodeError::Answered {
                address: address.to_owned(),
                status: Box::new(status),
            })
        });
        let timed_out = || NodeError::TimedOut {
            address: address.to_owned(),
            patience,
        };
        let result = result.await.unwrap_or_else(|_| Err(timed_out()));
        match &result {
            Err(NodeError::TimedOut { .. }) => self.channels.timed_out(address),
            Err(NodeError::Answered { status, .. }) => self.channels.failed(address, status),
            _ => {}
        }
        result.map(Response::into_inner)
    }

    pub(crate) async fn timeline_status(
        &self,
        safekeeper: &str,
        patience: Duration,
        of: v1::TimelineRef,
    ) -> Result<v1::SafekeeperTimelineStatus, NodeError> {
        let call = async |channel| SafekeeperClient::new(channel).get_timeline_status(of).await;
        self.call(safekeeper, patience, call).await
    }

    /// The connection to an address, which is opened if necessary.
    pub async fn channel(&self, address: &str) -> Result<Channel, NodeError> {
        self.channels
            .get(address)
            .await
            .map_err(|error| NodeError::Connect {
                address: address.to_owned(),
                reason: with_causes(&*error),
            })
    }

    /// Closes the connections to all other addresses.
    pub fn keep(&self, addresses: &BTreeSet<&str>) {
        self.channels.retain(|address| addresses.contains(address));
    }
}

/// How long a safekeeper may take to say how far it is.
pub(crate) const PEER_PATIENCE: Duration = Duration::from_secs(2);
