//! Begins the adoption of a platform, and calls its agent.

use std::time::Duration;

use lakebed_controller_core::operations::adoption::{MAX_ORDERS, replaced};
use lakebed_controller_core::operations::{Report, status_of};
use lakebed_controller_core::platforms;
use lakebed_placement::operation::{Adoption, Kind, Operation, Phase};
use lakebed_proto::{convert, v1};
use tonic::{Code, Status};

use super::journal::Journal;
use crate::base::Result;
use crate::base::controller::Controller;
use crate::work::Views;
use crate::work::platforms::step;

const POLL: Duration = Duration::from_millis(500);

/// The endpoint's running or most recent adoption.
pub(crate) fn last(controller: &Controller, info: &v1::EndpointInfo) -> Option<(Adoption, Operation)> {
    let (tenant, _) = convert::timeline(info.timeline.as_ref()).ok()?;
    controller.operations(|view| {
        let all = view.all().filter_map(|it| Some((it.kind.adoption()?, it)));
        let own = all.filter(|(own, it)| it.branch.tenant == tenant && own.endpoint == info.name);
        let (own, operation) = own.max_by_key(|(_, it)| (it.is_running(), it.began_unix_micros))?;
        Some((own.clone(), operation.clone()))
    })
}

/// Returns after the first attempt at the order. A repeated request joins the first.
pub(crate) async fn begin(controller: &Controller, info: &v1::EndpointInfo, own: Adoption) -> Result<()> {
    let journal = Journal::of(controller);
    let branch = Views::of(controller)
        .branch_ref(&info.tenant_name, &info.branch)
        .await?;
    if let Some((other, earlier)) = last(controller, info)
        && earlier.is_running()
        && earlier.concerns(branch.timeline)
    {
        if (&other.agent, other.no_rebuild) == (&own.agent, own.no_rebuild) {
            return Ok(());
        }
        journal
            .revise(earlier.id, |context, it| Ok(replaced(context, it)))
            .await?;
    }
    let operation = super::new(branch, Kind::Adoption(own), None)?;
    let id = journal.begin(operation, None).await?;
    let is_tried = |it: &Operation| it.phase > Phase::Moving || it.obstacle.is_some();
    let tried = journal.wait_for(|| super::get(controller, id).ok().filter(is_tried));
    let message = format!("the controllers' leader has changed; see `lakebed operation show {id}`");
    let failure = tried.await.ok_or(Status::unavailable(message))?.failure;
    failure.map_or(Ok(()), |failure| Err(status_of(&failure)))
}

pub(super) async fn act(controller: &Controller, operation: &Operation, own: &Adoption) -> Result<Report> {
    let (views, name, to) = (Views::of(controller), &own.endpoint, &own.agent);
    let is_ordered = operation.phase == Phase::Resuming;
    if is_ordered {
        tokio::time::sleep(POLL).await;
    }
    let info = views.endpoint_info(name).await?;
    if controller.core().agents.address(to).is_none() {
        return Err(Status::unavailable(format!("agent {to} is not running")));
    }
    // The answer to an earlier order may have been lost.
    let is_repeated = operation.obstacle.is_some() || operation.term != controller.raft_status().term;
    if info.agent == to.as_str() && (is_ordered || is_repeated) {
        match step(controller, &info, None, Vec::new()).await {
            Ok(known) if known.running => return Ok(Report::Running),
            Ok(known) if is_ordered && known.error.is_empty() => return Ok(Report::Done),
            Ok(known) if is_ordered => return Err(Status::aborted(known.error)),
            Err(status) if status.code() != Code::NotFound => return Err(status),
            _ => {}
        }
    }
    if own.orders >= MAX_ORDERS {
        let problem = format!("agent {to} keeps restarting during the rebuild; see its log");
        return Err(Status::aborted(problem));
    }
    let moved = || {
        Status::aborted(format!(
            "endpoint {name} was moved or restored meanwhile; try again"
        ))
    };
    let change = controller.decide(|core, state| {
        let found = core.index.find(state, name)?;
        match found.timeline.0 != operation.branch.timeline {
            true => Err(moved()),
            false => platforms::adopt(&mut core.agents, found, to),
        }
    });
    if let Some(change) = change? {
        controller.assign_endpoint(change).await?;
    }
    let now = views.endpoint_info(name).await?;
    if now.timeline != info.timeline || now.agent != to.as_str() {
        return Err(moved());
    }
    let mut request = v1::AdoptPlatformRequest::default();
    request.no_rebuild = own.no_rebuild;
    step(controller, &now, Some(request), Vec::new())
        .await
        .map(|_| Report::Ordered)
}
