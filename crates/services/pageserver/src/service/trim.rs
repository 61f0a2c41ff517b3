//! Removes from a purged timeline what its children do not read.

use std::sync::Arc;

use lakebed_proto::v1::timeline_trims_server::{TimelineTrims, TimelineTrimsServer};
use lakebed_proto::{convert, v1};
use lakebed_types::{Generation, Lsn};
use tonic::{Request, Response, Status};

use super::{READ_WAIT, invalid, status, timeline_id};
use crate::node::{Node, wait_for};

pub(crate) struct Trims(Arc<Node>);

pub(crate) fn service(node: &Arc<Node>) -> TimelineTrimsServer<Trims> {
    TimelineTrimsServer::new(Trims(node.clone()))
}

#[tonic::async_trait]
impl TimelineTrims for Trims {
    async fn trim_timeline(
        &self,
        request: Request<v1::TrimTimelineRequest>,
    ) -> Result<Response<v1::TrimTimelineResponse>, Status> {
        let request = request.into_inner();
        let key = convert::shard(request.shard.as_ref()).map_err(invalid)?;
        let (id, keep) = (timeline_id(&request.timeline)?, Lsn(request.keep_lsn));
        let timeline = self.0.open_owned(key, Generation(request.generation), id).await;
        let timeline = timeline.map_err(status)?;
        if keep < timeline.identity.start {
            return Err(Status::invalid_argument(format!(
                "cannot trim timeline {id} at {keep}, which is before its start"
            )));
        }
        wait_for(&timeline, Lsn(request.end_lsn), READ_WAIT)
            .await
            .map_err(status)?;
        let mut response = v1::TrimTimelineResponse::default();
        response.trimmed = timeline.trim(keep).await.map_err(|error| status(error.into()))?;
        Ok(Response::new(response))
    }
}
