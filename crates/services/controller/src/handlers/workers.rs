//! What lake workers ask of the controllers: their jobs, the way to a compute, and the steps of a masked copy.

use lakebed_controller_core::jobs::{copy_tenant, last_step, storable, tenant_to_create};
use lakebed_controller_core::roster;
use lakebed_lake_spec::Status as JobStatus;
use lakebed_placement::endpoint::Options;
use lakebed_placement::lake::{Claim, CopyStep, Job, LakeChange, LakeRejection};
use lakebed_placement::{Command, Name, Outcome, State};
use lakebed_proto::v1;
use lakebed_proto::v1::advance_lake_copy_request::{Imported, Step};
use lakebed_transport::Caller;
use tonic::{Code, Status};

use super::lake::USE_POLICY;
use super::renewals;
use super::tenants::{create_tenant_as, finish_import_as};
use crate::base::Result;
use crate::base::audit::Entry;
use crate::base::branch_point::At;
use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::base::wire::{self, endpoints, lake};
use crate::random;
use crate::work::followers::freshness;
use crate::work::{BranchPoints, Log};

const MAX_VERSION_BYTES: usize = 100;

fn claimed(state: &State, claim: Claim) -> Result<(&Name, &Job)> {
    state.claimed_job(claim).map_err(lake::refused)
}

pub async fn register_worker(
    controller: &Controller,
    (shares_slots, mut request): (bool, v1::RegisterLakeWorkerRequest),
) -> Result<v1::RegisterLakeWorkerResponse> {
    let log = Log::of(controller);
    let (vitals, received) = (request.vitals.take(), unix_micros());
    let info = request.worker.clone().unwrap_or_default();
    let name = wire::name(&info.name)?;
    wire::zone(&info.zone)?;
    if info.max_jobs == 0 || info.version.len() > MAX_VERSION_BYTES {
        return Err(Status::invalid_argument(format!(
            "max_jobs must be at least 1, and version have at most {MAX_VERSION_BYTES} bytes"
        )));
    }
    let mut reports = Vec::new();
    for report in &request.reports {
        let status = (!report.status.is_empty()).then(|| serde_json::from_str::<JobStatus>(&report.status));
        let status = status
            .transpose()
            .map_err(|_| Status::invalid_argument("a report's status is not valid"))?;
        reports.push((lake::claim(report.claim.as_ref())?, status, report.removed));
    }
    // An answer from a deposed leader would stop jobs.
    let changes = log.look(|state| {
        let workers = &mut controller.core().workers;
        if !workers.is_alive(&name) && !request.stopping {
            tracing::info!(worker = %name, "lake worker registered");
        }
        workers.heartbeat_with(&name, &request, shares_slots)?;
        let mut changes = Vec::new();
        for (claim, status, removed) in reports {
            let own = state.claimed_job(claim).ok();
            let Some((_, job)) = own.filter(|(_, job)| job.worker.as_ref() == Some(&name)) else {
                continue;
            };
            changes.extend(workers.report(job, status, removed));
        }
        Ok(changes)
    });
    let changes = changes.await?;
    controller
        .core()
        .roster
        .record(roster::name("lake", &name), vitals, received);
    for change in changes {
        match log.propose(change).await {
            // The claim has just become outdated.
            Err(status) if status.code() == Code::FailedPrecondition => {}
            other => drop(other?),
        }
    }
    let state = controller.raft.state();
    let own = state.jobs().filter(|(_, job)| {
        !request.stopping && job.worker.as_ref() == Some(&name) && state.halt(job).is_none()
    });
    let jobs = own
        .filter_map(|found| assignment(controller, &state, found, &request.reports))
        .collect();
    let cluster = state
        .version()
        .map(|version| version.cluster.clone())
        .unwrap_or_default();
    Ok(v1::RegisterLakeWorkerResponse { jobs, cluster })
}

/// None if the worker would start the job without its mask key. A job that it reports has the key already.
fn assignment(
    controller: &Controller,
    state: &State,
    (name, job): (&Name, &Job),
    reports: &[v1::LakeReport],
) -> Option<v1::LakeAssignment> {
    let claim = Some(v1::LakeClaim {
        job: job.id,
        generation: job.generation,
    });
    let key = controller.mask_keys.of_job(state, job).and_then(Result::ok);
    let lacks_key = key.is_none() && job.spec.policy().is_some() && !job.deleting;
    if lacks_key && reports.iter().all(|report| report.claim != claim) {
        return None;
    }
    Some(v1::LakeAssignment {
        claim,
        name: name.to_string(),
        spec: match job.deleting {
            // A worker of any release can clean up.
            true => lake::json(&job.spec),
            false => state.job_definition(job).encode(),
        },
        refreshes: job.refreshes,
        refreshed: job.refreshed,
        deleting: job.deleting,
        mask_key: key.map(|key| key.0.to_vec()).unwrap_or_default().into(),
        endpoint: state.job_endpoint(job).map(|found| controller.describe(found)),
        target: state.copy_endpoint(job).map(|found| controller.describe(found)),
    })
}

pub async fn resolve_job_endpoint(
    controller: &Controller,
    request: v1::ResolveLakeEndpointRequest,
) -> Result<v1::EndpointInfo> {
    let claim = lake::claim(request.claim.as_ref())?;
    let name = Log::of(controller).look(|state| {
        let (name, job) = claimed(state, claim)?;
        let found = match request.target {
            true => state.copy_endpoint(job),
            false => state.job_endpoint(job),
        };
        match found.filter(|_| state.halt(job).is_none()) {
            Some(found) => Ok(found.name.to_string()),
            None => Err(Status::not_found(format!(
                "lake job '{name}' has no such endpoint at present"
            ))),
        }
    });
    let name = name.await?;
    controller.place_endpoint(&name).await
}

pub async fn advance_copy(
    controller: &Controller,
    caller: &Caller,
    request: v1::AdvanceLakeCopyRequest,
) -> Result<v1::AdvanceLakeCopyResponse> {
    let log = Log::of(controller);
    let claim = lake::claim(request.claim.as_ref())?;
    controller.read_barrier().await?;
    let (mut created, root) = (None, renewals::root(controller, claim));
    match request.step {
        None => return Err(Status::invalid_argument("the request has no step")),
        Some(Step::Begin(_)) => begin_copy(controller, caller, claim).await?,
        Some(Step::CreateTenant(_)) => {
            created = Some(match renewals::target(controller, claim) {
                Some(tenant) => renewals::begin(controller, claim, tenant).await?,
                None => create_copy_tenant(controller, claim).await?,
            })
        }
        Some(Step::Imported(imported)) => match root {
            Some(root) => renewals::imported(controller, claim, root, imported).await?,
            None => finish_copy_import(controller, claim, imported).await?,
        },
        Some(Step::Publish(_)) => match root {
            Some(root) => {
                let publish = Box::pin(renewals::publish(controller, claim, root));
                audited(controller, caller, claim, "copy renewed", publish).await?
            }
            None => {
                let step =
                    log.look(|state| freshness::summarize(controller, claimed(state, claim)?.1, last_step));
                let publish = log.commit(LakeChange::Copy(claim, step.await?));
                audited(controller, caller, claim, "copy completed", publish).await?
            }
        },
        Some(Step::Fail(reason)) => {
            let step = CopyStep::Fail(storable(reason));
            log.commit(LakeChange::Copy(claim, step)).await?;
        }
    }
    Ok(v1::AdvanceLakeCopyResponse { created })
}

/// Finds out, once for each run of a copy, whether its source is a follower that lacks changes.
async fn check_source(controller: &Controller, claim: Claim) -> Result<()> {
    let timeline = claimed(&controller.raft.state(), claim)?.1.timeline;
    let is_known = controller.core().workers.source_warning(claim).is_some();
    if !is_known {
        let warning = freshness::warning(controller, timeline).await;
        controller.core().workers.record_source(claim, warning);
    }
    Ok(())
}

async fn begin_copy(controller: &Controller, caller: &Caller, claim: Claim) -> Result<()> {
    let log = Log::of(controller);
    let found = log.look(|state| {
        let (_, job) = claimed(state, claim)?;
        Ok((state.lineage(job.tenant, job.timeline), job.tenant, job.timeline))
    });
    let (lineage, tenant, timeline) = found.await?;
    check_source(controller, claim).await?;
    let at = freshness::lsn_with_sequences(controller, timeline)
        .await
        .map_or(At::Head, At::Lsn);
    let lsn = BranchPoints::of(controller)
        .find(&lineage, tenant, timeline, at)
        .await?
        .lsn;
    let endpoint_id = random::number().map_err(|error| Status::internal(error.to_string()))?;
    let begin = async {
        let outcome = log
            .commit(LakeChange::Copy(claim, CopyStep::Begin { lsn, endpoint_id }))
            .await?;
        // A second beginning ends the claim.
        claimed(&controller.raft.state(), claim)?;
        Ok(outcome)
    };
    audited(
        controller,
        caller,
        claim,
        &format!("copy started at {lsn}"),
        begin,
    )
    .await
}

/// Takes a step only once the audit log has it.
async fn audited(
    controller: &Controller,
    caller: &Caller,
    claim: Claim,
    result: &str,
    step: impl Future<Output = Result<Outcome>>,
) -> Result<()> {
    let log = Log::of(controller);
    let entry = log.look(|state| {
        let (name, job) = claimed(state, claim)?;
        let (tenant, branch) = lake::branch_of(state, job);
        let details = lake::audit_details(name, &job.spec, &format!("{tenant}/{branch}"));
        Ok(Entry::new(caller, USE_POLICY, &details, Some(job.tenant)))
    });
    let entry = entry.await?;
    controller.audit_begin(&entry).await?;
    let outcome = step.await;
    let status = match &outcome {
        Ok(Outcome::Applied) => Status::ok(result),
        Ok(Outcome::Unchanged) => Status::ok("repeated"),
        Err(status) => status.clone(),
    };
    controller.audit_end(entry, &status).await;
    outcome.map(drop)
}

async fn create_copy_tenant(controller: &Controller, claim: Claim) -> Result<v1::CreateTenantResponse> {
    controller.read_barrier().await?;
    let request = controller.wait_until("the deletion of an earlier tenant of that name", |state, _| {
        tenant_to_create(state, claim).map_err(lake::refused)
    });
    let request = request.await?;
    let name = wire::name(&request.name)?;
    let owned = |create| Command::from(LakeChange::Copy(claim, CopyStep::CreateTenant(Box::new(create))));
    let created = create_tenant_as(controller, request, owned).await?;
    // Another request may have taken the name meanwhile.
    let own = Log::of(controller)
        .look(|state| copy_tenant(state, claim).map_err(lake::refused))
        .await?;
    match own.zip(created.tenant.as_ref()) {
        Some((own, tenant)) if tenant.tenant == own.0[..] => Ok(created),
        _ => Err(lake::refused(LakeRejection::TenantExists(name))),
    }
}

async fn finish_copy_import(controller: &Controller, claim: Claim, imported: Imported) -> Result<()> {
    let tenant = Log::of(controller)
        .look(|state| copy_tenant(state, claim).map_err(lake::refused))
        .await?;
    let tenant = tenant.ok_or_else(|| lake::refused(LakeRejection::OutOfOrder))?;
    let change = v1::EndpointChange {
        admin_role: Some(imported.admin_role).filter(|role| !role.is_empty()),
        ..Default::default()
    };
    let admin_role = endpoints::changed(Options::default(), change)?.admin_role;
    let request = v1::FinishImportRequest {
        tenant: tenant.to_string(),
        start_lsn: imported.start_lsn,
        last_record_start: imported.last_record_start,
        cluster: imported.cluster,
        consistent_lsn: 0,
    };
    let owned = |finish| {
        let finish = Box::new(finish);
        Command::from(LakeChange::Copy(claim, CopyStep::Import { finish, admin_role }))
    };
    finish_import_as(controller, request, owned).await.map(drop)
}
