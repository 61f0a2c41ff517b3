//! Proposes what the core has planned as [`Repairs`].

use std::sync::Arc;
use std::time::Duration;

use lakebed_controller_core::repairs::Repairs;
use lakebed_placement::{Change, Command, Outcome};
use lakebed_proto::health::ROUND;

use crate::controller::{Controller, PROPOSE_TIMEOUT};

/// Planning looks at every shard and timeline, so changes are gathered for this long.
const PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn run(controller: Arc<Controller>) {
    let (mut applied, mut observed, mut conditions) = (
        controller.raft.status(),
        controller.observed.subscribe(),
        controller.conditions.subscribe(),
    );
    loop {
        applied.mark_unchanged();
        let known = conditions.borrow_and_update().clone();
        let repairs = Repairs::plan(
            || controller.core(),
            &controller.raft.state(),
            observed.borrow_and_update(),
            &known,
            controller.config.auto_repair,
        );
        let is_idle = repairs.is_empty();
        let has_probe_failed = repairs.needs_store() && !reaches_store(&controller).await;
        let commands = repairs.commands(&mut controller.core(), has_probe_failed);
        for command in commands {
            match controller.raft.propose(command.clone(), PROPOSE_TIMEOUT).await {
                Ok(Outcome::Applied) => report(&controller, &command).await,
                Ok(Outcome::Unchanged) => {}
                Err(error) => tracing::info!(%error, "a repair was not applied; planning again"),
            }
        }
        tokio::time::sleep(PAUSE).await;
        if is_idle {
            // A spare can appear without a change of any condition.
            let has_findings = controller.core().health.findings().next().is_some();
            tokio::select! {
                Ok(()) = applied.changed() => {}
                Ok(()) = observed.changed() => {}
                () = tokio::time::sleep(ROUND), if has_findings => {}
                _ = conditions.changed() => {}
            }
        }
    }
}

async fn reaches_store(controller: &Controller) -> bool {
    let address = controller.backup.borrow().store.clone();
    let Some(Ok(store)) = address.map(|address| controller.open_store(&address)) else {
        return true;
    };
    tokio::time::timeout(ROUND / 2, store.ping()).await == Ok(Ok(()))
}

async fn report(controller: &Controller, command: &Command) {
    match command {
        Command::Change(Change::MoveShards { moves }) => {
            controller.metrics.shard_moves.inc_by(moves.len() as u64);
            for planned in moves {
                tracing::info!(tenant = %planned.tenant, shard = %planned.shard, from = %planned.from, to = %planned.to, "moving a shard");
                let details = format!("shard={} from={} to={}", planned.shard, planned.from, planned.to);
                controller
                    .audit_own("MoveShard", &details, Some(planned.tenant))
                    .await;
            }
        }
        Command::Change(Change::ReplaceSafekeeper {
            tenant,
            timeline,
            safekeepers,
            ..
        }) => {
            controller.metrics.safekeeper_replacements.inc();
            tracing::info!(%tenant, %timeline, to = %serde_json::json!(safekeepers), "replacing a safekeeper");
            let details = format!(
                "timeline={timeline} safekeepers={}",
                serde_json::json!(safekeepers)
            );
            controller
                .audit_own("ChangeSafekeepers", &details, Some(*tenant))
                .await;
        }
        other => {
            let command = serde_json::json!(other).to_string();
            tracing::info!(%command, "placement changed");
            controller.audit_own("ChangePlacement", &command, None).await;
        }
    }
}
