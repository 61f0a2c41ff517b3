//! Refuses Postgres settings that would fail the next wake or failover.
//!
//! A setting is accepted if that cannot be determined, so that an outage never blocks a repair.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use lakebed_controller_core::inheritance;
use lakebed_page_client::configuration::Stored;
use lakebed_pgconf::syntax::boolean;
use lakebed_pghost::requirements::{CONTEXT, buffer_bytes};
use lakebed_pghost::{installed, settings};
use lakebed_placement::endpoint::Options;
use lakebed_proto::v1;
use lakebed_proto::v1::setting_checks_client::SettingChecksClient;
use lakebed_types::{PgVersion, TenantId, TimelineId};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::Views;
use crate::base::Result;
use crate::base::controller::Controller;
use crate::base::nodes::NodeError;

/// For the pageserver, and for all agents together.
const TIMEOUT: Duration = Duration::from_secs(10);

/// As with [`CONTEXT`], whether Postgres accepts their values depends on the host. A compute overrides none of them.
const OF_THE_HOST: [&str; 10] = [
    "huge_pages",
    "lc_messages",
    "lc_monetary",
    "lc_numeric",
    "lc_time",
    "log_timezone",
    "session_preload_libraries",
    "shared_buffers",
    "shared_preload_libraries",
    "timezone",
];

type Settings = BTreeMap<String, String>;

fn refused(reason: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("Postgres would not work: {reason}"))
}

/// Checks the settings of an endpoint that differ from `before`.
pub async fn check_endpoint_settings(
    controller: &Controller,
    branch: (TenantId, TimelineId),
    before: &Settings,
    options: &Options,
) -> Result<()> {
    let mut changed = options.settings.clone();
    changed.retain(|name, value| before.get(name) != Some(value));
    for name in ["lakebed.pool_reset", "lakebed.hba_sees_clients"] {
        if changed
            .get(name)
            .is_some_and(|value| value != "on" && value != "off")
        {
            return Err(Status::invalid_argument(format!("{name} must be on or off")));
        }
    }
    let needs_context =
        |name: &String| CONTEXT.contains(&name.as_str()) || name.ends_with("_preload_libraries");
    let mut stored = None;
    if changed.keys().any(needs_context) {
        stored = timeout(TIMEOUT, configuration_of(Views::of(controller), branch))
            .await
            .ok()
            .flatten();
    }
    let can_ask_agents = stored.is_some() || !changed.keys().any(needs_context);
    check_settings(
        controller,
        branch,
        changed,
        stored.as_ref(),
        can_ask_agents.then_some(options),
    )
    .await
}

/// Checks `NAME=VALUE` arguments for a branch's stored configuration.
pub async fn check_branch_settings(controller: &Controller, stored: &Stored, set: &[String]) -> Result<()> {
    let branch = (stored.branch.tenant, stored.branch.timeline);
    // Without an endpoint, its computes run on hosts that have no agent.
    let primary = inheritance::primary_of(&controller.raft.state(), branch.0, branch.1);
    let options = primary.map(|(_, endpoint)| endpoint.options());
    check_settings(
        controller,
        branch,
        Stored::parse(set)?,
        Some(stored),
        options.as_ref(),
    )
    .await
}

/// Why the agent at `address` would fail the endpoint's next start; empty if it would not. `None` if that cannot be determined.
pub async fn refusal_of_host(
    controller: &Controller,
    address: &str,
    branch: (TenantId, TimelineId),
    options: Options,
) -> Option<String> {
    let (stored, _) = configuration_of(Views::of(controller), branch).await?.settings();
    let version = controller
        .raft
        .state()
        .cluster_of(branch.0, branch.1)?
        .postgres_major;
    let matters = |(name, _): &(String, String)| {
        OF_THE_HOST.contains(&name.as_str()) || CONTEXT.contains(&name.as_str())
    };
    let request = v1::CheckSettingsRequest {
        postgres_major: version.into(),
        changed: Vec::new(),
        stored: stored
            .into_iter()
            .map(|it| (it.name, it.value))
            .filter(matters)
            .collect(),
        endpoint: options.settings.into_iter().filter(matters).collect(),
    };
    let call = async |channel| SettingChecksClient::new(channel).check_settings(request).await;
    match controller
        .endpoints
        .connections
        .call(address, TIMEOUT, call)
        .await
    {
        Ok(verdict) => Some(verdict.refusal),
        Err(error) => {
            (error.code() == Some(Code::NotFound)).then(|| format!("Postgres {version} is not installed"))
        }
    }
}

async fn configuration_of(views: Views<'_>, (tenant, timeline): (TenantId, TimelineId)) -> Option<Stored> {
    views
        .stored_configuration(&tenant.to_string(), &timeline.to_string())
        .await
        .ok()
}

/// Without `options`, only names and values are checked.
async fn check_settings(
    controller: &Controller,
    (tenant, timeline): (TenantId, TimelineId),
    mut changed: Settings,
    stored: Option<&Stored>,
    options: Option<&Options>,
) -> Result<()> {
    // Postgres accepts any value for a setting of an extension, and later at most warns.
    changed.retain(|name, _| !name.contains('.'));
    let version = controller
        .raft
        .state()
        .cluster_of(tenant, timeline)
        .map(|cluster| cluster.postgres_major);
    let (Some(version), false) = (version, changed.is_empty()) else {
        return Ok(());
    };
    if let Some(options) = options {
        let in_files = stored
            .iter()
            .flat_map(|stored| stored.settings().0)
            .map(|it| (it.name, it.value));
        let is_context = |(name, _): &(String, String)| CONTEXT.contains(&name.as_str());
        let request = v1::CheckSettingsRequest {
            postgres_major: version.into(),
            changed: changed.keys().cloned().collect(),
            stored: in_files.filter(is_context).collect(),
            endpoint: options
                .settings
                .clone()
                .into_iter()
                .filter(is_context)
                .chain(changed.clone())
                .collect(),
        };
        let buffers = changed
            .get("shared_buffers")
            .and_then(|value| buffer_bytes(value));
        if options.memory_bytes != 0 && buffers.is_some_and(|bytes| bytes >= options.memory_bytes) {
            return Err(refused(
                "shared_buffers must be less than the endpoint's memory limit",
            ));
        }
        if changed.get("ssl").and_then(|value| boolean(value)) == Some(true)
            && ![&request.stored, &request.endpoint]
                .iter()
                .any(|all| all.contains_key("ssl_cert_file"))
            && stored.is_some_and(|stored| {
                stored
                    .configuration
                    .files
                    .iter()
                    .all(|file| file.path != "server.crt")
            })
        {
            return Err(refused(
                "ssl needs ssl_cert_file and ssl_key_file; for TLS to clients, give the gateway a certificate",
            ));
        }
        if let Ok(Some(verdict)) = timeout(TIMEOUT, ask_agents(controller, request)).await {
            return verdict;
        }
    }
    let configured = controller.config.pg_bin.clone();
    let refusal = tokio::task::spawn_blocking(move || {
        settings::refusal(&installed::preferring(configured.into_iter(), version)?, &changed)
    });
    refusal
        .await
        .ok()
        .flatten()
        .map_or(Ok(()), |reason| Err(refused(reason)))
}

/// Hosts may differ and endpoints can move, so one agent that accepts is enough. None if they cannot tell.
async fn ask_agents(controller: &Controller, request: v1::CheckSettingsRequest) -> Option<Result<()>> {
    let agents = controller.core().agents.list();
    let mut refusal = None;
    for agent in agents.into_iter().filter(|agent| agent.alive) {
        let request = request.clone();
        let call = async |channel| SettingChecksClient::new(channel).check_settings(request).await;
        match controller
            .endpoints
            .connections
            .call(&agent.address, TIMEOUT, call)
            .await
        {
            Ok(verdict) if verdict.refusal.is_empty() => return Some(Ok(())),
            Ok(verdict) => refusal = Some(refused(verdict.refusal)),
            Err(NodeError::Answered { status, .. }) if status.code() == Code::NotFound => {}
            Err(_) => return None,
        }
    }
    refusal.map(Err)
}

/// Whether any agent has this version. None if one that might have it does not respond.
pub async fn agents_have(controller: &Controller, version: PgVersion) -> Option<bool> {
    let agents = controller.core().agents.list();
    let mut answers: FuturesUnordered<_> = agents
        .into_iter()
        .map(|agent| agent_has(controller, agent, version))
        .collect();
    let mut verdict = Some(false);
    while let Some(answer) = answers.next().await {
        match answer {
            Some(true) => return answer,
            Some(false) => {}
            None => verdict = None,
        }
    }
    verdict
}

async fn agent_has(controller: &Controller, agent: v1::AgentInfo, version: PgVersion) -> Option<bool> {
    if !agent.alive {
        return None;
    }
    let request = v1::CheckSettingsRequest {
        postgres_major: version.into(),
        ..Default::default()
    };
    let call = |channel| async move { SettingChecksClient::new(channel).check_settings(request).await };
    let connections = &controller.endpoints.connections;
    match connections.call(&agent.address, TIMEOUT, call).await {
        Ok(_) => Some(true),
        Err(error) => (error.code() == Some(Code::NotFound)).then_some(false),
    }
}
