//! The steps of a masked copy that [renews](lakebed_placement::renewals) its tenant. The worker cannot tell them from a first copy's.

use lakebed_controller_core::progress;
use lakebed_placement::lake::{COPY_BRANCH, Claim, LakeRejection};
use lakebed_placement::operation::{Kind, Primary};
use lakebed_placement::renewals::{RenewalChange, Root};
use lakebed_placement::replicated::TableChange;
use lakebed_proto::v1;
use lakebed_proto::v1::advance_lake_copy_request::Imported;
use lakebed_types::{Lsn, TenantId, TimelineId};
use tonic::Status;

use super::restore::plan_reset;
use crate::base::controller::Controller;
use crate::base::wire::lake;
use crate::base::{Result, random_id};
use crate::work::followers::freshness;
use crate::work::{BranchPoints, Log, Views, operations};

pub(super) async fn commit(log: Log<'_>, change: RenewalChange) -> Result<lakebed_placement::Outcome> {
    log.commit_table(TableChange::Renewal(change.into())).await
}

/// The tenant that a job renews, unless it is to create one.
pub(super) fn target(controller: &Controller, claim: Claim) -> Option<TenantId> {
    let state = controller.raft.state();
    controller.raft.tables().renewals().get(claim.job)?.target(&state)
}

pub(super) fn root(controller: &Controller, claim: Claim) -> Option<Root> {
    controller.raft.tables().renewals().root(claim)
}

pub(super) async fn begin(
    controller: &Controller,
    claim: Claim,
    tenant: TenantId,
) -> Result<v1::CreateTenantResponse> {
    let views = Views::of(controller);
    let main = views.branch_ref(&tenant.to_string(), COPY_BRANCH).await?;
    let safekeepers = BranchPoints::of(controller)
        .safekeepers(tenant, main.timeline)
        .await?;
    commit(
        Log::of(controller),
        RenewalChange::Begin(claim, TimelineId(random_id()?), safekeepers),
    )
    .await?;
    let root = root(controller, claim).ok_or_else(|| lake::refused(LakeRejection::Superseded))?;
    Ok(v1::CreateTenantResponse {
        existed: true,
        tenant: Some(views.get_tenant(&tenant.to_string()).await?),
        branch: Some(views.timeline_info(tenant, root.timeline).await?),
    })
}

pub(super) async fn imported(
    controller: &Controller,
    claim: Claim,
    root: Root,
    imported: Imported,
) -> Result<()> {
    let log = Log::of(controller);
    let cluster = log.admit_cluster(imported.cluster.as_ref()).await?;
    // Each `initdb` makes another cluster.
    if !log.state().has_branch_versions() {
        log.check_branch_versions()?;
    }
    commit(
        log,
        RenewalChange::Imported(
            claim,
            cluster,
            Lsn(imported.start_lsn),
            Lsn(imported.last_record_start),
        ),
    )
    .await?;
    Views::of(controller)
        .active_branch(root.tenant, root.timeline)
        .await
        .map(drop)
}

/// Resets `main` from the root, and ends the job's run. Idempotent.
pub(super) async fn publish(
    controller: &Controller,
    claim: Claim,
    root: Root,
) -> Result<lakebed_placement::Outcome> {
    let (log, views, tenant) = (
        Log::of(controller),
        Views::of(controller),
        root.tenant.to_string(),
    );
    let summary = log.look(|state| {
        let (_, job) = state.claimed_job(claim).map_err(lake::refused)?;
        freshness::summarize(controller, job, progress::summary)
            .ok_or_else(|| Status::unavailable("the worker has not reported that the copy is complete"))
    });
    let summary = summary.await?;
    let from = views.timeline_info(root.tenant, root.timeline).await?.name;
    if !root.is_filled {
        operations::computes::stop(
            controller,
            &views.branch_ref(&tenant, &from).await?,
            Primary::Running,
        )
        .await?;
        commit(log, RenewalChange::Filled(claim)).await?;
    }
    operations::await_turn(controller, views.branch_ref(&tenant, COPY_BRANCH).await?.timeline).await;
    let main = views.branch_ref(&tenant, COPY_BRANCH).await?;
    if views.timeline_info(root.tenant, main.timeline).await?.parent != root.timeline.0[..] {
        let request = v1::ResetBranchRequest {
            branch: COPY_BRANCH.to_owned(),
            from,
            ..Default::default()
        };
        let plan = async {
            let mut operation = plan_reset(controller, &tenant, &request, None).await?;
            // Commits on the previous copy remain in a backup for one interval.
            operation.keep_for_seconds = views.job_interval(claim.job).map(u64::from);
            if let Kind::Reset(new) = &mut operation.kind {
                new.discard = false;
            }
            Ok(operation)
        };
        operations::run(controller, &tenant, None, plan).await?;
    }
    commit(log, RenewalChange::Publish(claim, summary)).await
}
