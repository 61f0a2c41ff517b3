//! Runs the core's [assessment of health](lakebed_controller_core::health), and the leader's own probes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lakebed_controller_core::health::{Finding, Process};
use lakebed_proto::v1;
use tokio::time::Instant;

use crate::base::controller::Controller;
use crate::lock;

const INTERVAL: Duration = Duration::from_millis(500);

/// The other controllers may have the same fault.
const RESIGN_INTERVAL: Duration = Duration::from_secs(600);

pub(super) async fn probe(controller: Arc<Controller>) {
    let mut orders = v1::HealthOrders::default();
    // Each election restarts the wait for the replacement of a safekeeper.
    let interval = RESIGN_INTERVAL.max(controller.config.timeouts().gone.saturating_mul(3));
    loop {
        let report = crate::base::environment::current().probe(orders).await;
        orders = controller
            .core()
            .health
            .report(&Process::Controller(controller.config.node_id), report);
        // There is something to avoid only if others reach what this controller does not.
        if !orders.avoid.is_empty() && lock(&controller.resigned).is_none_or(|at| at.elapsed() > interval) {
            *lock(&controller.resigned) = Some(Instant::now());
            controller.hand_over().await;
        }
    }
}

pub(super) async fn assess(controller: Arc<Controller>) {
    let mut known = BTreeMap::new();
    loop {
        let findings: Vec<Finding> = controller.decide(|core, state| {
            core.assess_health(state, controller.config.auto_repair);
            core.health.findings().cloned().collect()
        });
        let mut before = std::mem::take(&mut known);
        for finding in findings {
            let summary = (finding.resource(), finding.action());
            if before.remove(&finding.process) != Some(summary) {
                let v1::Problem { what, action } = finding.problem();
                tracing::warn!("{what}; {action}");
                // Wakes the repairs, because the node's condition may not change.
                controller.repair_news.notify_one();
            }
            known.insert(finding.process, summary);
        }
        for process in before.keys() {
            tracing::info!("{process} is no longer reported as unhealthy");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
