//! Promotes controllers that have caught up, and records where each is.

use std::sync::Arc;
use std::time::Duration;

use lakebed_placement::Change;
use tonic::Status;

use crate::base::controller::{Controller, PROPOSE_TIMEOUT};
use crate::base::raft_node::MemberChange;
use crate::base::wire;

const LOOK: Duration = Duration::from_secs(1);

/// Runs while this member leads.
pub(super) async fn run(controller: Arc<Controller>) {
    let mut status = controller.raft.status();
    loop {
        if let Err(status) = tend(&controller).await {
            tracing::debug!(
                error = status.message(),
                "could not update the controllers' membership"
            );
            tokio::time::sleep(LOOK).await;
        }
        let _ = tokio::time::timeout(LOOK, status.wait_for(|status| !status.caught_up.is_empty())).await;
    }
}

async fn tend(controller: &Controller) -> Result<(), Status> {
    let _alone = controller.changing_members.lock().await;
    let status = controller.raft_status();
    for &id in &status.caught_up {
        controller
            .raft
            .change_members(MemberChange::Promote(id), PROPOSE_TIMEOUT)
            .await
            .map_err(wire::not_proposed)?;
    }
    // A change would raise the revision of a state that may be outdated.
    if !matches!(*controller.standing.borrow(), super::Standing::Active(_)) {
        return Ok(());
    }
    let Some(recorded) = controller
        .raft
        .state()
        .cluster
        .as_ref()
        .map(|cluster| cluster.controllers.clone())
    else {
        return Ok(());
    };
    for &id in status.voters.iter().chain(&status.learners) {
        let member = controller.member(id);
        if member.as_ref() != recorded.get(&id) {
            controller.change(Change::SetController { id, member }).await?;
        }
    }
    Ok(())
}
