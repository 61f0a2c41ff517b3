//! Waits for WAL to reach object storage before a split or a detach takes effect.
//!
//! A disaster recovery rewinds layers to the end of the uploaded WAL, and cannot rewind past either of those.

use std::time::Duration;

use futures::future::join_all;
use lakebed_proto::convert;
use lakebed_types::{TenantId, TimelineId};

use crate::base::controller::Controller;
use crate::base::nodes::PEER_PATIENCE;

/// A branch whose compute stopped longer ago has uploaded its WAL.
const RECENTLY: Duration = Duration::from_secs(300);

/// A failing upload must not block the operation for ever.
const TIMEOUT: Duration = Duration::from_secs(60);

const POLL: Duration = Duration::from_millis(200);

/// Waits until what is committed now is uploaded, on one timeline or on all of a tenant.
pub(super) async fn wait(controller: &Controller, tenant: TenantId, only: Option<TimelineId>) {
    let written: Vec<(TimelineId, Vec<String>)> = {
        let state = controller.raft.state();
        let timelines = state.timelines_of(tenant);
        let is_written = |id: TimelineId| {
            only.is_none_or(|only| only == id) && controller.core().writers.was_seen(id, RECENTLY)
        };
        let uploads = |node: &_| {
            controller
                .core()
                .nodes
                .report(*node)
                .is_some_and(|report| !report.store.is_empty())
        };
        let written = timelines
            .filter(|(id, _)| is_written(**id))
            .map(|(id, timeline)| {
                let uploaders = timeline.safekeepers.members().into_iter().filter(uploads);
                (
                    *id,
                    uploaders
                        .filter_map(|node| state.address(node).map(str::to_owned))
                        .collect(),
                )
            });
        written.collect()
    };
    let all = join_all(
        written
            .iter()
            .map(|(timeline, addresses)| wait_for_one(controller, (tenant, *timeline), addresses)),
    );
    if tokio::time::timeout(TIMEOUT, all).await.is_err() {
        tracing::warn!(%tenant, "WAL upload lags; until it catches up, the tenant cannot be recovered from object storage");
    }
}

async fn wait_for_one(
    controller: &Controller,
    (tenant, timeline): (TenantId, TimelineId),
    addresses: &[String],
) {
    let mut goal = None;
    loop {
        let asked = addresses.iter().map(|address| {
            let of = convert::timeline_ref(tenant, timeline);
            controller.nodes.timeline_status(address, PEER_PATIENCE, of)
        });
        let answers: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
        goal = goal.or(answers.iter().map(|status| status.commit_lsn).max());
        if answers.iter().map(|status| status.backup_lsn).max() >= goal {
            return;
        }
        tokio::time::sleep(POLL).await;
    }
}
