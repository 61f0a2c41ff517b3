//! Carries out the steps of a [`Handover`]: within the reset or restore, or in the background if that was interrupted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use lakebed_controller_core::handover::{Handover, awaited_settings};
use lakebed_placement::Change;
use lakebed_placement::endpoint::{EndpointChange, Mode};
use lakebed_proto::v1;
use lakebed_proto::v1::endpoint_passwords_client::EndpointPasswordsClient;
use lakebed_types::{TenantId, TimelineId};
use tonic::{Code, Response, Status};

use crate::controller::Controller;
use crate::inheritance::primary_of;
use crate::raft_node::unix_micros;
use crate::service::deletion::purge_time;
use crate::service::{AgentCalls, Log, Result, Views};
use crate::{inheritance, notices, wire};

/// Longer than the agent allows for the start of the previous state.
const TIMEOUT: Duration = Duration::from_secs(30);
/// How often the leader looks for interrupted handovers, and retries those whose agent was unavailable.
const INTERVAL: Duration = Duration::from_secs(1);
/// Pause after any other failure, since each attempt starts computes.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);

/// Whether the request may succeed later, or may even have succeeded.
pub fn is_transient(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled
    )
}

pub fn passwords_lost(failure: &Status) -> String {
    let cause = match failure.code() {
        Code::Unimplemented => "the endpoint's agent needs an upgrade",
        _ => failure.message(),
    };
    format!(
        "could not keep passwords from `lakebed endpoint password`, so earlier ones or the parent's may be \
         valid; if you had set any, set them again: {cause}"
    )
}

fn find_handover(controller: &Controller, tenant: TenantId, timeline: TimelineId) -> Option<Handover> {
    Handover::find(&controller.raft.state(), tenant, timeline)
}

/// Finishes a handover for a waiting client, and returns its notices. A broken branch must be restorable, so passwords
/// that cannot be carried over are given up. An error would invite the client to replace the branch again.
pub async fn conclude_handover(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
) -> Vec<String> {
    let mut notices = Vec::new();
    let finished = finish_handover(
        controller,
        tenant,
        timeline,
        |failure| !is_transient(failure),
        &mut notices,
    );
    if let Err(status) = finished.await {
        notices.push(format!(
            "the endpoint's settings and passwords will be carried over before it next admits clients: {}",
            status.message()
        ));
    }
    notices
}

/// Finishes the handover to a timeline that is about to be replaced. Returns the cause if its passwords are given up.
pub async fn finish_earlier_handover(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
    notices: &mut Vec<String>,
) -> Result<Option<Status>> {
    let Err(failure) = finish_handover(controller, tenant, timeline, |_| false, notices).await else {
        return Ok(None);
    };
    let Some(pending) = find_handover(controller, tenant, timeline) else {
        return Ok(None);
    };
    // The other steps need only the controllers, as does the switch.
    if pending.settings_from.is_some() || !pending.passwords {
        return Err(failure);
    }
    let state = controller.raft.state();
    let kept = state
        .tenants
        .get(&tenant)
        .and_then(|found| Some((found, found.name_of(pending.previous)?)));
    let Some((found, name)) = kept else {
        return Ok(Some(failure));
    };
    // A start that hangs looks transient forever, so the user needs a way out, and a parent cannot be deleted.
    let is_parent = found
        .timelines
        .values()
        .any(|other| other.parent == Some(pending.previous));
    if is_transient(&failure) && !is_parent {
        return Err(Status::failed_precondition(format!(
            "an earlier reset has yet to carry passwords over from branch '{name}'; try again, or delete that \
             branch to go on without them: {}",
            failure.message()
        )));
    }
    notices.push(format!(
        "branch '{name}' remains from an unfinished reset or restore, and has the earlier passwords"
    ));
    Ok(Some(failure))
}

/// Takes the remaining steps. `gives_up` selects the failures after which it goes on without the passwords.
async fn finish_handover(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
    gives_up: fn(&Status) -> bool,
    notices: &mut Vec<String>,
) -> Result<()> {
    hand_over_settings(controller, tenant, timeline).await?;
    let Some(pending) = find_handover(controller, tenant, timeline) else {
        return Ok(());
    };
    if pending.passwords {
        match carry_passwords(controller, tenant, timeline, pending.previous).await {
            Ok(changed) => notices.extend(changed),
            // A concurrent attempt has finished.
            Err(_) if !find_handover(controller, tenant, timeline).is_some_and(|now| now.passwords) => {}
            Err(failure) if gives_up(&failure) => notices.push(passwords_lost(&failure)),
            Err(failure) => return Err(failure),
        }
        advance(controller, tenant, timeline, |rest| rest.passwords = false).await?;
    }
    if pending.discard {
        discard(controller, tenant, pending.previous).await?;
        advance(controller, tenant, timeline, |rest| rest.discard = false).await?;
    }
    Ok(())
}

async fn advance(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
    step: fn(&mut Handover),
) -> Result<()> {
    let edited = controller.edit_primary(tenant, timeline, |_, options| {
        Handover::advance(options, timeline, step)
    });
    edited.await.map_err(wire::not_proposed)
}

/// The first step, which needs no agent.
async fn hand_over_settings(controller: &Controller, tenant: TenantId, timeline: TimelineId) -> Result<()> {
    let Some(Handover {
        previous,
        settings_from: Some(source),
        ..
    }) = find_handover(controller, tenant, timeline)
    else {
        return Ok(());
    };
    let is_due =
        |options: &_| Handover::read(options, timeline).is_some_and(|now| now.settings_from.is_some());
    let edited = controller.edit_primary(tenant, previous, |state, options| {
        let moved = inheritance::options_of(state, tenant, timeline);
        if is_due(&moved) {
            *options = inheritance::behaviour(options.clone(), moved);
        }
    });
    edited.await.map_err(wire::not_proposed)?;
    let edited = controller.edit_primary(tenant, timeline, |state, options| {
        if is_due(options) {
            *options = inheritance::settings(options.clone(), inheritance::options_of(state, tenant, source));
            Handover::advance(options, timeline, |rest| rest.settings_from = None);
        }
    });
    edited.await.map_err(wire::not_proposed)
}

/// Gives an endpoint that is about to start the settings that a handover still owes it.
pub async fn settle_settings(controller: &Controller, endpoint: &str) -> Result<()> {
    let due = controller.decide(|core, state| awaited_settings(core.index.find(state, endpoint).ok()?));
    match due {
        Some((tenant, timeline)) => hand_over_settings(controller, tenant, timeline).await,
        None => Ok(()),
    }
}

/// Returns the agent's notices.
async fn carry_passwords(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
    previous: TimelineId,
) -> Result<Vec<String>> {
    let log = Log::of(controller);
    let calls = AgentCalls::of(controller);
    let name = Views::of(controller)
        .active_branch(tenant, timeline)
        .await?
        .endpoint;
    let info = controller.place_endpoint(&name).await?;
    // A timeline that a wal-client created gets none by default.
    if primary_of(&controller.raft.state(), tenant, previous).is_none() {
        let options = log.look(|state| {
            let moved = controller.find_endpoint(state, &name)?;
            Ok(inheritance::behaviour(
                moved.timeline.1.inherited_options(),
                moved.endpoint.options(),
            ))
        });
        log.propose(EndpointChange::Create {
            tenant,
            timeline: previous,
            name: None,
            id: info.id,
            mode: Mode::Primary,
            options: options.await?,
        })
        .await?;
    }
    let request = v1::EndpointRef { name: name.clone() };
    let save = async |channel| {
        EndpointPasswordsClient::new(channel)
            .save_passwords(request)
            .await
    };
    if calls.call(&info, TIMEOUT, save).await?.roles == 0 {
        return Ok(Vec::new());
    }
    let request = v1::EndpointRef { name };
    let apply = async |channel| {
        let applied = EndpointPasswordsClient::new(channel)
            .apply_passwords(request)
            .await?;
        Ok(Response::new(notices::of(&applied)))
    };
    calls.call(&info, TIMEOUT, apply).await
}

/// Deletes the previous state, unless it is protected, or has children or an endpoint at a fixed LSN.
async fn discard(controller: &Controller, tenant: TenantId, timeline: TimelineId) -> Result<()> {
    let log = Log::of(controller);
    let hosted = {
        let state = controller.raft.state();
        if state
            .endpoints()
            .any(|found| found.timeline.0 == timeline && found.endpoint.mode != Mode::Primary)
        {
            return Ok(());
        }
        Views::of(controller).hosted_endpoints(&state, tenant, Some(timeline))
    };
    let purge_unix_micros =
        purge_time(&controller.config, &controller.raft.state(), false).unwrap_or_else(unix_micros);
    match log
        .propose(Change::SoftDeleteBranch {
            tenant,
            timeline,
            purge_unix_micros,
        })
        .await
    {
        Ok(_) => AgentCalls::of(controller).forget(hosted).await,
        Err(status) if is_transient(&status) => return Err(status),
        Err(_) => {}
    }
    if purge_unix_micros <= unix_micros() {
        log.propose(Change::Purge {
            tenant,
            timeline: Some(timeline),
            purge_unix_micros,
        })
        .await?;
    }
    Ok(())
}

/// Finishes the handovers of interrupted requests. Runs while this member manages the cluster.
pub async fn resume_handovers(controller: &Controller) {
    let (mut attempts, mut running) = (FuturesUnordered::new(), BTreeSet::new());
    // The last cause logged for each, since retries are frequent.
    let mut logged = BTreeMap::<TimelineId, String>::new();
    let mut ticks = tokio::time::interval(INTERVAL);
    loop {
        tokio::select! {
            Some((timeline, cause)) = attempts.next() => {
                running.remove(&timeline);
                logged.insert(timeline, cause);
                continue;
            }
            _ = ticks.tick() => {}
        }
        for found in controller.raft.state().endpoints() {
            let timeline = found.timeline.0;
            if Handover::of(found.timeline).is_some()
                && !controller.endpoints.is_attended(timeline)
                && running.insert(timeline)
            {
                attempts.push(resume_handover(
                    controller,
                    found.tenant.0,
                    timeline,
                    logged.remove(&timeline),
                ));
            }
        }
        logged.clear();
    }
}

/// Also returns the cause of a failure.
async fn resume_handover(
    controller: &Controller,
    tenant: TenantId,
    timeline: TimelineId,
    logged: Option<String>,
) -> (TimelineId, String) {
    let mut notices = Vec::new();
    // An older agent admits clients regardless, so a later copy could undo their changes.
    let gives_up = |failure: &Status| failure.code() == Code::Unimplemented;
    let finished = finish_handover(controller, tenant, timeline, gives_up, &mut notices).await;
    for notice in notices {
        tracing::warn!(%tenant, %timeline, "{notice}");
    }
    let Err(status) = finished else {
        tracing::info!(%tenant, %timeline, "finished an interrupted reset or restore");
        return (timeline, String::new());
    };
    if logged.as_deref() != Some(status.message()) || !is_transient(&status) {
        tracing::warn!(%tenant, %timeline, error = status.message(), "cannot finish a reset or restore; retrying");
    }
    if !is_transient(&status) {
        tokio::time::sleep(FAILURE_PAUSE).await;
    }
    (timeline, status.message().to_owned())
}
