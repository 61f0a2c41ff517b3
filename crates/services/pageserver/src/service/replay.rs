//! Learns which timelines should have little WAL to replay in a failover.

use std::sync::Arc;

use lakebed_proto::v1::replay_limits_server::{ReplayLimits, ReplayLimitsServer};
use lakebed_proto::{convert, v1};
use tonic::{Request, Response, Status};

use super::invalid;
use crate::node::Node;

pub(crate) struct Limits(Arc<Node>);

pub(crate) fn service(node: &Arc<Node>) -> ReplayLimitsServer<Limits> {
    ReplayLimitsServer::new(Limits(node.clone()))
}

#[tonic::async_trait]
impl ReplayLimits for Limits {
    async fn limit_replay(
        &self,
        request: Request<v1::LimitReplayRequest>,
    ) -> Result<Response<v1::LimitReplayResponse>, Status> {
        let timelines = request.get_ref().timelines.iter();
        let timelines: Result<_, _> = timelines.map(|name| convert::timeline(Some(name))).collect();
        self.0.limit_replay(timelines.map_err(invalid)?);
        Ok(Response::new(v1::LimitReplayResponse::default()))
    }
}
