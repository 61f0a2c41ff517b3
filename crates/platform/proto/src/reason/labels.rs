//! What the lines of a controller's status are about, so that a reader can select them without searching their text.

use std::collections::BTreeMap;

use lakebed_types::{NodeId, TenantId, TimelineId};
use tonic::{Request, Response};

use super::Reason;
use crate::metadata::{self, STATUS_LABELS};
use crate::{compat, v1};

/// Selects lines.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Topic<'a> {
    /// By its ID in hexadecimal.
    Tenant(&'a str),
    /// By its ID in hexadecimal.
    Timeline(&'a str),
    /// A safekeeper or pageserver.
    Node(u64),
    /// Whatever has this reason.
    Reason(Reason),
}

impl v1::StatusLabel {
    /// The label of a line about a node, or about the whole cluster.
    pub fn new(reason: Reason, node: Option<NodeId>) -> Self {
        Self {
            reason: reason.into(),
            node_id: node.map(|node| node.0),
            ..Default::default()
        }
    }

    /// Adds a tenant, and perhaps one of its timelines.
    pub fn with_tenant(self, tenant: TenantId, timeline: Option<TimelineId>) -> Self {
        let timeline = timeline.map(|id| id.0.to_vec()).unwrap_or_default();
        Self {
            tenant: tenant.0.to_vec().into(),
            timeline: timeline.into(),
            ..self
        }
    }

    fn has(&self, topic: Topic<'_>) -> bool {
        match topic {
            Topic::Tenant(id) => id.parse().is_ok_and(|id: TenantId| id.0 == *self.tenant),
            Topic::Timeline(id) => id.parse().is_ok_and(|id: TimelineId| id.0 == *self.timeline),
            Topic::Node(id) => self.node_id == Some(id),
            Topic::Reason(reason) => self.reason() == reason,
        }
    }
}

/// A controller's status with the labels of its lines. Each selection returns the lines that have all of the `topics`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct LabelledStatus {
    /// The message.
    pub status: v1::ControllerStatus,
    /// Older controllers send none.
    pub labels: Option<v1::StatusLabels>,
}

impl LabelledStatus {
    /// A request that asks for the labels. They can take 9 KiB, which is more metadata than some gRPC libraries accept.
    pub fn request(message: v1::GetControllerStatusRequest) -> Request<v1::GetControllerStatusRequest> {
        let mut request = Request::new(message);
        metadata::write(request.metadata_mut(), STATUS_LABELS, &true);
        request
    }

    /// The response to send.
    pub fn encode(
        status: v1::ControllerStatus,
        labels: Option<v1::StatusLabels>,
    ) -> Response<v1::ControllerStatus> {
        let mut response = Response::new(status);
        if let Some(labels) = &labels {
            metadata::write(response.metadata_mut(), STATUS_LABELS, labels);
        }
        response
    }

    /// Reads the response to a [`request`](Self::request).
    pub fn decode(response: Response<v1::ControllerStatus>) -> Self {
        Self {
            labels: metadata::read(response.metadata(), STATUS_LABELS),
            status: response.into_inner(),
        }
    }

    /// Selects from the steps that are not done yet.
    pub fn waiting_for(&self, topics: &[Topic<'_>]) -> Vec<String> {
        let labels = self.labels.as_ref().map(|labels| &labels.waiting_for);
        select(&self.status.waiting_for, |line| line, labels, topics)
    }

    /// Selects from the problems of the cluster.
    pub fn problems(&self, topics: &[Topic<'_>]) -> Vec<v1::Problem> {
        let labels = self.labels.as_ref().map(|labels| &labels.problems);
        select(&self.status.problems, |problem| &problem.what, labels, topics)
    }

    /// Selects from the problems of lake jobs.
    pub fn lake_problems(&self, topics: &[Topic<'_>]) -> Vec<v1::Problem> {
        let labels = self.labels.as_ref().map(|labels| &labels.lake_problems);
        select(
            &self.status.lake_problems,
            |problem| &problem.what,
            labels,
            topics,
        )
    }
}

fn select<T: Clone>(
    lines: &[T],
    text: fn(&T) -> &String,
    labels: Option<&BTreeMap<u32, v1::StatusLabel>>,
    topics: &[Topic<'_>],
) -> Vec<T> {
    let selected = (0..).zip(lines).filter(|(index, line)| {
        topics.iter().all(|topic| match labels {
            Some(labels) => labels.get(index).is_some_and(|label| label.has(*topic)),
            None => compat::mentions(text(line), *topic),
        })
    });
    selected.map(|(_, line)| line.clone()).collect()
}
