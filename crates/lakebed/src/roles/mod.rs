//! One daemon a process: configuration, logs, service, admin pages, registration, orderly end.

pub mod agent;
mod compaction;
pub mod compute;
pub mod compute_config;
pub mod compute_replica;
pub mod controller;
pub mod gateway;
mod keys;
mod page_images;
pub mod pageserver;
pub mod safekeeper;
mod scrub;
mod security;
mod unprivileged;
pub mod wal_client;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use lakebed_admin::AdminServer;
pub use lakebed_admin::signals::shutdown_on_signals;
use lakebed_admin::telemetry::LogFormat;
use lakebed_admin::vitals::Process;
use lakebed_control_client::registration::Report;
use lakebed_transport::security::Mode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::connection::is_host_and_port;

/// What a role's TOML file says beside the role's own table.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeSettings {
    /// Controllers (`host:port`) that this node registers with.
    #[serde(default)]
    pub controllers: Vec<String>,
    /// Address (`host:port`) at which other nodes reach this one. If unset, `listen` is used, or a
    /// controller's entry in `peers`.
    #[serde(default)]
    pub advertise: Option<String>,
    /// Failure domain of this node, such as an availability zone. Data is spread over zones. If unset, the
    /// `LAKEBED_ZONE` environment variable is used.
    #[serde(default)]
    pub zone: Option<String>,
    /// `text` or `json`. The `LAKEBED_LOG` environment variable sets the log filter, which is `info` by
    /// default.
    #[serde(default)]
    pub log_format: LogFormat,
    /// Directory with `ca.crt`, `tls.crt` and `tls.key`, or for a compute `ca.crt` and `token`. The files are reloaded when
    /// they change. If unset, connections have no TLS and no authentication.
    #[serde(default)]
    pub credentials: Option<PathBuf>,
    /// `require`, which is the default with `credentials`; or `accept` or `prefer` while a running cluster switches to TLS.
    #[serde(default)]
    pub tls: Option<Mode>,
}

impl NodeSettings {
    /// The zone; empty if there is none.
    pub fn zone(&self) -> anyhow::Result<String> {
        let zone = self
            .zone
            .clone()
            .or_else(|| std::env::var("LAKEBED_ZONE").ok())
            .unwrap_or_default();
        let is_plain = zone.len() <= 63
            && zone
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b));
        ensure!(
            is_plain,
            "invalid zone `{zone}`: use up to 63 letters, digits, dots, underscores and hyphens"
        );
        Ok(zone)
    }

    /// What the heartbeats of a node with this object store always say.
    pub fn report(&self, store: Option<&str>) -> anyhow::Result<Report> {
        Ok(Report {
            version: env!("LAKEBED_VERSION").to_owned(),
            zone: self.zone()?,
            store: store.unwrap_or_default().to_owned(),
            ..Report::default()
        })
    }
}

/// Reads a role's file: the table `[node]` and a table with the role's name.
pub fn read_config<T: DeserializeOwned>(path: &Path, role: &str) -> anyhow::Result<(NodeSettings, T)> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut tables: toml::Table = text.parse().with_context(|| {
        format!(
            "invalid TOML in {} (put text and values with units in quotes)",
            path.display()
        )
    })?;
    lakebed_input::resolve_units(&mut tables).with_context(|| path.display().to_string())?;
    let mut table = |name: &str| {
        tables
            .remove(name)
            .unwrap_or(toml::Value::Table(toml::Table::new()))
    };
    let (node, own) = (table("node"), table(role));
    if let Some(unknown) = tables.keys().next() {
        bail!(
            "{}: unknown table `{unknown}`; all keys must be under [node] or [{role}]",
            path.display()
        );
    }
    let node: NodeSettings = node
        .try_into()
        .with_context(|| format!("{}, table [node]", path.display()))?;
    for address in node.controllers.iter().chain(&node.advertise) {
        ensure!(
            is_host_and_port(address),
            "{}, table [node]: `{address}` is not of the form HOST:PORT",
            path.display()
        );
    }
    for key in ["listen", "admin_listen"] {
        if let Some(address) = own.get(key).and_then(toml::Value::as_str) {
            ensure!(
                address.parse::<SocketAddr>().is_ok(),
                "{}, table [{role}]: `{key}` must be an IP address and a port, such as \"127.0.0.1:7000\" or \"0.0.0.0:7000\", not `{address}`",
                path.display()
            );
        }
    }
    let own = own
        .try_into()
        .with_context(|| format!("{}, table [{role}]", path.display()))?;
    Ok((node, own))
}

/// Ends this process when its parent ends.
pub fn stop_with_parent() -> anyhow::Result<()> {
    use rustix::process::{Signal, getppid, set_parent_process_death_signal};
    let parent = getppid();
    set_parent_process_death_signal(Some(Signal::TERM)).context("cannot set up --stop-with-parent")?;
    if getppid() != parent {
        bail!("the parent process has exited");
    }
    Ok(())
}

/// This process, with nothing to measure but what every role has.
fn this_process() -> Process {
    Process {
        version: env!("LAKEBED_VERSION").to_owned(),
        ..Process::default()
    }
}

/// The process of a node with a data directory and heartbeats.
fn node_process(data_dir: &Path) -> Process {
    Process {
        data_dir: Some(data_dir.to_owned()),
        has_heartbeats: true,
        ..this_process()
    }
}

/// The process of a compute.
fn compute_process(config: &lakebed_compute::ComputeConfig) -> Process {
    Process {
        data_dir: Some(config.dir.clone()),
        runs_postgres: true,
        ..this_process()
    }
}

/// Serves the admin pages in the background and returns their address.
pub async fn serve_admin(
    listen: SocketAddr,
    server: AdminServer,
    shutdown: CancellationToken,
) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind(listen).await;
    let listener = listener.with_context(|| format!("the admin service cannot listen on {listen}"))?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        if let Err(error) = server.serve(listener, shutdown).await {
            tracing::error!(%error, "the admin service failed");
        }
    });
    Ok(address)
}

/// Says on standard output, in one line of JSON, that this role serves, and where.
pub fn say_ready(address: impl ToString, admin: SocketAddr) {
    say_ready_with(address, admin, &[]);
}

/// As [`say_ready`], with notices for the operator.
pub fn say_ready_with(address: impl ToString, admin: SocketAddr, notices: &[String]) {
    use std::io::Write;
    let line = json!({ "ready": true, "address": address.to_string(), "admin": admin.to_string(), "notices": notices });
    let mut out = std::io::stdout().lock();
    // Whoever started this may not be listening.
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}

/// Admin pages that nobody asked for a place for.
pub fn any_local_port() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use lakebed_compute::ComputeConfig;
    use lakebed_controller::ControllerConfig;
    use lakebed_pageserver::config::PageserverConfig;
    use lakebed_safekeeper::SafekeeperConfig;

    fn example(role: &str) -> std::path::PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../deploy/{role}.toml"))
    }

    #[test]
    fn the_examples_in_deploy_are_configurations() {
        read_config::<ControllerConfig>(&example("controller"), "controller").unwrap();
        read_config::<SafekeeperConfig>(&example("safekeeper"), "safekeeper").unwrap();
        read_config::<PageserverConfig>(&example("pageserver"), "pageserver").unwrap();
        read_config::<lakebed_gateway::GatewayConfig>(&example("gateway"), "gateway").unwrap();
        for path in [example("agent"), example("kubernetes/agent")] {
            read_config::<lakebed_agent::config::AgentConfig>(&path, "agent").unwrap();
        }
        read_config::<lakebed_gateway::GatewayConfig>(&example("kubernetes/gateway"), "gateway").unwrap();
        let (_, mut compute) = read_config::<toml::Table>(&example("compute"), "compute").unwrap();
        assert!(compute.remove("connect").is_some());
        compute.insert("shim".to_owned(), "liblakebed_compute_shim.so".into());
        compute.try_into::<ComputeConfig>().unwrap();
    }

    #[test]
    fn no_unit_takes_the_directory_of_another() {
        // systemd gives a unit's directory, with everything below, to the unit's user.
        for role in ["controller", "safekeeper", "pageserver", "compute", "agent"] {
            let unit = example(role).with_file_name(format!("systemd/lakebed-{role}.service"));
            let unit = std::fs::read_to_string(unit).unwrap();
            let own: Vec<&str> = unit
                .lines()
                .filter_map(|line| line.strip_prefix("StateDirectory="))
                .collect();
            assert_eq!(own, [format!("lakebed/{role}")]);
            let config = std::fs::read_to_string(example(role)).unwrap();
            assert!(config.contains(&format!("\"/var/lib/lakebed/{role}\"")), "{role}");
        }
    }

    #[test]
    fn what_is_wrong_in_a_file_is_named() {
        let error = read_config::<SafekeeperConfig>(&example("pageserver"), "safekeeper").unwrap_err();
        assert!(
            format!("{error:#}").contains("unknown table `pageserver`"),
            "{error:#}"
        );
        let home = tempfile::tempdir().unwrap();
        for (text, expected) in [
            (
                "node.controllers = ['lakebed://c:7000']",
                "not of the form HOST:PORT",
            ),
            (
                "safekeeper.listen = 'localhost:7001'",
                "`listen` must be an IP address",
            ),
        ] {
            std::fs::write(home.path().join("file"), text).unwrap();
            let error = read_config::<SafekeeperConfig>(&home.path().join("file"), "safekeeper").unwrap_err();
            assert!(format!("{error:#}").contains(expected), "{error:#}");
        }
        let error = read_config::<SafekeeperConfig>(&example("none"), "safekeeper").unwrap_err();
        assert!(format!("{error:#}").contains("none.toml"), "{error:#}");
    }
}
