//! Proposes what the core has planned as [`Repairs`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lakebed_controller_core::balance::shards;
use lakebed_controller_core::repairs::{Repairs, Watch};
use lakebed_placement::repair::weighted_repair;
use lakebed_placement::{Change, Command, Conditions, Outcome, ShardMove};
use lakebed_proto::health::ROUND;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::base::controller::{Controller, PROPOSE_TIMEOUT};
use crate::base::environment;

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
    let (mut watch, mut news) = (Watch::default(), News::Other);
    loop {
        applied.mark_unchanged();
        observed.mark_unchanged();
        if conditions.has_changed().unwrap_or(true) {
            news = News::Other;
        }
        let (known, began) = (conditions.borrow_and_update().clone(), Instant::now());
        let repairs = plan(controller, &mut watch, &known, news);
        // A round blocks the log.
        let pause = PAUSE.max(10 * began.elapsed());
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
        let is_urgent = timeout(pause, controller.repair_news.notified()).await.is_ok();
        news = News::Other;
        if is_idle && !is_urgent {
            // A spare can appear without a change of any condition.
            let has_findings = controller.core().health.findings().next().is_some();
            tokio::select! {
                Ok(()) = applied.changed() => news = News::Tenants,
                Ok(()) = observed.changed() => news = News::Tenants,
                () = tokio::time::sleep(ROUND), if has_findings || has_postponed => {}
                () = measured.notified() => news = News::Loads,
                () = controller.repair_news.notified() => {}
                _ = conditions.changed() => {}
            }
            if has_findings {
                news = News::Other;
            }
        }
    }
}

/// Why a round begins.
#[derive(Clone, Copy, PartialEq)]
enum News {
    Tenants,
    Loads,
    Other,
}

fn plan(controller: &Controller, watch: &mut Watch, conditions: &Conditions, news: News) -> Repairs {
    let (loads, is_automatic) = (controller.shard_loads(), controller.config.auto_repair);
    let state = controller.raft.applied();
    let observed = controller.observed.borrow();
    let is_due = watch.is_due(state.parts(), &observed, conditions, is_automatic)
        || news == News::Other
        || news == News::Loads
            && !shards::plan(&loads, &state, &observed, conditions)
                .moves
                .is_empty();
    if !is_due {
        environment::current().audit(&|| {
            let missed = weighted_repair(&state, &observed, conditions, is_automatic, Some(loads.extra()));
            (!missed.is_empty()).then(|| format!("no round has planned {missed:?}"))
        });
        return Repairs::default();
    }
    watch.begin(&state, &observed, conditions);
    let repairs = Repairs::plan(
        &loads,
        || controller.core(),
        &state,
        observed,
        conditions,
        is_automatic,
    );
    watch.end(&repairs);
    repairs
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
