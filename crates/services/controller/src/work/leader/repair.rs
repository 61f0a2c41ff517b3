//! Proposes what the core has planned as [`Repairs`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lakebed_controller_core::repairs::Repairs;
use lakebed_placement::{Change, Command, Outcome, ShardMove};
use lakebed_proto::health::ROUND;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::base::controller::{Controller, PROPOSE_TIMEOUT};

/// Planning looks at every shard and timeline, so changes are gathered for this long.
const PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn run(controller: Arc<Controller>) {
    let measured = Notify::new();
    tokio::join!(
        super::shard_loads::run(&controller, &measured),
        repair(&controller, &measured)
    );
}

async fn repair(controller: &Controller, measured: &Notify) {
    let (mut applied, mut observed, mut conditions) = (
        controller.raft.status(),
        controller.observed.subscribe(),
        controller.conditions.subscribe(),
    );
    loop {
        applied.mark_unchanged();
        let known = conditions.borrow_and_update().clone();
        let repairs = Repairs::plan(
            &controller.shard_loads(),
            || controller.core(),
            &controller.raft.state(),
            observed.borrow_and_update(),
            &known,
            controller.config.auto_repair,
        );
        let (is_idle, reasons) = (repairs.is_empty(), repairs.reasons().clone());
        let has_postponed = repairs.has_postponed();
        let has_probe_failed = repairs.needs_store() && !reaches_store(controller).await;
        if has_probe_failed {
            tracing::warn!("object storage did not respond to a probe, which delays the move of shards");
        }
        let commands = repairs.commands(&mut controller.core(), has_probe_failed);
        for command in commands {
            match controller.raft.propose(command.clone(), PROPOSE_TIMEOUT).await {
                Ok(Outcome::Applied) => report(controller, &command, &reasons).await,
                Ok(Outcome::Unchanged) => {}
                Err(error) => tracing::info!(%error, "a repair was not applied; planning again"),
            }
        }
        let is_urgent = timeout(PAUSE, controller.repair_news.notified()).await.is_ok();
        if is_idle && !is_urgent {
            // A spare can appear without a change of any condition.
            let has_findings = controller.core().health.findings().next().is_some();
            tokio::select! {
                Ok(()) = applied.changed() => {}
                Ok(()) = observed.changed() => {}
                () = tokio::time::sleep(ROUND), if has_findings || has_postponed => {}
                () = measured.notified() => {}
                () = controller.repair_news.notified() => {}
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
    timeout(ROUND / 2, store.ping()).await == Ok(Ok(()))
}

async fn report(controller: &Controller, command: &Command, reasons: &BTreeMap<ShardMove, String>) {
    match command {
        Command::Change(Change::MoveShards { moves }) => {
            controller.metrics.shard_moves.inc_by(moves.len() as u64);
            for planned in moves {
                let ShardMove { shard, from, to, .. } = planned;
                let reason = reasons.get(planned).map_or("", String::as_str);
                tracing::info!(tenant = %planned.tenant, %shard, %from, %to, reason, "moving a shard");
                let details = format!("shard={shard} from={from} to={to} reason={reason}");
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
