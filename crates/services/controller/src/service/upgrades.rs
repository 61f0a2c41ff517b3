//! Requests for major-version upgrades: what is checked before one begins. [`run`] has its steps.

mod run;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use lakebed_controller_core::handover::Handover;
use lakebed_placement::{Rejection, State, TimelineState};
use lakebed_proto::v1::upgrade_steps_client::UpgradeStepsClient;
use lakebed_proto::v1::{self, EndpointMode};
use lakebed_types::{PgVersion, TenantId, TimelineId};
use tonic::Status;

use super::tokens::reader_token;
use super::{Log, Result, Views};
use crate::controller::Controller;
use crate::controller::upgrades::Upgrade;
use crate::nodes::NodeError;
use crate::{lock, random, wire};
use run::Run;

const DEFAULT_TIMEOUT_SECONDS: u32 = 3600;
const MAX_TIMEOUT_SECONDS: u32 = 86_400;
/// How long an agent may take to look for binaries.
const FIND_TIMEOUT: Duration = Duration::from_secs(20);

fn check_request(request: &v1::UpgradeBranchRequest) -> Result<()> {
    PgVersion::try_from(request.version).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let problem = if request.in_place != request.name.is_empty() {
        "an upgrade either names a new branch or is a switch"
    } else if !request.in_place && !request.keep_as.is_empty() {
        "only a switch keeps a previous state"
    } else if request.timeout_seconds > MAX_TIMEOUT_SECONDS {
        "the timeout is at most one day"
    } else {
        return Ok(());
    };
    Err(Status::invalid_argument(problem))
}

/// The branch to upgrade, and its version.
fn source_of(state: &State, request: &v1::UpgradeBranchRequest) -> Result<(TenantId, TimelineId, u32)> {
    let (id, tenant) = wire::tenant(state, &request.tenant)?;
    let (timeline, found) = wire::branch(tenant, &wire::name(&request.branch)?)?;
    let (TimelineState::Active, Some(cluster)) = (found.state, state.cluster_of(id, timeline)) else {
        return Err(wire::rejected(&Rejection::TimelineIs {
            timeline,
            state: found.state,
        }));
    };
    for name in [&request.name, &request.keep_as]
        .into_iter()
        .filter(|name| !name.is_empty())
    {
        let name = wire::name(name)?;
        // A new import replaces an abandoned one.
        if wire::branch(tenant, &name)
            .is_ok_and(|(_, other)| request.in_place || other.state != TimelineState::Importing)
        {
            return Err(wire::rejected(&Rejection::BranchExists(name)));
        }
    }
    let (branch, version) = (&request.branch, cluster.postgres_major.major());
    if version >= request.version {
        return Err(Status::failed_precondition(format!(
            "branch '{branch}' has Postgres {version}; an upgrade needs a later version"
        )));
    }
    if !tenant.split.is_empty() {
        return Err(Status::failed_precondition(
            "the tenant is being split; try again when the split has finished",
        ));
    }
    if Handover::find(state, id, timeline).is_some() {
        return Err(Status::failed_precondition(format!(
            "a reset or restore of branch '{branch}' has yet to finish; try again"
        )));
    }
    Ok((id, timeline, version))
}

/// What a switch does not carry over, as far as the controllers know.
fn losses(state: &State, source: TimelineId, endpoints: &[v1::EndpointInfo]) -> Vec<String> {
    let followers = "sessions end, and outside standbys and WAL archives need a new base backup".to_owned();
    let tokens = "tokens for this one branch stop working, and must be created again".to_owned();
    let children = state
        .tenants
        .values()
        .filter(|tenant| tenant.timelines.contains_key(&source))
        .flat_map(|tenant| {
            tenant
                .branches
                .iter()
                .filter(move |(_, id)| tenant.timelines[*id].parent == Some(source))
        });
    let children: Vec<&str> = children.map(|(name, _)| name.as_str()).collect();
    let children = (!children.is_empty()).then(|| {
        format!(
            "these branches keep their version until they are reset: {}",
            children.join(", ")
        )
    });
    let fixed = endpoints
        .iter()
        .filter(|endpoint| endpoint.mode() == EndpointMode::Fixed);
    let fixed = fixed.map(|endpoint| {
        format!(
            "endpoint {} is at a fixed time, so it stays on the old version",
            endpoint.name
        )
    });
    let jobs = state.cluster.iter().flat_map(|cluster| &cluster.lake.jobs);
    let exports = jobs
        .filter(|(_, job)| job.timeline == source && matches!(job.spec, lakebed_lake_spec::Spec::Export(_)))
        .map(|(name, _)| format!("lake export {name} will copy its tables again"));
    [followers, tokens]
        .into_iter()
        .chain(children)
        .chain(fixed)
        .chain(exports)
        .collect()
}

pub async fn upgrade_branch(
    controller: &Arc<Controller>,
    request: v1::UpgradeBranchRequest,
) -> Result<v1::BranchUpgrade> {
    let log = Log::of(controller);
    check_request(&request)?;
    let term = controller.raft_status().term;
    let (tenant, source, from_version) = log.look(|state| source_of(state, &request)).await?;
    if !controller.raft.state().has_branch_versions() {
        log.check_branch_versions()?;
    }
    let timeout = match request.timeout_seconds {
        0 => DEFAULT_TIMEOUT_SECONDS,
        given => given,
    };
    let id = random::number().map_err(|error| Status::internal(error.to_string()))?;
    let upgrade = Arc::new(Upgrade {
        tenant,
        source,
        abort: Default::default(),
        progress: Mutex::new(v1::BranchUpgrade {
            id: format!("{id:016x}"),
            running: true,
            from_version,
            version: request.version,
            ..Default::default()
        }),
    });
    let job = upgrade_job(controller, &upgrade, &request).await?;
    let agent = upgrading_agent(controller, &upgrade, &job).await?;
    if request.in_place {
        for loss in losses(&controller.raft.state(), source, &job.endpoints) {
            upgrade.notice(&loss);
        }
    }
    let run = Run {
        // A switch has two runs.
        token: reader_token(
            log,
            &controller.signing,
            tenant,
            (source, request.branch.clone()),
            2 * u64::from(timeout) + 600,
        )
        .await?,
        controller: controller.clone(),
        upgrade: upgrade.clone(),
        timeout: Duration::from_secs(timeout.into()),
        request,
        agent,
        term,
    };
    controller
        .endpoints
        .upgrades
        .add(upgrade.clone(), &run.agent.name)?;
    let begun = upgrade.view();
    tokio::spawn(async move {
        let error = run.all().await.err().map(|status| match status.message() {
            "" => status.to_string(),
            message => message.to_owned(),
        });
        tracing::info!(%tenant, timeline = %source, has_failed = error.is_some(), "upgrade ended");
        let mut progress = lock(&upgrade.progress);
        (progress.running, progress.error) = (false, error.unwrap_or_default());
    });
    Ok(begun)
}

/// A job for the branch as it is now, without an LSN.
pub async fn upgrade_job(
    controller: &Controller,
    upgrade: &Upgrade,
    request: &v1::UpgradeBranchRequest,
) -> Result<v1::UpgradeJob> {
    let endpoints = Log::of(controller).look(|state| {
        let own = state
            .endpoints()
            .filter(|found| found.timeline.0 == upgrade.source);
        Ok(own.map(|found| controller.describe(found)).collect())
    });
    Ok(v1::UpgradeJob {
        endpoints: endpoints.await?,
        source: Some(
            Views::of(controller)
                .timeline_info(upgrade.tenant, upgrade.source)
                .await?,
        ),
        version: request.version,
        pg_bin: request.pg_bin.clone(),
        ..Default::default()
    })
}

/// An agent with both versions; if possible, one that has the branch's endpoints, and thus its extensions.
async fn upgrading_agent(
    controller: &Controller,
    upgrade: &Upgrade,
    job: &v1::UpgradeJob,
) -> Result<v1::AgentInfo> {
    let mut agents = controller.core().agents.list();
    agents.retain(|agent| agent.alive);
    agents.sort_by_key(|agent| {
        (
            !job.endpoints.iter().any(|own| own.agent == agent.name),
            agent.running,
        )
    });
    let requests: Vec<_> = agents
        .iter()
        .map(|agent| lacks_binaries(controller, agent, job.clone()))
        .collect();
    let refusals = futures::future::join_all(requests).await;
    let reasons = wire::bounded(&refusals.iter().flatten().cloned().collect::<Vec<_>>().join("; "));
    let Some(index) = refusals.iter().position(Option::is_none) else {
        return Err(Status::failed_precondition(match agents.is_empty() {
            true => "an upgrade runs on an agent, and none is running".to_owned(),
            false => format!("no agent can run this upgrade: {reasons}"),
        }));
    };
    if !reasons.is_empty() {
        upgrade.notice(&format!("not every agent has both versions: {reasons}"));
    }
    Ok(agents.swap_remove(index))
}

async fn lacks_binaries(
    controller: &Controller,
    agent: &v1::AgentInfo,
    job: v1::UpgradeJob,
) -> Option<String> {
    let find = |channel| async move { UpgradeStepsClient::new(channel).find_binaries(job).await };
    let reason = match controller
        .endpoints
        .connections
        .call(&agent.address, FIND_TIMEOUT, find)
        .await
        .err()?
    {
        error if error.code() == Some(tonic::Code::Unimplemented) => "upgrade Lakebed there".to_owned(),
        NodeError::Answered { status, .. } => status.message().to_owned(),
        error => error.to_string(),
    };
    Some(format!("agent {}: {reason}", agent.name))
}

async fn find_upgrade(controller: &Controller, request: &v1::BranchUpgradeRef) -> Result<Arc<Upgrade>> {
    let tenant = Log::of(controller).tenant_id(&request.tenant).await?;
    controller.endpoints.upgrades.find(tenant, &request.id).ok_or_else(|| {
        Status::not_found(
            "the leading controller does not know this upgrade; a restart or change of leader ends an upgrade, and \
             `lakebed branch list` shows whether it had completed",
        )
    })
}

pub async fn get_branch_upgrade(
    controller: &Controller,
    request: v1::BranchUpgradeRef,
) -> Result<v1::BranchUpgrade> {
    Ok(find_upgrade(controller, &request).await?.view())
}

pub async fn abort_branch_upgrade(
    controller: &Controller,
    request: v1::BranchUpgradeRef,
) -> Result<v1::BranchUpgrade> {
    let upgrade = find_upgrade(controller, &request).await?;
    upgrade.abort.cancel();
    Ok(upgrade.view())
}
