//! Chooses the branch of an endpoint at a point that precedes the present timeline of the requested branch.

use lakebed_controller_core::look_back::is_temporary;
use lakebed_placement::endpoint::EndpointChange;
use lakebed_placement::{Change, Command, Name, Rejection, State};
use lakebed_types::{Lsn, TenantId, TimelineId};
use tonic::{Code, Status};

use crate::branch_point::BranchPoint;
use crate::controller::Controller;
use crate::service::branches::expires;
use crate::service::{BranchPoints, Log, Result, Views, random_id};
use crate::wire;

/// The TTL and the grace period of a branch that is created for a temporary endpoint.
const TTL_SECONDS: u64 = 600;

/// The timeline that holds the point. A deleted one or a snapshot can have no endpoint, so a branch is created there instead.
pub(super) async fn host(
    controller: &Controller,
    (tenant, branch): (TenantId, &Name),
    point: BranchPoint,
    is_temporary: bool,
) -> Result<TimelineId> {
    let log = Log::of(controller);
    let ttl_seconds = if is_temporary { TTL_SECONDS } else { 0 };
    let suffix = suffix(is_temporary, point.parent, point.lsn);
    let name = branch
        .with_suffix(&suffix)
        .map_err(|error| Status::internal(error.to_string()))?;
    let existing = log.look(|state| {
        let (_, found) = wire::tenant(state, &tenant.to_string())?;
        if found.name_of(point.parent).is_some() && state.snapshot(point.parent).is_none() {
            return Ok(Some(point.parent));
        }
        match wire::branch(found, &name) {
            Ok((id, known)) if (known.parent, known.start_lsn) == (Some(point.parent), point.lsn) => {
                Ok(Some(id))
            }
            Ok(_) => Err(wire::rejected(&Rejection::BranchExists(name.clone()))),
            Err(_) => Ok(None),
        }
    });
    let timeline = match existing.await? {
        Some(holder) if holder == point.parent => return Ok(holder),
        Some(timeline) => timeline,
        None => {
            let timeline = TimelineId(random_id()?);
            let safekeepers = BranchPoints::of(controller)
                .safekeepers(tenant, point.parent)
                .await?;
            let create = Command::CreateBranch {
                tenant,
                name,
                timeline,
                parent: point.parent,
                lsn: point.lsn,
                last_record: point.last_record,
                safekeepers: Some(safekeepers),
                expires_unix_micros: expires(ttl_seconds),
            };
            log.propose(create).await?;
            timeline
        }
    };
    // Its default endpoint would admit clients with the passwords of the past.
    let primary = log.look(|state| {
        let found = wire::tenant(state, &tenant.to_string())?
            .1
            .timelines
            .get(&timeline);
        Ok(found.and_then(|found| found.primary().cloned()))
    });
    if let Some(name) = primary.await?
        && let Err(status) = log.propose(EndpointChange::Delete { name }).await
        && status.code() != Code::NotFound
    {
        return Err(status);
    }
    Views::of(controller).active_branch(tenant, timeline).await?;
    Ok(timeline)
}

fn suffix(is_temporary: bool, parent: TimelineId, lsn: Lsn) -> String {
    let word = if is_temporary { "past" } else { "at" };
    format!("-{word}-{:.8}-{:x}", parent.to_string(), lsn.0)
}

/// The deletion of a branch that exists only for this temporary endpoint. It can be undone, in case a user has adopted the branch.
pub(super) fn release(state: &State, endpoint: &str) -> Option<Change> {
    let found = state.find_endpoint(endpoint).filter(is_temporary)?;
    let ((tenant, owner), (timeline, host)) = (found.tenant, found.timeline);
    let is_generated =
        owner
            .name_of(timeline)?
            .as_str()
            .ends_with(&suffix(true, host.parent?, host.start_lsn));
    (is_generated && host.endpoints.len() == 1 && host.expires_unix_micros.is_some()).then_some(
        Change::SoftDeleteBranch {
            tenant,
            timeline,
            purge_unix_micros: expires(TTL_SECONDS)?,
        },
    )
}
