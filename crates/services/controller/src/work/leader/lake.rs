//! Gives lake jobs to workers, and starts the masked copies that are due.

use std::sync::Arc;

use lakebed_placement::lake::LakeChange;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Change, Name};

use super::TICK;
use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::work::Log;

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
        let due = {
            let state = controller.raft.state();
            controller.raft.tables().renewals().due(&state, unix_micros())
        };
        for change in due {
            if let Err(status) = Log::of(&controller)
                .propose_table(TableChange::Renewal(change.into()))
                .await
            {
                tracing::warn!(error = status.message(), "cannot renew a masked copy; retrying");
                break;
            }
        }
        tokio::time::sleep(TICK).await;
    }
}
