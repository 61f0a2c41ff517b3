//! Requests for major-version upgrades: what is checked before one begins, and how it is shown.

use std::time::Duration;

use lakebed_control_client::operations::RequestId;
use lakebed_controller_core::operations::check_upgrade;
use lakebed_placement::State;
use lakebed_placement::operation::{Kind, Operation, Upgrade};
use lakebed_proto::metadata::REBUILDS;
use lakebed_proto::v1::upgrade_steps_client::UpgradeStepsClient;
use lakebed_proto::v1::{self, EndpointMode};
use lakebed_types::{PgVersion, TimelineId};
use tonic::{Code, Response, Status};

use super::branch_import::active;
use super::replacements::KeepFor;
use super::restore::branch_in_turn;
use crate::base::controller::Controller;
use crate::base::nodes::NodeError;
use crate::base::raft_node::Applied;
use crate::base::{Result, wire};
use crate::work::operations::upgrade::MAX_TIMEOUT_SECONDS;
use crate::work::{Log, operations};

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

fn upgrade_of(state: &Applied<'_>, tenant: &str, request: &v1::UpgradeBranchRequest) -> Result<Upgrade> {
    let ((id, timeline), mut upgrade) = (active(state, tenant, &request.branch)?, Upgrade::default());
    let name = |text: &str| (!text.is_empty()).then(|| wire::name(text)).transpose();
    (upgrade.name, upgrade.keep_as) = (name(&request.name)?, name(&request.keep_as)?);
    (upgrade.version, upgrade.check) = (request.version, request.check);
    (upgrade.pg_bin, upgrade.timeout_seconds) = (request.pg_bin.clone(), request.timeout_seconds);
    upgrade.from_version = state
        .cluster_of(id, timeline)
        .map_or(0, |cluster| cluster.postgres_major.major());
    check_upgrade(&state.tenants[&id], &upgrade)?;
    if upgrade.from_version >= upgrade.version {
        return Err(Status::failed_precondition(format!(
            "branch '{}' has Postgres {}; an upgrade needs a later version",
            request.branch, upgrade.from_version
        )));
    }
    Ok(upgrade)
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
    controller: &Controller,
    (mut request, request_id): (v1::UpgradeBranchRequest, Option<RequestId>),
    keep_for: KeepFor,
    no_reindex: bool,
) -> Result<v1::BranchUpgrade> {
    check_request(&request)?;
    let tenant = std::mem::take(&mut request.tenant);
    let kind = if no_reindex {
        "upgrade --no-reindex"
    } else {
        "upgrade"
    };
    let tag = keep_for.in_tag(operations::tag(kind, request_id, &request));
    let plan = plan(controller, &tenant, &request, no_reindex, tag.clone());
    let id = operations::begin(controller, &tenant, tag.as_ref(), keep_for.in_plan(plan)).await?;
    Ok(view(controller, operations::get(controller, id)?).await)
}

async fn plan(
    controller: &Controller,
    tenant: &str,
    request: &v1::UpgradeBranchRequest,
    no_reindex: bool,
    tag: Option<operations::Tag>,
) -> Result<Operation> {
    let (log, branch) = (
        Log::of(controller),
        branch_in_turn(controller, tenant, &request.branch).await?,
    );
    let mut upgrade = log.look(|state| upgrade_of(state, tenant, request)).await?;
    upgrade.no_reindex = no_reindex;
    log.check_major(upgrade.version)?;
    if !log.state().has_branch_versions() {
        log.check_branch_versions()?;
    }
    let (job, mut notices) = (
        operations::upgrade::job(controller, &branch, &upgrade).await?,
        Vec::new(),
    );
    upgrade.agent = upgrading_agent(controller, &job, &mut notices).await?.name;
    if request.in_place {
        notices.extend(losses(&log.state(), branch.timeline, &job.endpoints));
    }
    if request.in_place || request.check {
        // `pg_upgrade --check` does not find a schema that the new version rejects.
        upgrade.step(&format!(
            "rehearsing on agent {} while {} keeps running",
            upgrade.agent, branch.name
        ));
    }
    let mut operation = operations::new(branch, Kind::Upgrade(upgrade), tag)?;
    notices.iter().for_each(|notice| operation.notice(notice));
    Ok(operation)
}

/// An agent with both versions; if possible, one that has the branch's endpoints, and thus its extensions.
async fn upgrading_agent(
    controller: &Controller,
    job: &v1::UpgradeJob,
    notices: &mut Vec<String>,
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
        .map(|agent| find_binaries(controller, agent, job.clone()))
        .collect();
    let responses = futures::future::join_all(requests).await;
    let refusals = responses.iter().filter_map(|response| response.clone().err());
    let reasons = wire::bounded(&Vec::from_iter(refusals).join("; "));
    let first = |rebuilds| responses.iter().position(|response| *response == Ok(rebuilds));
    let Some(index) = first(true).or_else(|| first(false)) else {
        return Err(Status::failed_precondition(match agents.is_empty() {
            true => "an upgrade runs on an agent, and none is running".to_owned(),
            false => format!("no agent can run this upgrade: {reasons}"),
        }));
    };
    if !reasons.is_empty() {
        notices.push(format!("not every agent has both versions: {reasons}"));
    }
    if first(true).is_none() {
        notices.push(format!(
            "agent {} has an earlier release of Lakebed, which neither compares the catalogs nor rebuilds indexes; upgrade it \
             first, or REINDEX the indexes on text afterwards",
            agents[index].name
        ));
    }
    Ok(agents.swap_remove(index))
}

/// Whether the agent rebuilds indexes, or why it cannot run the job.
async fn find_binaries(
    controller: &Controller,
    agent: &v1::AgentInfo,
    job: v1::UpgradeJob,
) -> std::result::Result<bool, String> {
    let find = |channel| async move {
        let response = UpgradeStepsClient::new(channel).find_binaries(job).await?;
        Ok(Response::new(response.metadata().contains_key(REBUILDS)))
    };
    let connections = &controller.endpoints.connections;
    let reason = match connections.call(&agent.address, FIND_TIMEOUT, find).await {
        Ok(rebuilds) => return Ok(rebuilds),
        Err(error) if error.code() == Some(Code::Unimplemented) => "upgrade Lakebed there".to_owned(),
        Err(NodeError::Answered { status, .. }) => status.message().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(format!("agent {}: {reason}", agent.name))
}

async fn view(controller: &Controller, operation: Operation) -> v1::BranchUpgrade {
    if operation.is_changed {
        controller.backed_up().await;
    }
    let (state, id, running) = (
        controller.raft.state(),
        operation.branch.tenant,
        operation.is_running(),
    );
    let upgrade = operation.kind.upgrade().cloned().unwrap_or_default();
    let info = |timeline| {
        let tenant = state.tenants.get(&id).filter(|_| operation.is_changed)?;
        Some(wire::branch_info(
            &state,
            (id, tenant),
            (timeline, tenant.timelines.get(&timeline)?),
        ))
    };
    v1::BranchUpgrade {
        id: operation.id.to_string(),
        running,
        upgraded: operation.target.and_then(info),
        before: info(operation.branch.timeline).filter(|_| upgrade.name.is_none()),
        error: operation
            .failure
            .filter(|_| !running)
            .map(|failure| failure.message)
            .unwrap_or_default(),
        steps: upgrade.steps,
        notices: operation.notices,
        from_version: upgrade.from_version,
        version: upgrade.version,
        downtime_ms: upgrade.downtime_ms,
        new_bytes: upgrade.new_bytes,
    }
}

async fn find_upgrade(controller: &Controller, request: &v1::BranchUpgradeRef) -> Result<Operation> {
    let tenant = Log::of(controller).tenant_id(&request.tenant).await?;
    let found = request
        .id
        .parse()
        .ok()
        .and_then(|id| operations::get(controller, id).ok());
    found.filter(|found| found.branch.tenant == tenant && found.kind.upgrade().is_some()).ok_or_else(|| {
        Status::not_found("the leading controller does not know this upgrade; `lakebed branch list` shows whether it had completed")
    })
}

pub async fn get_branch_upgrade(
    controller: &Controller,
    request: v1::BranchUpgradeRef,
) -> Result<v1::BranchUpgrade> {
    Ok(view(controller, find_upgrade(controller, &request).await?).await)
}

pub async fn abort_branch_upgrade(
    controller: &Controller,
    request: v1::BranchUpgradeRef,
) -> Result<v1::BranchUpgrade> {
    match operations::cancel(controller, find_upgrade(controller, &request).await?.id).await {
        Err(status) if status.code() != Code::FailedPrecondition => Err(status),
        _ => get_branch_upgrade(controller, request).await,
    }
}
