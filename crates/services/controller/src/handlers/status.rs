//! The state of the cluster for an operator: what is up, what is wrong, and what to do.

use lakebed_auth::Principal;
use lakebed_controller_core::status::nodes::add_missed_creations;
use lakebed_controller_core::status::visible_status;
use lakebed_proto::metadata::STATUS_LABELS;
use lakebed_proto::reason::LabelledStatus;
use lakebed_proto::v1;
use tonic::{Request, Response};

use super::inventory::{hear_controllers, inventory};
use crate::base::controller::Controller;
use crate::work::status::cluster_status;

pub async fn get_status(
    controller: &Controller,
    reader: &Principal,
    request: Request<v1::GetControllerStatusRequest>,
) -> Response<v1::ControllerStatus> {
    let (wants_labels, request) = (
        request.metadata().contains_key(STATUS_LABELS),
        request.into_inner(),
    );
    let (mut status, mut labels) = cluster_status(controller, request.addresses_only);
    // A starting safekeeper asks this way. The regular requests for addresses must not cost a pass over all timelines.
    if request.addresses_only && wants_labels {
        add_missed_creations(&controller.raft.state(), &mut status.waiting_for, &mut labels);
    }
    if !reader.sees(None) {
        status = visible_status(|tenant| reader.sees(Some(tenant)), status, &mut labels);
    } else if request.inventory && status.leader_id == status.node_id {
        hear_controllers(controller, &status.controllers).await;
        status.inventory = inventory(controller, &status);
        labels.refused_hosts = lakebed_transport::refusals::persistent();
    }
    LabelledStatus::encode(status, wants_labels.then_some(labels))
}
