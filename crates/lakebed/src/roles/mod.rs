//! One daemon a process: configuration, logs, service, admin pages, registration, orderly end.

mod admission;
pub mod agent;
mod check;
mod compaction;
pub mod compute;
mod compute_admin;
pub mod compute_config;
mod compute_exit;
mod compute_limits;
pub mod compute_replica;
mod compute_standby;
pub mod controller;
mod controller_probe;
pub mod gateway;
mod keys;
pub mod lake;
mod memory;
mod page_images;
pub mod pageserver;
pub mod safekeeper;
mod scrub;
mod security;
pub(crate) mod unprivileged;
pub mod wal_client;

use std::path::Path;

pub use lakebed_admin::signals::shutdown_on_signals;
use lakebed_admin::vitals::Process;
use lakebed_control_client::registration::Report;
pub use lakebed_daemon::{
    NodeSettings, any_local_port, read_config, say_ready, say_ready_with, serve_admin, stop_with_parent,
};

/// What the heartbeats of a node with this object store always say.
fn report(node: &NodeSettings, store: Option<&str>) -> anyhow::Result<Report> {
    Ok(Report {
        version: env!("LAKEBED_VERSION").to_owned(),
        zone: node.zone()?,
        store: store.unwrap_or_default().to_owned(),
        ..Report::default()
    })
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
            let (_, _, isolation, _) = agent::read(&path).unwrap();
            assert!(isolation.is_some(), "{}", path.display());
        }
        read_config::<lakebed_gateway::GatewayConfig>(&example("kubernetes/gateway"), "gateway").unwrap();
        for path in [example("lake"), example("kubernetes/lake")] {
            read_config::<lakebed_daemon::lake::LakeConfig>(&path, "lake").unwrap();
        }
        let (_, mut compute) = read_config::<toml::Table>(&example("compute"), "compute").unwrap();
        assert!(compute.remove("connect").is_some());
        compute.insert("shim".to_owned(), "liblakebed_compute_shim.so".into());
        compute.try_into::<ComputeConfig>().unwrap();
    }

    #[test]
    fn no_unit_takes_the_directory_of_another() {
        // systemd gives a unit's directory, with everything below, to the unit's user.
        for role in [
            "controller",
            "safekeeper",
            "pageserver",
            "compute",
            "agent",
            "lake",
        ] {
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
