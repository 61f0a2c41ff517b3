//! Has a new branch's endpoint [inherit](lakebed_controller_core::inheritance) from its source's.

use lakebed_controller_core::inheritance::for_new_branch;
use lakebed_placement::Rejection;
use lakebed_types::{TenantId, TimelineId};

use crate::controller::{Controller, PROPOSE_TIMEOUT};
use crate::raft_node::ProposeError;

/// The branch becomes active only after this.
pub(crate) async fn inherit_from_parent(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
) -> Result<(), ProposeError> {
    let Some(change) = for_new_branch(&controller.raft.state(), tenant, timeline) else {
        return Ok(());
    };
    match controller.raft.propose(change.into(), PROPOSE_TIMEOUT).await {
        Err(ProposeError::Rejected(Rejection::EndpointChanged(_) | Rejection::NoEndpoint(_))) => {
            Err(ProposeError::Busy)
        }
        outcome => outcome.map(drop),
    }
}
