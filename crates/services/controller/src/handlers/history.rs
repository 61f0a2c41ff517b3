//! The history of a branch: its restores, resets and upgrades, and the timeline and LSN that a time means.

use lakebed_placement::history::{Event, Period};
use lakebed_placement::{Rejection, Tenant, TimelineState};
use lakebed_proto::v1;

use crate::base::branch_point::At;
use crate::base::controller::Controller;
use crate::base::{Result, wire};
use crate::work::{BranchPoints, Log, Views};

/// The most events in a response.
const MAX_EVENTS: usize = 1000;

pub async fn resolve_time(
    log: Log<'_>,
    views: Views<'_>,
    points: BranchPoints<'_>,
    request: v1::ResolveTimeRequest,
) -> Result<v1::ResolvedTime> {
    let found = log.look(|state| {
        let (id, tenant) = wire::tenant(state, &request.tenant)?;
        let timeline = match request.branch.parse() {
            Ok(timeline) => timeline,
            Err(_) => wire::branch_by_any_name(state, tenant, &wire::branch_name(&request.branch)?)?.0,
        };
        match tenant.timelines.get(&timeline).map(|found| found.state) {
            Some(TimelineState::Active) => Ok((state.lineage(id, timeline), id, timeline)),
            Some(state) => Err(wire::rejected(&Rejection::TimelineIs { timeline, state })),
            None => Err(wire::rejected(&Rejection::NoTimeline(timeline))),
        }
    });
    let (lineage, tenant, timeline) = found.await?;
    let point = points
        .find(&lineage, tenant, timeline, At::Time(request.unix_micros))
        .await?;
    let mut resolved = v1::ResolvedTime::default();
    resolved.holder = Some(views.timeline_info(tenant, point.parent).await?);
    (resolved.lsn, resolved.last_record_start) = (point.lsn.0, point.last_record.0);
    Ok(resolved)
}

pub async fn get_branch_history(
    controller: &Controller,
    request: v1::GetBranchHistoryRequest,
) -> Result<v1::BranchHistory> {
    let name = wire::branch_name(&request.branch)?;
    let found = Log::of(controller).look(|state| {
        let (id, tenant) = wire::tenant(state, &request.tenant)?;
        let timeline = wire::branch_by_any_name(state, tenant, &name)?.0;
        let history = controller.raft.tables().history(state, id, timeline);
        let mut response = v1::BranchHistory::default();
        response.since_unix_micros = history.since().unwrap_or_default();
        let events = history.events().take(MAX_EVENTS);
        response.events = events
            .map(|(event, ended)| describe(tenant, event, ended))
            .collect();
        Ok(response)
    });
    found.await
}

fn describe(tenant: &Tenant, event: &Event, ended: Option<&Period>) -> v1::HistoryEvent {
    let mut info = v1::HistoryEvent::default();
    info.unix_micros = event.unix_micros;
    info.kind = event.cause.as_str().to_owned();
    info.lsn = event.lsn.0;
    info.as_of_unix_micros = event.as_of_unix_micros.unwrap_or_default();
    info.source = event.source.as_ref().map(ToString::to_string).unwrap_or_default();
    info.postgres_major = event.postgres_major;
    if let Some(previous) = event.previous {
        info.previous_timeline = previous.0.to_vec().into();
        info.previous_name = tenant
            .name_of(previous)
            .map(ToString::to_string)
            .unwrap_or_default();
    }
    info.previous_readable = ended.is_some_and(Period::has_end);
    info
}
