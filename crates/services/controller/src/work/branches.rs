//! Creates a branch.

use lakebed_controller_core::operations::repeated;
use lakebed_placement::records::BranchRef;
use lakebed_placement::records::succession::NewBranch;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Change, Command, Name, Rejection, RequestTag, TenantState, TimelineState};
use lakebed_proto::v1;
use lakebed_proto::v1::create_branch_request::At as WireAt;
use lakebed_types::{Lsn, TenantId, TimelineId};
use tonic::Status;

use super::start_checks::check_new_branch;
use super::{BranchPoints, Log, Views};
use crate::base::branch_point::At;
use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::base::{Result, random_id, wire};

pub async fn create_branch(
    controller: &Controller,
    owner: Option<Name>,
    request: v1::CreateBranchRequest,
) -> Result<v1::BranchInfo> {
    let (log, views, points) = (
        Log::of(controller),
        Views::of(controller),
        BranchPoints::of(controller),
    );
    let (name, from) = (wire::name(&request.name)?, wire::branch_name(&request.from)?);
    let at = match request.at {
        None | Some(WireAt::AtHead(_)) => At::Head,
        Some(WireAt::AtLsn(lsn)) => At::Lsn(Lsn(lsn)),
        Some(WireAt::AtUnixMicros(micros)) => At::Time(micros),
    };
    let expires_unix_micros = expires(request.ttl_seconds);
    let tag = request_tag(
        &request.request_id,
        &v1::CreateBranchRequest {
            tenant: String::new(),
            ..request.clone()
        },
    );
    if let Some((tenant, timeline, _)) = earlier(log, &request.tenant, tag.as_ref()).await? {
        return views.active_branch(tenant, timeline).await;
    }
    // Asked of a copy, so that the log goes on while nodes answer; what changes meanwhile is checked when the
    // command is applied.
    let (state, id, parent) = log
        .look(|state| {
            let (id, tenant) = wire::tenant(state, &request.tenant)?;
            if tenant.branches.contains_key(&name) {
                return Err(wire::rejected(&Rejection::BranchExists(name.clone())));
            }
            let (parent, timeline) = match wire::branch(tenant, &from) {
                Ok(found) => found,
                Err(_) if tenant.state == TenantState::Deleting => {
                    return Err(wire::rejected(&Rejection::TenantIs {
                        name: tenant.name.clone(),
                        state: tenant.state,
                    }));
                }
                Err(error) => return Err(error),
            };
            if timeline.state != TimelineState::Active {
                return Err(wire::rejected(&Rejection::TimelineIs {
                    timeline: parent,
                    state: timeline.state,
                }));
            }
            Ok((state.lineage(id, parent), id, parent))
        })
        .await?;
    let point = points.find(&state, id, parent, at).await?;
    let safekeepers = points.safekeepers(id, point.parent).await?;
    let timeline = TimelineId(random_id()?);
    let source = BranchRef {
        tenant: id,
        name: from,
        timeline: parent,
    };
    check_new_branch(controller, &source, point.parent).await?;
    let command = Command::CreateBranch {
        tenant: id,
        name: name.clone(),
        timeline,
        parent: point.parent,
        lsn: point.lsn,
        last_record: point.last_record,
        safekeepers: Some(safekeepers),
        expires_unix_micros,
    };
    let command = match tag.clone() {
        Some(tag) => Change::Tagged {
            tag,
            command: Box::new(command),
        }
        .into(),
        None => command,
    };
    let mut turn = None;
    if let Some(tag) = &tag {
        turn = Some(controller.beginning_operation.read().await);
        controller.operations(|view| repeated(view, id, tag).map(drop))?;
    }
    let mut new = NewBranch::new(command, source);
    new.owner = owner;
    propose_creation(controller, new, point.parent).await?;
    drop(turn);
    // A concurrent repetition may have come first.
    let first = earlier(log, &id.to_string(), tag.as_ref()).await?;
    let timeline = first.map_or(timeline, |(_, created, _)| created);
    tracing::info!(tenant = %id, branch = %name, %timeline, parent = %point.parent, lsn = %point.lsn, "branch recorded");
    views.active_branch(id, timeline).await
}

/// The timeline that an earlier request with this tag created, and the one that it replaced.
pub async fn earlier(
    log: Log<'_>,
    tenant: &str,
    tag: Option<&RequestTag>,
) -> Result<Option<(TenantId, TimelineId, Option<TimelineId>)>> {
    let Some(tag) = tag else { return Ok(None) };
    log.look(|state| {
        let (id, tenant) = wire::tenant(state, tenant)?;
        match tenant.requested(&tag.id) {
            Some((_, known)) if known.arguments != tag.arguments => Err(Status::invalid_argument(
                "this request ID was used for a different request",
            )),
            found => Ok(found.map(|(timeline, known)| (id, timeline, known.replaced))),
        }
    })
    .await
}

/// Uses the oldest format that records the new branch's source.
async fn propose_creation(controller: &Controller, new: NewBranch, parent: TimelineId) -> Result<()> {
    let (log, tenant, source) = (Log::of(controller), new.source.tenant, &new.source);
    if new.owner.is_some() || source.timeline != parent && log.begin_tables_if_possible().await? {
        return log.propose_table(TableChange::Branch(new.into())).await.map(drop);
    }
    if source.timeline != parent {
        let [wanted, inherited] = [source.timeline, parent].map(|id| log.state().access_rules(tenant, id));
        if wanted != inherited {
            return Err(Status::failed_precondition(format!(
                "a branch from this point cannot get the access rules of '{}' until every controller is upgraded and running",
                source.name
            )));
        }
    } else if !log.state().is_main(tenant, parent) {
        log.begin_records_if_possible().await?;
    }
    log.propose(new.create).await.map(drop)
}

/// The tag of a request, if it has an ID.
pub fn request_tag(id: &str, arguments: &impl prost::Message) -> Option<RequestTag> {
    (!id.is_empty()).then(|| RequestTag {
        id: id.to_owned(),
        arguments: crc32c::crc32c(&arguments.encode_to_vec()),
        replaced: None,
    })
}

/// When a branch of this many seconds may be deleted; 0 is for ever.
pub fn expires(ttl_seconds: u64) -> Option<i64> {
    let micros = i64::try_from(ttl_seconds)
        .unwrap_or(i64::MAX)
        .saturating_mul(1_000_000);
    (ttl_seconds != 0).then(|| unix_micros().saturating_add(micros))
}
