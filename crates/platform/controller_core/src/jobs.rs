//! Decisions on the requests that a lake worker makes for a job.

use lakebed_lake_spec::{Spec, Status as JobStatus};
use lakebed_placement::lake::{COPY_BRANCH, Claim, CopyState, CopyStep, Job, LakeRejection};
use lakebed_placement::{State, TenantState};
use lakebed_proto::v1;
use lakebed_types::{Epoch, Generation, TenantId};
use tonic::Status;

use crate::progress;
use crate::workers::Workers;

/// The error of a failed copy as JSON. It must fit in a command.
const MAX_REASON_BYTES: usize = 250 << 10;

/// Keeps a worker that knows no epochs from the compute of a recovered job: its export would keep the discarded commits.
pub fn check_epoch(request: &tonic::Request<v1::ResolveLakeEndpointRequest>) -> Result<(), Status> {
    let generation = request.get_ref().claim.map_or(0, |claim| claim.generation);
    if lakebed_proto::epoch::of(request)? < Epoch::of(Generation(generation)) {
        return Err(Status::failed_precondition(
            "the job's branch was recovered from object storage, which this lake worker's release cannot handle; upgrade the worker",
        ));
    }
    Ok(())
}

/// As much of the error of a failed copy as can be stored.
pub fn storable(reason: String) -> String {
    let status = JobStatus {
        error: Some(reason),
        ..JobStatus::default()
    };
    let mut reason = status.bounded().error.unwrap_or_default();
    while serde_json::json!(reason).to_string().len() > MAX_REASON_BYTES {
        reason.truncate(reason.floor_char_boundary(reason.len() / 10 * 9));
        reason.push('…');
    }
    reason
}

/// The tenant that a running copy has created, if any.
pub fn copy_tenant(state: &State, claim: Claim) -> Result<Option<TenantId>, LakeRejection> {
    match state.claimed_job(claim)?.1.copy {
        CopyState::Running(tenant) => Ok(tenant),
        _ => Err(LakeRejection::OutOfOrder),
    }
}

/// The tenant for a masked copy. `None` while an earlier one of that name is being deleted.
pub fn tenant_to_create(
    state: &State,
    claim: Claim,
) -> Result<Option<v1::CreateTenantRequest>, LakeRejection> {
    let (job, own) = (state.claimed_job(claim)?.1, copy_tenant(state, claim)?);
    let (Spec::Copy(copy), Some(source)) = (&job.spec, state.tenants.get(&job.tenant)) else {
        return Err(LakeRejection::OutOfOrder);
    };
    match state.find_tenant(&copy.tenant).filter(|(id, _)| Some(*id) != own) {
        Some((_, other)) if other.state == TenantState::Deleting => return Ok(None),
        Some((_, other)) => {
            return Err(LakeRejection::TenantExists(other.name.clone()));
        }
        None => {}
    }
    let safekeepers = source
        .timelines
        .get(&job.timeline)
        .map(|found| found.safekeepers.to_stay().len());
    Ok(Some(v1::CreateTenantRequest {
        name: copy.tenant.clone(),
        branch: COPY_BRANCH.to_owned(),
        shards: source.shards.len() as u32,
        safekeepers: safekeepers.unwrap_or_default() as u32,
        retention: None,
        encryption_key: source
            .encryption
            .iter()
            .map(|known| known.key.uri.as_str())
            .collect(),
    }))
}

/// The worker repeats its request until its last report has reached this leader, so no notice is lost.
pub fn last_step(workers: &Workers, job: &Job) -> Result<CopyStep, Status> {
    let summary = match job.copy {
        CopyState::Running(Some(_)) => progress::summary(workers, job),
        // The step is repeated or out of order.
        _ => Some(Vec::new()),
    };
    let unreported = || Status::unavailable("the worker has not reported that the copy is complete");
    summary.map(CopyStep::Publish).ok_or_else(unreported)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_worker_gets_no_compute_for_a_recovered_job() {
        let message = |generation| v1::ResolveLakeEndpointRequest {
            claim: Some(v1::LakeClaim { job: 1, generation }),
            target: false,
        };
        let recovered = message(Epoch::new(2).first_generation().0 + 1);
        check_epoch(&tonic::Request::new(message(7))).unwrap();
        check_epoch(&tonic::Request::new(recovered)).unwrap_err();
        check_epoch(&lakebed_proto::epoch::request(recovered, Epoch::new(2))).unwrap();
    }
}
