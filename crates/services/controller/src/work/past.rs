//! Chooses the branch of an endpoint at a point that precedes the present timeline of the requested branch.

use lakebed_controller_core::look_back::is_temporary;
use lakebed_placement::records::BranchRef;
use lakebed_placement::records::succession::NewBranch;
use lakebed_placement::replicated::Recall;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Change, Command, Rejection};
use lakebed_proto::convert;
use lakebed_types::TimelineId;
use tonic::Status;

use crate::base::branch_point::BranchPoint;
use crate::base::controller::Controller;
use crate::base::raft_node::Applied;
use crate::base::{Result, random_id, wire};
use crate::work::branches::expires;
use crate::work::uses::note;
use crate::work::{BranchPoints, Log, Views};

/// The TTL of a branch that is created for a temporary endpoint.
const TTL_SECONDS: u64 = 600;

/// The timeline that holds the point. A deleted one or a snapshot can have no endpoint, so a branch is created there instead.
pub(crate) async fn host(
    controller: &Controller,
    source: BranchRef,
    point: BranchPoint,
    is_temporary: bool,
) -> Result<TimelineId> {
    let log = Log::of(controller);
    let (tenant, timeline) = (source.tenant, TimelineId(random_id()?));
    let (suffix, ttl_seconds) = match is_temporary {
        true => (temporary_suffix(timeline), TTL_SECONDS),
        false => (
            format!("-at-{:.8}-{:x}", point.parent.to_string(), point.lsn.0),
            0,
        ),
    };
    let name = source
        .name
        .with_suffix(&suffix)
        .map_err(|error| Status::internal(error.to_string()))?;
    // The holder may be a backup that is about to expire, and would take the new endpoint with it.
    note(controller, Some(&convert::timeline_ref(tenant, point.parent))).await?;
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
            let mut new = NewBranch::new(create, source);
            // A default endpoint would let clients write with the passwords of the past.
            new.omits_endpoint = true;
            let result = log.commit_table(TableChange::Branch(new.clone().into())).await;
            log.past_limit(tenant, result, Recall::Branch(new.into())).await?;
            timeline
        }
    };
    Views::of(controller).active_branch(tenant, timeline).await?;
    Ok(timeline)
}

/// Temporary endpoints share no branch, because the end of one would race with the start of another.
fn temporary_suffix(timeline: TimelineId) -> String {
    format!("-past-{:.12}", timeline.to_string())
}

/// The deletion of a branch that exists only for this temporary endpoint. It is purged at once, or it would keep
/// its point readable after the purge of its parent.
pub(crate) fn release(state: &Applied<'_>, endpoint: &str) -> Option<Change> {
    let found = state
        .index
        .find_endpoint(state, &endpoint.parse().ok()?)
        .filter(is_temporary)?;
    let ((tenant, owner), (timeline, host)) = (found.tenant, found.timeline);
    let is_generated = owner
        .name_of(timeline)?
        .as_str()
        .ends_with(&temporary_suffix(timeline));
    (is_generated && host.endpoints.len() == 1 && host.expires_unix_micros.is_some()).then_some(
        Change::SoftDeleteBranch {
            tenant,
            timeline,
            purge_unix_micros: state.clock_unix_micros,
        },
    )
}
