//! `hot_standby_feedback` for replicas, which have no connection to their primary.
//!
//! ```text
//!  walreceiver ──► reporter ──► pageserver of shard 0 ◄── collector ──► hold ──► a walsender's xmin
//! ```
//!
//! Lost or late feedback can only cancel a query: replay detects conflicts whatever the primary was told.

pub(crate) mod collector;
pub(crate) mod hold;
pub(crate) mod reporter;

use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use lakebed_control_client::branch::{Branch, ShardAddress};
use lakebed_page_client::pages::Placement;
use lakebed_proto::v1::standby_feedback_client::StandbyFeedbackClient;
use lakebed_proto::{connect_lazy, convert, v1};
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// Interval between a compute's requests to the relay.
const INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// A pageserver of an earlier release refuses every request, and may log each.
const REFUSAL_PAUSE: Duration = Duration::from_secs(15);

type Client = StandbyFeedbackClient<Channel>;

/// A connection to the current owner of shard 0.
#[derive(Debug)]
pub(crate) struct Relay {
    timeline: v1::TimelineRef,
    shards: watch::Receiver<Vec<ShardAddress>>,
    connection: Option<(String, Client)>,
    /// The pageserver that last refused a request, and when.
    refusal: Option<(String, Instant)>,
}

impl Relay {
    pub(crate) fn new(branch: &Branch, placement: &Placement) -> Relay {
        Relay {
            timeline: convert::timeline_ref(branch.tenant, branch.timeline),
            shards: placement.shards.clone(),
            connection: None,
            refusal: None,
        }
    }

    async fn call<T, F>(&mut self, timeout: Duration, request: impl FnOnce(Client) -> F) -> anyhow::Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let owner = self.shards.borrow().first().cloned();
        let address = owner.context("the branch has no shards")?.address;
        if matches!(&self.refusal, Some((known, at)) if *known == address && at.elapsed() < REFUSAL_PAUSE) {
            bail!("pageserver {address} refuses to relay it, and may need an upgrade");
        }
        let client = match self.connection.take() {
            Some((known, client)) if known == address => client,
            _ => Client::new(connect_lazy(&address)?),
        };
        let moved = self
            .shards
            .wait_for(|shards| shards.first().is_none_or(|owner| owner.address != address));
        let response = tokio::select! {
            response = tokio::time::timeout(timeout, request(client.clone())) => response,
            true = async { moved.await.is_ok() } => bail!("shard 0 has moved"),
        };
        if let Ok(Err(status)) = &response
            && matches!(status.code(), Code::Unimplemented | Code::PermissionDenied)
        {
            self.refusal = Some((address.clone(), Instant::now()));
        }
        let response = response
            .map_err(|_| anyhow!("pageserver {address} does not respond"))?
            .map_err(|status| anyhow!("pageserver {address}: {}: {}", status.code(), status.message()))?;
        self.connection = Some((address, client));
        Ok(response.into_inner())
    }
}

/// Why feedback has no effect, if so. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Problem(watch::Sender<Option<String>>);

impl Problem {
    fn set(&self, cause: Option<&str>) {
        let notice = cause.map(|cause| format!("hot_standby_feedback has no effect: {cause}"));
        if self.0.send_replace(notice.clone()) != notice
            && let Some(notice) = notice
        {
            tracing::warn!("{notice}");
        }
    }

    pub(crate) fn notice(&self) -> Option<String> {
        self.0.borrow().clone()
    }
}
