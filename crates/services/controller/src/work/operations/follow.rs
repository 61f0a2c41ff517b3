//! The actions of the operations on a follower.

use std::time::Duration;

use lakebed_controller_core::operations::Report;
use lakebed_controller_core::operations::follow::Call;
use lakebed_placement::endpoint::EndpointName;
use lakebed_placement::followers::{Follower, FollowerChange, Stage};
use lakebed_placement::operation::follow::{Follow, Goal};
use lakebed_placement::operation::{Effect, Operation};
use lakebed_placement::records::BranchRef;
use lakebed_proposer::epoch;
use lakebed_proto::v1::{self, FeedStep};
use lakebed_types::{Lsn, TimelineId};
use tonic::{Response, Status};

use super::journal::Journal;
use super::{computes, isolation};
use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::base::in_use::Members;
use crate::base::{Result, wire};
use crate::work::followers::{self, steps, trial};
use crate::work::leader::maintenance;

/// A feed that takes longer to stop is only fenced.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a forced promotion waits for what the feed knows.
const FORCE_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) async fn act(journal: Journal<'_>, operation: &Operation, call: Call) -> Result<Report> {
    let (controller, branch) = (journal.controller, &operation.branch);
    let own = operation
        .kind
        .follow()
        .ok_or_else(|| Status::internal("the operation has no follower"))?;
    let row = match &own.goal {
        Goal::Demote(row) => (**row).clone(),
        _ => followers::get(controller, own.follower)?,
    };
    let request = async |step| {
        Ok::<_, Status>(request(
            operation,
            own,
            step,
            followers::feed(controller, &row).await?,
        ))
    };
    match call {
        Call::Rehearse => return Box::pin(rehearse(controller, operation, own, &row)).await,
        Call::EndRehearsal => trial::end(controller, &row, &operation.id.to_string()).await?,
        Call::AwaitEnd(limit) => {
            return await_end(journal, &row, request(FeedStep::AwaitEnd).await?, limit).await;
        }
        Call::HandOver(endpoint) => {
            computes::start(controller, &endpoint, steps::TIMEOUT).await?;
            return on_primary(controller, &endpoint, request(FeedStep::HandOver).await?)
                .await
                .map(Report::Notices);
        }
        Call::Stop => {
            let stop = steps::request(FeedStep::Stop, followers::feed_without_source(controller, &row));
            let stop = steps::run_on(controller, row.agent.as_ref(), stop, STOP_TIMEOUT);
            tokio::join!(stop, computes::stop_readers(controller, branch)).1?;
            if let Goal::Refresh(copy, _) = own.goal {
                // The feed's compute may still be stopping.
                let inherited = inherit_configuration(journal, branch, copy).await;
                inherited.map_err(|status| Status::unavailable(status.message()))?;
            }
        }
        Call::Fence => return fence(journal, branch, own).await.map(Report::Fenced),
        Call::FindEnd => {
            let response = steps::run_anywhere(controller, request(FeedStep::FindEnd).await?).await?;
            let (lsn, notices) = (Lsn(response.lsn), steps::notices(&response.findings)?);
            if lsn.is_valid() {
                return Ok(Report::End {
                    lsn,
                    epoch: row.epoch,
                    notices,
                });
            }
        }
        Call::Isolate => {
            isolation::read(journal, branch.tenant, branch.timeline)
                .await?
                .activate_as("")
                .await?
        }
        Call::Activate => return activate(journal, own, &row).await,
        Call::Open(endpoint) => {
            let mut notices = match row.options.logical {
                true => Vec::new(),
                false => end_lockouts(controller, &row, &endpoint).await,
            };
            let opened = on_primary(controller, &endpoint, request(FeedStep::Open).await?).await;
            notices.extend(opened.map_err(|status| {
                Status::new(
                    status.code(),
                    [&[status.message().to_owned()], &notices[..]].concat().join("; "),
                )
            })?);
            return Ok(Report::Notices(notices));
        }
        call => return Err(Status::internal(format!("no code carries out {call:?}"))),
    }
    Ok(Report::Done)
}

/// The arguments of an agent's step.
pub(crate) fn request(
    operation: &Operation,
    own: &Follow,
    step: FeedStep,
    feed: v1::Feed,
) -> v1::FeedStepRequest {
    let mut request = steps::request(step, feed);
    request.force = own.force;
    if operation.revision > 0 {
        request.request_age_ms =
            u64::try_from(unix_micros() - operation.began_unix_micros).unwrap_or(0) / 1000;
    }
    if let Goal::Promote(promotion) = &own.goal {
        request.lsn = promotion.lsn.unwrap_or_default().0;
        request.way_back_url.clone_from(&promotion.way_back_url);
        if promotion.way_back {
            request.way_back_slot = steps::WAY_BACK_SLOT.to_owned();
        }
    }
    request.lsn = operation.head.map_or(request.lsn, |head| head.0);
    request
}

async fn on_primary(
    controller: &Controller,
    endpoint: &EndpointName,
    request: v1::FeedStepRequest,
) -> Result<Vec<String>> {
    let agent = wire::name(&controller.place_endpoint(endpoint.as_str()).await?.agent)?;
    steps::notices(
        &steps::run_on(controller, Some(&agent), request, steps::TIMEOUT)
            .await?
            .findings,
    )
}

async fn rehearse(
    controller: &Controller,
    operation: &Operation,
    own: &Follow,
    row: &Follower,
) -> Result<Report> {
    let (id, way_back) = (
        operation.id.to_string(),
        matches!(&own.goal, Goal::Promote(it) if it.way_back),
    );
    // An earlier leader may have left its child.
    trial::end(controller, row, &id).await?;
    let (findings, rehearsal) = trial::run(controller, row, &id, Some(way_back)).await?;
    controller.core().feeds.rehearsals.insert(row.id, rehearsal);
    steps::notices(&findings).map(Report::Notices)
}

/// What has kept the application from writing to a physical source has arrived with its WAL.
async fn end_lockouts(controller: &Controller, row: &Follower, endpoint: &EndpointName) -> Vec<String> {
    let access = controller
        .core()
        .feeds
        .rehearsals
        .get(&row.id)
        .map(|it| it.access.clone());
    let work = steps::CutOver::EndLockouts {
        access: access.unwrap_or_default(),
    };
    match steps::cut_over(controller, row, endpoint, work).await {
        Ok(response) => response.findings.iter().map(steps::text).collect(),
        Err(status) => vec![format!(
            "undo any NOLOGIN, REVOKE CONNECT or read-only default that has stopped writes; Lakebed could not: {}",
            status.message()
        )],
    }
}

/// Gives a new copy what the user has changed with `lakebed config`.
async fn inherit_configuration(journal: Journal<'_>, branch: &BranchRef, copy: TimelineId) -> Result<()> {
    let old = isolation::read(journal, branch.tenant, branch.timeline).await?;
    isolation::read(journal, branch.tenant, copy)
        .await?
        .inherit(&old)
        .await
}

/// Adds to a claim what a physical follower's primary needs during its promotion. A client may wake it before the operation does.
pub(crate) fn order_first_start(
    controller: &Controller,
    mut claim: Response<v1::EndpointInfo>,
) -> Response<v1::EndpointInfo> {
    let info = claim.get_ref();
    let order = followers::decide(controller, |core, _, tables| {
        let (_, timeline) = lakebed_proto::convert::timeline(info.timeline.as_ref()).ok()?;
        let row = tables.followers().all().find(|row| {
            row.branch.timeline == timeline && row.stage == Stage::Promoted && !row.options.logical
        })?;
        let Goal::Promote(promotion) = &tables.operations().of_follower(row.id)?.kind.follow()?.goal else {
            return None;
        };
        let survey = core
            .feeds
            .rehearsals
            .get(&row.id)
            .and_then(|it| it.survey_at(timeline, row.promoted_lsn));
        (info.mode() == v1::EndpointMode::Primary).then(|| v1::FirstStart {
            way_back_slot: if promotion.way_back {
                steps::WAY_BACK_SLOT
            } else {
                ""
            }
            .to_owned(),
            lsn: row.promoted_lsn.0,
            survey: survey.unwrap_or_default().to_owned(),
        })
    });
    if let Some(order) = order {
        order.write(claim.metadata_mut());
    }
    claim
}

async fn await_end(
    journal: Journal<'_>,
    row: &Follower,
    request: v1::FeedStepRequest,
    limit: Duration,
) -> Result<Report> {
    let (controller, force) = (journal.controller, request.force);
    if row.stage != Stage::Following || row.options.only_copies() {
        return Err(Status::failed_precondition(
            "the branch was not receiving its source's changes",
        ));
    }
    let has_moved = || {
        (controller
            .raft
            .tables()
            .followers()
            .get(row.id)
            .map(|now| now.epoch)
            != Some(row.epoch))
        .then_some(())
    };
    let limit = if force { FORCE_TIMEOUT } else { limit };
    let response = tokio::select! {
        response = steps::run_on(controller, row.agent.as_ref(), request, limit) => response?,
        _ = journal.wait_for(has_moved) => return Err(Status::unavailable("the feed was restarted")),
    };
    if let Some(rehearsal) = controller.core().feeds.rehearsals.get_mut(&row.id) {
        rehearsal.source_ended(Lsn(response.schema_lsn), Lsn(response.lsn));
    }
    let notices = match force {
        true => response.findings.iter().map(steps::text).collect(),
        false => steps::notices(&response.findings)?,
    };
    Ok(Report::End {
        lsn: Lsn(response.lsn),
        epoch: row.epoch,
        notices,
    })
}

/// Returns the final head. Each attempt has one term of its own, so that of a deposed leader cannot end a later writer.
async fn fence(journal: Journal<'_>, branch: &BranchRef, own: &Follow) -> Result<Lsn> {
    let controller = journal.controller;
    let failed = |cause: String| Status::unavailable(format!("cannot fence the branch: {cause}"));
    let members = Members::find(&controller.raft.state(), branch.tenant, branch.timeline);
    let members = members.ok_or_else(|| Status::not_found("the branch was deleted"))?;
    // After a recovery, the safekeepers may know a later epoch than the table.
    let seen = members
        .writer_and_term(&controller.nodes)
        .await
        .map_or(0, |(_, term)| term.0 / epoch::floor(1).0);
    let next = controller.raft.tables().followers().last_epoch().max(seen) + 1;
    let taken = journal
        .propose(Effect::Follower(FollowerChange::Fence(branch.timeline, next)))
        .await;
    taken.map_err(|error| failed(error.to_string()))?;
    let (name, floor) = ((branch.tenant, branch.timeline), epoch::floor(next));
    let head = match own.goal {
        // Its feed has committed the head, and this wait would be part of the outage.
        Goal::Promote(_) if !own.force => maintenance::fence_quickly(controller, name, floor).await,
        _ => maintenance::fence(controller, name, Some(floor)).await,
    };
    head.map_err(|error| failed(format!("{error:#}")))
}

/// A stock server that continues as a standby needs full-page images to survive a power failure.
async fn activate(journal: Journal<'_>, own: &Follow, row: &Follower) -> Result<Report> {
    let (branch, mut notices) = (&row.branch, Vec::new());
    if matches!(&own.goal, Goal::Promote(it) if it.way_back && it.lsn.is_none())
        && !row.options.logical
        && !own.force
    {
        let stored = isolation::read(journal, branch.tenant, branch.timeline).await?;
        match stored.change(&["full_page_writes=on".to_owned()], &[], Some(false)).await {
            Ok(_) => {
                let notice = "full_page_writes is on for the way back; once no standby needs it, run ALTER SYSTEM SET full_page_writes = off";
                return Ok(Report::Notices(vec![notice.to_owned()]));
            }
            Err(status) => notices.push(format!(
                "run ALTER SYSTEM SET full_page_writes = on before the old source becomes a standby; it could not be set: {}",
                status.message()
            )),
        }
    }
    isolation::activate(journal, branch.tenant, branch.timeline, &branch.name).await?;
    Ok(Report::Notices(notices))
}
