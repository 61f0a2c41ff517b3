//! Has a new branch's endpoint [inherit](lakebed_controller_core::inheritance) from its source's.

use lakebed_controller_core::inheritance::{for_new_branch, policy_for_new_branch};
use lakebed_placement::Rejection;
use lakebed_placement::entry::LogEntry;
use lakebed_placement::replicated::TableChange;
use lakebed_types::{TenantId, TimelineId};

use crate::base::controller::{Controller, PROPOSE_TIMEOUT};
use crate::base::raft_node::ProposeError;

/// The branch becomes active only after this.
pub(crate) async fn inherit_from_parent(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
) -> Result<(), ProposeError> {
    let inherit = async {
        let options = for_new_branch(&controller.raft.state(), tenant, timeline);
        if let Some(change) = options {
            controller.raft.propose(change.into(), PROPOSE_TIMEOUT).await?;
        }
        let policy = policy_for_new_branch(
            &controller.raft.state(),
            &controller.raft.tables(),
            tenant,
            timeline,
        );
        if let Some(change) = policy.map(|it| TableChange::Policy(it.into())) {
            let entry = |at_unix_micros| LogEntry::Tables {
                at_unix_micros,
                change,
            };
            controller
                .raft
                .propose_entry(None, entry, PROPOSE_TIMEOUT)
                .await?;
        }
        Ok(())
    };
    match inherit.await {
        Err(ProposeError::Rejected(Rejection::EndpointChanged(_) | Rejection::NoEndpoint(_))) => {
            Err(ProposeError::Busy)
        }
        result => result,
    }
}
