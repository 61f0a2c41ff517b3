//! Logs [takeovers](lakebed_placement::takeovers), and reads the terms that limit them.

use std::sync::Arc;

use futures::StreamExt;
use lakebed_placement::endpoint::EndpointChange;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::takeovers::{Pending, TakeoverChange};
use lakebed_placement::{Change, Outcome};
use tonic::Status;

use super::TICK;
use crate::base::controller::Controller;
use crate::base::in_use::Members;
use crate::work::Log;

/// Timelines whose safekeepers are queried concurrently.
const AT_ONCE: usize = 64;

/// Logs an assignment. A takeover gets its record only if every controller reads tables.
pub(super) async fn assign(controller: &Controller, change: EndpointChange) -> Result<Outcome, Status> {
    // First, because a slow proposal takes effect after its caller has given up.
    if let EndpointChange::Assign {
        name,
        agent,
        take_over: true,
        ..
    } = &change
    {
        tracing::info!(endpoint = %name, %agent, "proposing a takeover");
    }
    match TakeoverChange::of(&change) {
        Some(takeover) if Log::of(controller).begin_tables_if_possible().await? => {
            propose(controller, takeover).await
        }
        _ => controller.change(Change::Endpoint(change)).await,
    }
}

async fn propose(controller: &Controller, change: TakeoverChange) -> Result<Outcome, Status> {
    let change = TableChange::Takeover(change);
    Log::of(controller).append_table_change(change).await
}

/// Runs while this member manages the cluster.
pub(super) async fn run(controller: Arc<Controller>) {
    let mut applied = controller.raft.status();
    loop {
        applied.mark_unchanged();
        let pending: Vec<_> = controller.raft.tables().takeovers().pending().collect();
        if pending.is_empty() && applied.changed().await.is_err() {
            return;
        }
        futures::stream::iter(pending)
            .for_each_concurrent(AT_ONCE, |pending| limit(&controller, pending))
            .await;
        tokio::time::sleep(TICK).await;
    }
}

async fn limit(controller: &Controller, pending: Pending) {
    let members = Members::find(&controller.raft.state(), pending.tenant, pending.timeline);
    if let Some(members) = members
        && let Some((_, term)) = members.writer_and_term(&controller.nodes).await
        && let Err(status) = propose(controller, TakeoverChange::Limit(pending, term)).await
    {
        tracing::warn!(
            error = status.message(),
            "cannot record the term of a takeover; retrying"
        );
    }
}
