//! Requests for [handovers](lakebed_controller_core::operations::handover): restarts and moves that keep connections.

use lakebed_control_client::operations::RequestId;
use lakebed_placement::operation::{Kind, Operation};
use lakebed_proto::v1;

use crate::base::Result;
use crate::base::controller::Controller;
use crate::work::restart::hand_over;
use crate::work::{Log, operations};

pub async fn hand_over_endpoint(
    controller: &Controller,
    (request, id): (v1::HandOverRequest, Option<RequestId>),
) -> Result<v1::HandOverResponse> {
    let found =
        Log::of(controller).look(|state| Ok(controller.find_endpoint(state, &request.endpoint)?.timeline.0));
    let timeline = found.await?;
    let is_in_the_way = |other: &Operation| match &other.kind {
        // A repetition joins its first request.
        Kind::Handover(_)
            if id.is_some()
                && other.request.as_ref().map(|tag| &tag.id) == id.as_ref().map(|id| &id.text) =>
        {
            false
        }
        Kind::Handover(other) => other.endpoint.as_str() == request.endpoint,
        _ => other.concerns(timeline),
    };
    operations::await_others(controller, is_in_the_way).await;
    hand_over(controller, request, id).await
}
