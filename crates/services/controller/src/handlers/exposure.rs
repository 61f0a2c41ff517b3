//! Keeps what a branch token has written, and the passwords that it knows, away from other branches.
//!
//! Such data replaces a branch only after an admin has [accepted](lakebed_placement::exposure) it. Wherever it goes, an agent removes its
//! passwords before it admits a client.

use lakebed_placement::records::BranchRef;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::{Name, State};
use lakebed_proto::v1::control_request::Action;
use lakebed_proto::v1::token_tasks_client::TokenTasksClient;
use lakebed_proto::v1::{EndpointAction, RevocationSupport};
use lakebed_types::{TenantId, TimelineId};
use tonic::{Code, Status};

use crate::base::agent_calls::has_agent;
use crate::base::controller::Controller;
use crate::base::{AgentCalls, Result};
use crate::work::endpoints::{CONTROL_TIMEOUT, STATUS_TIMEOUT};
use crate::work::{Log, Views};

const NEW_PASSWORD: &str = "`lakebed endpoint password` sets a new one";

/// The owner whose data a timeline has, unless an admin has accepted that.
fn unaccepted(
    controller: &Controller,
    state: &State,
    tenant: TenantId,
    timeline: TimelineId,
) -> Option<Name> {
    let exposure = controller.raft.tables().exposure(state, tenant, timeline)?;
    (!exposure.is_accepted).then_some(exposure.owner)
}

/// Names an agent that would keep a token's passwords. Any agent may come to run an endpoint.
async fn outdated_agent(controller: &Controller) -> Option<String> {
    let agents = controller.core().agents.list();
    let checks = agents
        .into_iter()
        .filter(|agent| agent.alive)
        .map(|agent| async move {
            let call = async |channel| {
                TokenTasksClient::new(channel)
                    .confirm_revocations(RevocationSupport::default())
                    .await
            };
            let error = controller
                .endpoints
                .connections
                .call(&agent.address, STATUS_TIMEOUT, call)
                .await
                .err()?;
            // With credentials, an agent refuses an RPC that it does not know.
            matches!(error.code()?, Code::Unimplemented | Code::PermissionDenied).then_some(agent.name)
        });
    let agent = futures::future::join_all(checks)
        .await
        .into_iter()
        .flatten()
        .next()?;
    Some(format!(
        "agent {agent} is too old to remove a token's passwords, so they keep working until you upgrade it"
    ))
}

/// For a new branch of `source`.
pub async fn warning(controller: &Controller, tenant: TenantId, source: TimelineId) -> Option<String> {
    let owner = unaccepted(controller, &controller.raft.state(), tenant, source)?;
    let passwords = outdated_agent(controller).await;
    let passwords = passwords.unwrap_or_else(|| {
        format!("the new branch gets no password that the token may know; {NEW_PASSWORD}")
    });
    Some(format!(
        "the source has data of the token {owner}, whose triggers and functions could let it in again; {passwords}"
    ))
}

/// Refuses to replace a branch with any data of a token while its passwords would stay.
pub async fn check_agents(controller: &Controller, tenant: TenantId, source: TimelineId) -> Result<()> {
    let exposure = controller
        .raft
        .tables()
        .exposure(&controller.raft.state(), tenant, source);
    if let Some(exposure) = exposure
        && let Some(problem) = outdated_agent(controller).await
    {
        return Err(Status::failed_precondition(format!(
            "the source has data of the token {}, and {problem}",
            exposure.owner
        )));
    }
    Ok(())
}

/// Refuses to put a token's data behind the connection string of another branch.
pub fn check_replacement(
    controller: &Controller,
    state: &State,
    branch: &BranchRef,
    source: TimelineId,
) -> Result<()> {
    let owner = |timeline| unaccepted(controller, state, branch.tenant, timeline);
    match (owner(source), owner(branch.timeline)) {
        (Some(owner), None) => Err(Status::failed_precondition(format!(
            "the source belongs to the token {owner}, or descends from a branch that did; if you trust what that token has \
             written, protect the source and try again"
        ))),
        _ => Ok(()),
    }
}

/// Raises the state to the format that records exposures.
pub async fn track(log: Log<'_>) -> Result<()> {
    if log.format() < TableChange::TrackExposure.format() {
        log.commit_table(TableChange::TrackExposure).await?;
    }
    Ok(())
}

/// Precedes a protection or a detach. Without a record, neither would leave a trace of the token.
pub async fn keep(controller: &Controller, tenant: TenantId, timeline: TimelineId) -> Result<()> {
    let exposure = controller
        .raft
        .tables()
        .exposure(&controller.raft.state(), tenant, timeline);
    match exposure {
        Some(_) => track(Log::of(controller)).await,
        None => Ok(()),
    }
}

/// Runs `protect`. If that takes the branch from a token, stops its computes, whose next start removes the passwords, and returns a notice.
pub async fn take_away<T>(
    controller: &Controller,
    (tenant, timeline): (TenantId, TimelineId),
    protect: impl Future<Output = Result<T>>,
) -> Result<(T, Option<String>)> {
    keep(controller, tenant, timeline).await?;
    let owner = || Some(controller.raft.tables().owners().of(tenant, timeline)?.0.clone());
    let before = owner();
    let result = protect.await?;
    let Some(owner) = before.filter(|_| owner().is_none()) else {
        return Ok((result, None));
    };
    let endpoints = Log::of(controller).look(|state| {
        let found = state.timeline(tenant, timeline).into_iter();
        Ok(Vec::from_iter(found.flat_map(|it| it.endpoints.keys().cloned())))
    });
    for name in endpoints.await? {
        let info = Views::of(controller).endpoint_info(name.as_str()).await?;
        if !has_agent(&info) {
            continue;
        }
        let stop = Action::Run(EndpointAction::ForceSuspend.into());
        let stopped = AgentCalls::of(controller)
            .tell(&info, stop, CONTROL_TIMEOUT)
            .await;
        stopped.map_err(|status| {
            Status::aborted(format!(
                "the branch is protected, but the token {owner} can use endpoint {name} until its agent hears from the controllers: {}",
                status.message()
            ))
        })?;
    }
    let notice = match outdated_agent(controller).await {
        Some(problem) => format!("the token {owner} has lost this branch, but {problem}"),
        None => format!(
            "the token {owner} has lost this branch, and its passwords no longer work; {NEW_PASSWORD}"
        ),
    };
    Ok((result, Some(notice)))
}
