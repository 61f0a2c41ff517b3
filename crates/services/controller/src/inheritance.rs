//! Has a new branch's endpoint [inherit](lakebed_controller_core::inheritance) from its parent's.

use lakebed_controller_core::inheritance::{behaviour, edit_primary, options_of};
use lakebed_placement::endpoint::EndpointChange;
use lakebed_placement::{Rejection, State, TimelineState};
use lakebed_types::{TenantId, TimelineId};

use crate::controller::{Controller, PROPOSE_TIMEOUT};
use crate::raft_node::ProposeError;

fn change(state: &State, tenant: TenantId, timeline: TimelineId) -> Option<EndpointChange> {
    let found = state.tenants.get(&tenant)?.timelines.get(&timeline)?;
    // The endpoint that is created with a timeline takes its ID from it, unlike one that a restore has moved there.
    let is_new = found
        .endpoints
        .values()
        .any(|endpoint| timeline.0.starts_with(&endpoint.id.to_be_bytes()));
    let parent = found
        .parent
        .filter(|_| is_new && found.state == TimelineState::Creating)?;
    edit_primary(state, tenant, timeline, |options| {
        *options = behaviour(options.clone(), options_of(state, tenant, parent))
    })
}

/// The branch becomes active only after this.
pub(crate) async fn inherit_from_parent(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
) -> Result<(), ProposeError> {
    let Some(change) = change(&controller.raft.state(), tenant, timeline) else {
        return Ok(());
    };
    match controller.raft.propose(change.into(), PROPOSE_TIMEOUT).await {
        Err(ProposeError::Rejected(Rejection::EndpointChanged(_) | Rejection::NoEndpoint(_))) => {
            Err(ProposeError::Busy)
        }
        outcome => outcome.map(drop),
    }
}
