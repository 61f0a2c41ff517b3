//! `lakebed agent`.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use lakebed_admin::{AdminServer, Health, StatusSource, telemetry};
use lakebed_agent::computes::Common;
use lakebed_agent::config::{AgentConfig, AgentOptions, IsolationConfig};
use lakebed_agent::endpoints::Agent;
use lakebed_auth::Role;
use lakebed_fs::owner::owner_of;
use lakebed_fs::{log_files, permissions};
use lakebed_pghost::directory::check_compute_directory;
use lakebed_placement::Name;
use lakebed_proto::v1;
use lakebed_transport::security::Mode;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::{NodeSettings, any_local_port, check, read_config, say_ready, serve_admin, shutdown_on_signals};

/// The tables `[node]`, `[agent]` and `[agent.isolation]`.
pub(crate) fn read(
    path: &Path,
) -> anyhow::Result<(NodeSettings, AgentConfig, Option<IsolationConfig>, AgentOptions)> {
    let (node, mut table) = read_config::<toml::Table>(path, "agent")?;
    let place = |table| format!("{}, table [{table}]", path.display());
    let isolation = table.remove("isolation").map(toml::Value::try_into).transpose();
    let isolation = isolation.with_context(|| place("agent.isolation"))?;
    ensure!(
        isolation.is_none() || node.credentials.is_some() && matches!(node.tls, None | Some(Mode::Require)),
        "{}: any compute could use the agent's own port; set `credentials` and `tls = \"require\"` in [node], or remove the table",
        place("agent.isolation")
    );
    let option_keys = serde_json::to_value(AgentOptions::default())?;
    let (options, config): (toml::Table, toml::Table) = table
        .into_iter()
        .partition(|(key, _)| option_keys.get(key).is_some());
    let options = options.try_into().with_context(|| place("agent"))?;
    Ok((
        node,
        config.try_into().with_context(|| place("agent"))?,
        isolation,
        options,
    ))
}

/// Runs until a signal.
pub async fn run(path: &Path, only_check: bool, drain_on_stop: Duration) -> anyhow::Result<()> {
    let (node, config, isolation, options) = read(path)?;
    telemetry::init(node.log_format, "info")?;
    ensure!(
        !node.controllers.is_empty(),
        "{}: set `controllers` in [node]",
        path.display()
    );
    ensure!(
        node.advertise.is_some() || !config.listen.ip().is_unspecified(),
        "{}: `listen` is a wildcard address, so set `advertise` in [node]",
        path.display()
    );
    node.secure(Role::Agent, config.listen)?;
    super::security::warn_of_readable_key(&config.run_as)?;
    let name = match &config.name {
        Some(name) => name
            .parse::<Name>()
            .with_context(|| format!("{}: `name`", path.display()))?,
        None => Name::similar_to(
            &std::fs::read_to_string("/proc/sys/kernel/hostname")
                .context("cannot read the host name; set `name`")?,
        ),
    };
    let shutdown = shutdown_on_signals()?;
    let home = std::path::absolute(&config.data_dir)?;
    // As long as the hash that stands for a long name.
    check_compute_directory(&home.join("computes/@123456789abc"), u16::MAX)?;
    if only_check {
        node.zone()?;
        check::addresses(config.listen, config.admin_listen)?;
        check::directory("data_dir", &config.data_dir)?;
        check::postgres(config.pg_bin.as_deref(), &config.run_as, &config.settings)?;
        permissions::check_reachable(&home, &config.run_as, owner_of(&config.run_as)?)?;
        if let Some(isolation) = &isolation {
            isolation
                .on_this_host(config.max_computes.get())
                .context("table [agent.isolation]")?;
        }
        if config.encrypt_scratch {
            lakebed_scratch::check_encryption(&home.join("computes"))?;
        }
        check::passed();
        return Ok(());
    }
    node.follow_trust(None);
    let _lock = take_directory(&home, &config.run_as)?;
    let listener = TcpListener::bind(config.listen).await;
    let listener = listener.with_context(|| {
        format!(
            "cannot listen on {}: choose another address for `listen`",
            config.listen
        )
    })?;
    let address = listener.local_addr()?;
    let info = v1::AgentInfo {
        name: name.into(),
        address: node.advertise.clone().unwrap_or_else(|| address.to_string()),
        zone: node.zone()?,
        version: env!("LAKEBED_VERSION").to_owned(),
        max_computes: config.max_computes.get(),
        ..Default::default()
    };
    let common = Common {
        controller: node.controllers.join(","),
        directory: home.join("computes"),
        logs: home.join("log"),
        pg_bin: config.pg_bin,
        run_as: config.run_as,
        shim: None,
        local_cache_bytes: config.local_cache_bytes.map(u64::from),
        encrypt_scratch: config.encrypt_scratch,
        settings: config.settings,
    };
    let agent = Agent::with_isolation(info, common, isolation.as_ref())?;
    if let Some(bytes) = options.kept_files_bytes {
        agent.limit_kept_files(bytes);
    }
    lakebed_agent::cgroup::guard_against_group_kill()?;
    let serving = CancellationToken::new();
    tokio::spawn(log_files::bound(home.join("log"), serving.clone()));
    let admin = config.admin_listen.unwrap_or_else(any_local_port);
    let admin = serve_admin(admin, admin_server(&agent), serving.clone()).await?;
    let mut served = tokio::spawn(agent.clone().serve(listener, false));
    say_ready(address, admin);
    let result = tokio::select! {
        result = &mut served => result?,
        () = shutdown.cancelled() => Ok(()),
    };
    if shutdown.is_cancelled() && !drain_on_stop.is_zero() {
        agent.drain(drain_on_stop).await;
    }
    agent.stop().await;
    serving.cancel();
    result
}

/// An agent's probes and metrics, and those of its computes.
pub(crate) fn admin_server(agent: &Arc<Agent>) -> AdminServer {
    let mut registry = Registry::default();
    agent.register_metrics(&mut registry);
    let (health, ready, status) = (agent.clone(), agent.clone(), agent.clone());
    let source = (
        move || Health::from(health.problem()),
        move || status.status_json(),
    );
    // After a lost write it still serves, and an unready pod would block the eviction of every other agent.
    let source = source.with_readiness(move || Health::from(ready.trouble()));
    AdminServer::new(source, registry)
        .with_process(agent.process())
        .with_routes(agent.metrics_routes())
}

fn take_directory(home: &Path, run_as: &str) -> anyhow::Result<File> {
    let (computes, owner) = (home.join("computes"), owner_of(run_as)?);
    permissions::create_traversable(&computes)?;
    permissions::check_reachable(&computes, run_as, owner)?;
    std::fs::create_dir_all(home.join("log"))
        .with_context(|| format!("cannot write to {}", home.display()))?;
    let lock =
        File::create(home.join("lock")).with_context(|| format!("cannot write to {}", home.display()))?;
    ensure!(
        lock.try_lock().is_ok(),
        "{} is in use by another agent",
        home.display()
    );
    Ok(lock)
}
