//! Gives lake jobs to workers.

use std::sync::Arc;

use lakebed_placement::lake::LakeChange;
use lakebed_placement::{Change, Name};

use super::TICK;
use crate::controller::Controller;

/// Runs while this member manages the cluster.
pub(crate) async fn run(controller: Arc<Controller>) {
    loop {
        let moves = controller.decide(|core, state| core.workers.plan(state));
        if !moves.is_empty() {
            for (claim, worker) in &moves {
                tracing::info!(
                    job = claim.job,
                    worker = worker.as_ref().map(Name::as_str),
                    "assigning a lake job"
                );
            }
            // The next round repeats what did not get through.
            let assigned = controller.change(Change::Lake(LakeChange::Assign(moves)));
            if let Ok(Err(status)) = tokio::time::timeout(TICK * 2, assigned).await {
                tracing::warn!(error = status.message(), "cannot assign lake jobs; retrying");
            }
        }
        tokio::time::sleep(TICK).await;
    }
}
