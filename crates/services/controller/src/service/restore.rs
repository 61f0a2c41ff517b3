//! A branch goes on from an earlier position, or from the head of another branch, in place.
//!
//! The position becomes a branch point like any other; then, in one command, the branch's name moves to the new timeline and
//! the timeline until now gets another name. So nothing is lost, and restoring again undoes it.

use std::time::Duration;

use lakebed_controller_core::handover::Handover;
use lakebed_controller_core::writers::QUIET;
use lakebed_placement::{Change, Command, Name, Rejection, RequestTag, TimelineState};
use lakebed_proto::v1;
use lakebed_proto::v1::restore_branch_request::At as WireAt;
use lakebed_types::{Lsn, TenantId, TimelineId};
use tonic::{Response, Status};

use super::activation::{conclude_activation, settle_activation};
use super::branches::{earlier, propose_once, request_tag};
use super::deletion::purge_time;
use super::endpoints::handover::{conclude_handover, finish_earlier_handover, is_transient, passwords_lost};
use super::endpoints::pause::{Paused, pause_primary, release_fixed_endpoints, resume_primary};
use super::endpoints::release_endpoints;
use super::{AgentCalls, BranchPoints, Log, Result, Views, random_id};
use crate::branch_point::At;
use crate::controller::Controller;
use crate::controller::work::Hold;
use crate::in_use::Members;
use crate::inheritance::{options_of, primary_of};
use crate::leader::maintenance::yield_to_compute;
use crate::raft_node::unix_micros;
use crate::restored::Target;
use crate::{activation, inheritance, notices, rfc3339, wire};

const DISCONNECT_TIME: Duration = Duration::from_millis(500);

pub async fn restore_branch(
    controller: &Controller,
    request: v1::RestoreBranchRequest,
) -> Result<Response<v1::RestoreBranchResponse>> {
    let log = Log::of(controller);
    let points = BranchPoints::of(controller);
    // No default here: what is changed has to be named.
    let Target {
        name,
        timeline: expected,
        activate,
    } = Target::decode(&request.branch)?;
    let at = match request.at {
        Some(WireAt::AtLsn(lsn)) => At::Lsn(Lsn(lsn)),
        Some(WireAt::AtUnixMicros(micros)) => At::Time(micros),
        None => {
            return Err(Status::invalid_argument("a restore needs a target time or LSN"));
        }
    };
    let now = unix_micros();
    let keep_as = match request.keep_as.as_str() {
        "" => before(&name, now)?,
        told => wire::name(told)?,
    };
    let tag = request_tag(
        &request.request_id,
        &v1::RestoreBranchRequest {
            tenant: String::new(),
            ..request.clone()
        },
    );
    if let Some((tenant, timeline, Some(of))) = earlier(log, &request.tenant, tag.as_ref()).await? {
        // The first request's record may be carried out already, and the branch isolated again since.
        let has_record = primary_of(&controller.raft.state(), tenant, timeline).is_some();
        let activate_as = (activate && !has_record).then_some(&name);
        return restored(
            controller,
            tenant,
            timeline,
            of,
            activate_as,
            Vec::new(),
            Paused::default(),
        )
        .await;
    }
    let (state, id, of) = log.look(|state| {
            let (id, tenant) = wire::tenant(state, &request.tenant)?;
            let (of, timeline) = wire::branch(tenant, &name)?;
            // The command checks `of` again.
            if expected.is_some_and(|expected| expected != of) {
                return Err(Status::failed_precondition(format!(
                    "branch '{name}' has been restored, reset or replaced since you read it; reload and choose the moment again"
                )));
            }
            if tenant.branches.contains_key(&keep_as) {
                return Err(wire::rejected(&Rejection::BranchExists(keep_as.clone())));
            }
            if timeline.state != TimelineState::Active {
                return Err(wire::rejected(&Rejection::TimelineIs {
                    timeline: of,
                    state: timeline.state,
                }));
            }
            Ok((state.lineage(id, of), id, of))
        })
        .await?;
    if activate {
        // A leader of an earlier release would ignore the record.
        log.begin_records().await?;
    }
    let point = points.find(&state, id, of, at).await?;
    let safekeepers = points.safekeepers(id, point.parent).await?;
    let timeline = TimelineId(random_id()?);
    let _attended = controller.endpoints.attend(timeline);
    let handover = Handover::new(of, timeline, false);
    let command = Command::RestoreBranch {
        tenant: id,
        name: name.clone(),
        of,
        keep_as: keep_as.clone(),
        timeline,
        parent: point.parent,
        lsn: point.lsn,
        last_record: point.last_record,
        safekeepers: Some(safekeepers),
    };
    let tag = tag.map(|tag| RequestTag {
        replaced: Some(of),
        ..tag
    });
    let switch = |_| propose_once(log, command, (id, timeline), tag);
    let (timeline, problems, paused) =
        replace(controller, (id, &name), timeline, handover, activate, switch).await?;
    tracing::info!(tenant = %id, branch = %name, %timeline, lsn = %point.lsn, %keep_as, "branch restored");
    restored(
        controller,
        id,
        timeline,
        of,
        activate.then_some(&name),
        problems,
        paused,
    )
    .await
}

pub async fn reset_branch(
    controller: &Controller,
    request: v1::ResetBranchRequest,
) -> Result<Response<v1::RestoreBranchResponse>> {
    let log = Log::of(controller);
    let views = Views::of(controller);
    let points = BranchPoints::of(controller);
    let name = wire::name(&request.branch)?;
    let kept = (!request.keep_as.is_empty())
        .then(|| wire::name(&request.keep_as))
        .transpose()?;
    let found = log.look(|state| {
        let (id, tenant) = wire::tenant(state, &request.tenant)?;
        let (of, _) = wire::branch(tenant, &name)?;
        let source = match request.from.as_str() {
            "" => state.reset_source(id, of).map_err(|reason| {
                Status::failed_precondition(format!(
                    "branch '{name}' {reason}; name the branch to reset it from, with --from"
                ))
            })?,
            from => wire::branch(tenant, &wire::name(from)?)?.0,
        };
        if source == of {
            return Err(Status::invalid_argument(format!(
                "branch '{name}' cannot be reset from itself"
            )));
        }
        let merged = inheritance::settings(options_of(state, id, of), options_of(state, id, source));
        wire::endpoints::changed(merged, v1::EndpointChange::default()).map_err(|status| {
            Status::failed_precondition(format!(
                "the endpoint of branch '{name}' cannot inherit settings: {}",
                status.message()
            ))
        })?;
        // Scripts may reset a branch twice in one second.
        let mut generated = (0..).map(|seconds| before(&name, unix_micros() + seconds * 1_000_000));
        let free = generated.find(|name| !name.as_ref().is_ok_and(|name| tenant.branches.contains_key(name)));
        let keep_as = kept
            .clone()
            .map(Ok)
            .or(free)
            .ok_or_else(|| Status::internal("no name is free"))??;
        if tenant.branches.contains_key(&keep_as) {
            return Err(wire::rejected(&Rejection::BranchExists(keep_as)));
        }
        Ok((
            state.lineage(id, source),
            id,
            (of, source),
            keep_as,
            purge_time(&controller.config, state, false),
        ))
    });
    let (lineage, id, (of, source), keep_as, purge_unix_micros) = found.await?;
    let point = points.find(&lineage, id, source, At::Head).await?;
    let safekeepers = points.safekeepers(id, point.parent).await?;
    let timeline = TimelineId(random_id()?);
    let _attended = controller.endpoints.attend(timeline);
    let handover = Handover::new(of, source, kept.is_none());
    let restore = Box::new(Command::RestoreBranch {
        tenant: id,
        name: name.clone(),
        of,
        keep_as,
        timeline,
        parent: point.parent,
        lsn: point.lsn,
        last_record: point.last_record,
        safekeepers: Some(safekeepers),
    });
    let switch = |is_needed: bool| async move {
        let discard = kept.is_none() && !is_needed;
        log.propose(Change::ResetBranch {
            restore,
            discard,
            purge_unix_micros,
        })
        .await?;
        Ok(timeline)
    };
    let (_, mut problems, paused) =
        replace(controller, (id, &name), timeline, handover, false, switch).await?;
    tracing::info!(tenant = %id, branch = %name, %timeline, lsn = %point.lsn, "branch reset");
    let branch = views.active_branch(id, timeline).await?;
    problems.extend(conclude_handover(controller, id, timeline).await);
    problems.extend(resume_primary(controller, &branch.endpoint, paused, false).await);
    controller.backed_up().await;
    let reset = v1::RestoreBranchResponse {
        branch: Some(branch),
        // Without a grace period it may be gone already.
        before: views
            .timeline_info(id, of)
            .await
            .ok()
            .filter(|before| !before.name.is_empty()),
    };
    Ok(notices::respond(reset, problems))
}

/// Vacates a branch, records its handover to `timeline` and calls `switch`, which is told whether the previous state is
/// still needed. Returns the branch's new timeline, notices, and the primary to resume.
async fn replace<F: Future<Output = Result<TimelineId>>>(
    controller: &Controller,
    (tenant, name): (TenantId, &Name),
    timeline: TimelineId,
    mut handover: Handover,
    activate: bool,
    switch: impl FnOnce(bool) -> F,
) -> Result<(TimelineId, Vec<String>, Paused)> {
    let (of, mut problems) = (handover.previous, Vec::new());
    Log::of(controller).begin_records_if_possible().await?;
    let mut failure = finish_earlier_handover(controller, tenant, of, &mut problems).await?;
    let _hold = controller.endpoints.hold(of);
    let paused = pause_primary(controller, tenant, of).await?;
    vacate(controller, (tenant, name), of).await?;
    release_fixed_endpoints(controller, tenant, of).await;
    // At generation 0, no agent has ever run it.
    let primary =
        primary_of(&controller.raft.state(), tenant, of).filter(|(_, endpoint)| endpoint.generation > 0);
    if let (Some((endpoint, _)), None) = (&primary, &failure) {
        failure = controller.place_endpoint(endpoint.as_str()).await.err();
    }
    problems.extend(failure.as_ref().map(passwords_lost));
    if primary.is_none() || failure.is_some() {
        (handover.passwords, handover.discard) = (false, false);
    }
    let recorded = controller.edit_primary(tenant, of, |_, options| {
        handover.write(options, timeline);
        activation::record(options, timeline, activate.then_some(name));
    });
    recorded.await.map_err(wire::not_proposed)?;
    let major = |timeline| {
        Some(
            controller
                .raft
                .state()
                .cluster_of(tenant, timeline)?
                .postgres_major
                .major(),
        )
    };
    let old = major(of);
    let switched = switch(handover.passwords).await;
    if switched.as_ref().is_err_and(|status| !is_transient(status)) {
        // A record that stays behind has no effect, and the next handover drops it.
        let _ = controller
            .edit_primary(tenant, of, |_, options| {
                Handover::remove(options, timeline);
                activation::record(options, timeline, None);
            })
            .await;
    }
    let timeline = switched?;
    if let Some((old, new)) = old.zip(major(timeline)).filter(|(old, new)| old != new) {
        problems.push(format!(
            "branch '{name}' now runs Postgres {new} instead of {old}"
        ));
    }
    Ok((timeline, problems, paused))
}

/// Stops a branch's endpoints and keeps them from waking. Refuses while any other compute runs on it; one that starts after
/// this asks for the name once more.
pub async fn vacate<'a>(
    controller: &'a Controller,
    (tenant, name): (TenantId, &Name),
    timeline: TimelineId,
) -> Result<Hold<'a>> {
    let hold = controller.endpoints.hold(timeline);
    release_endpoints(
        Log::of(controller),
        Views::of(controller),
        AgentCalls::of(controller),
        tenant,
        timeline,
    )
    .await?;
    check_unused(controller, (tenant, name), timeline).await?;
    Ok(hold)
}

async fn restored(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
    before: TimelineId,
    activate_as: Option<&Name>,
    mut problems: Vec<String>,
    paused: Paused,
) -> Result<Response<v1::RestoreBranchResponse>> {
    let views = Views::of(controller);
    let _attended = controller.endpoints.attend(timeline);
    let branch = views.active_branch(tenant, timeline).await?;
    match activate_as {
        Some(name) => problems.extend(conclude_activation(controller, tenant, timeline, name).await?),
        None => settle_activation(controller, tenant, timeline).await?,
    }
    problems.extend(conclude_handover(controller, tenant, timeline).await);
    problems.extend(resume_primary(controller, &branch.endpoint, paused, activate_as.is_some()).await);
    controller.backed_up().await;
    let restored = v1::RestoreBranchResponse {
        branch: Some(branch),
        before: Some(views.timeline_info(tenant, before).await?),
    };
    Ok(notices::respond(restored, problems))
}

/// Refuses while a compute, or another proposer, is connected to the safekeepers of a branch.
pub async fn check_unused(
    controller: &Controller,
    (tenant, name): (TenantId, &Name),
    timeline: TimelineId,
) -> Result<()> {
    let members = Log::of(controller)
        .look(|state| Ok(Members::find(state, tenant, timeline)))
        .await?;
    let members = members.ok_or_else(|| wire::rejected(&Rejection::NoTimeline(timeline)))?;
    let mut used = members.have_proposer(&controller.nodes).await;
    // It may be the leader's own maintenance proposer, which takes a moment to disconnect.
    if used == Ok(true) && !controller.core().writers.was_seen(timeline, QUIET) {
        yield_to_compute(controller, timeline);
        tokio::time::sleep(DISCONNECT_TIME).await;
        used = members.have_proposer(&controller.nodes).await;
    }
    match used {
        Ok(false) => Ok(()),
        Ok(true) if members.stay_without_writer(&controller.nodes).await => Ok(()),
        Ok(true) => Err(Status::failed_precondition(format!(
            "a `lakebed compute` or `lakebed wal-client` process that no agent manages runs on branch '{name}': stop it first"
        ))),
        Err(reasons) => Err(Status::unavailable(format!(
            "too few safekeepers of branch '{name}' reported whether a compute runs on it: {reasons}; try again"
        ))),
    }
}

/// The name of what a branch was until now.
pub fn before(name: &Name, now_unix_micros: i64) -> Result<Name> {
    let time: String = rfc3339::format(now_unix_micros)
        .chars()
        .filter(|c| c.is_ascii_alphanumeric())
        .collect();
    name.with_suffix(&format!("-before-{time}"))
        .map_err(|error| Status::invalid_argument(error.to_string()))
}
