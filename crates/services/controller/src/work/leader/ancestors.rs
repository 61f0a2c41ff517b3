//! Fences and trims [retained timelines](lakebed_placement::ancestry), and detaches backups that are nested too deeply.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::StreamExt;
use futures::future::join_all;
use lakebed_placement::ancestry::AncestryChange;
use lakebed_placement::index::Agenda;
use lakebed_placement::recovery::aftermath;
use lakebed_placement::replicated::TableChange;
use lakebed_proto::v1::timeline_trims_client::TimelineTrimsClient;
use lakebed_proto::{convert, v1};
use lakebed_transport::version::TRIM_PROTOCOL;
use lakebed_types::{Lsn, TenantId, TimelineId};

use super::maintenance::fence;
use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::base::in_use::Members;
use crate::work::Log;

const INTERVAL: Duration = Duration::from_secs(2);

/// Timelines whose shards are called concurrently.
const AT_A_TIME: usize = 8;

/// Longer than a pageserver waits for WAL.
const PAGESERVER_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs while this member manages the cluster.
pub(super) async fn run(controller: Arc<Controller>) {
    let (controller, mut agenda) = (&*controller, Agenda::default());
    let mut fenced = BTreeSet::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (mut deep, mut untrimmed) = (Vec::new(), Vec::new());
        {
            let (state, tables) = (controller.raft.applied(), controller.raft.tables());
            if !tables.is_enabled() || aftermath::held_until(&state, unix_micros()).is_some() {
                continue;
            }
            agenda.select(state.parts(), |id, tenant| {
                let backups = tables.ancestry().too_deep(&state, tenant);
                let own = tables.ancestry().untrimmed_of(&state, id, tenant);
                deep.extend(
                    backups
                        .iter()
                        .map(|it| TableChange::Ancestry(id, *it, AncestryChange::Flatten)),
                );
                untrimmed.extend(&own);
                !backups.is_empty() || !own.is_empty()
            });
        }
        for change in deep {
            if let Err(status) = Log::of(controller).propose_table(change).await {
                tracing::warn!(
                    error = status.message(),
                    "cannot detach a deeply nested backup; retrying"
                );
            }
        }
        fenced = fence_all(controller, &untrimmed, &fenced).await;
        untrimmed.retain(|(_, timeline, _)| fenced.contains(timeline));
        // A shard may move to any pageserver, which must then read its manifest.
        if controller.decide(|core, state| !core.nodes.older_than(state, TRIM_PROTOCOL).is_empty()) {
            continue;
        }
        // A recovery from an earlier backup would bring the branch back without its pages.
        if untrimmed.is_empty() || !controller.is_irrevocable().await {
            continue;
        }
        let attempt = |(tenant, timeline, lsn)| async move {
            if let Err(error) = trim(controller, tenant, timeline, lsn).await {
                tracing::debug!(%tenant, %timeline, %error, "a purged branch is not trimmed yet");
            }
        };
        futures::stream::iter(untrimmed)
            .for_each_concurrent(AT_A_TIME, attempt)
            .await;
    }
}

/// Returns those of `timelines` that are fenced. The safekeepers keep a retained timeline, so a primary that cannot reach the
/// controllers would otherwise go on committing to it. A later one finds its branch gone after its election.
async fn fence_all(
    controller: &Controller,
    timelines: &[(TenantId, TimelineId, Lsn)],
    done: &BTreeSet<TimelineId>,
) -> BTreeSet<TimelineId> {
    let attempt = |(tenant, timeline, _)| async move {
        if !done.contains(&timeline)
            && let Err(error) = fence(controller, (tenant, timeline), None).await
        {
            tracing::warn!(%tenant, %timeline, %error, "cannot fence a purged branch; retrying");
            return None;
        }
        Some(timeline)
    };
    let attempts = futures::stream::iter(timelines.to_vec()).map(attempt);
    attempts
        .buffer_unordered(AT_A_TIME)
        .filter_map(std::future::ready)
        .collect()
        .await
}

/// A late call does no harm, because `lsn` never rises.
async fn trim(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
    lsn: Lsn,
) -> anyhow::Result<()> {
    let (members, owners) = {
        let state = controller.raft.state();
        let found = state.tenants.get(&tenant).context("its tenant is purged")?;
        ensure!(found.split.is_empty(), "its tenant is being split");
        let owners = found
            .shards_in_force()
            .map(|(shard, owner)| Some((shard, owner.generation, state.address(owner.node)?.to_owned())));
        (
            Members::find(&state, tenant, timeline).context("it is deleted")?,
            owners
                .collect::<Option<Vec<_>>>()
                .context("a shard has no pageserver")?,
        )
    };
    let end = members
        .final_lsn(&controller.nodes)
        .await
        .context("it may have a writer")?;
    let shards = owners.len();
    let calls = owners.into_iter().map(|(shard, generation, address)| async move {
        let mut request = v1::TrimTimelineRequest::default();
        request.shard = Some(convert::shard_ref(tenant, shard));
        request.timeline = timeline.0.to_vec().into();
        (request.generation, request.keep_lsn, request.end_lsn) = (generation.0, lsn.0, end.0);
        let call = async |channel| TimelineTrimsClient::new(channel).trim_timeline(request).await;
        controller.nodes.call(&address, PAGESERVER_TIMEOUT, call).await
    });
    for response in join_all(calls).await {
        ensure!(response?.trimmed, "a shard has not finished");
    }
    Log::of(controller)
        .propose_table(TableChange::Ancestry(
            tenant,
            timeline,
            AncestryChange::Trimmed { lsn, shards },
        ))
        .await?;
    tracing::info!(%tenant, %timeline, %lsn, "trimmed a purged branch to its last branch point");
    Ok(())
}
