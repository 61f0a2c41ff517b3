//! The configuration file and certificate of each node.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use lakebed_pgtest::Installation;

use super::Deployment;
use crate::programs::{build_dir, is_first_release};

pub(super) const ROLES: [&str; 6] = [
    "controller",
    "safekeeper",
    "pageserver",
    "agent",
    "gateway",
    "lake",
];

/// Settings of a deployment. They apply to each node at its next start.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Number of controllers that the nodes and `peers` list.
    pub controllers: usize,
    /// More lines for `[node]`.
    pub node: String,
    /// More lines for `[controller]`.
    pub controller: String,
    /// More lines for `[safekeeper]`.
    pub safekeeper: String,
    /// More lines for `[pageserver]`.
    pub pageserver: String,
    /// More lines for `[agent]`; without any, its computes run [`Settings::postgres`].
    pub agent: String,
    /// More lines for `[gateway]`.
    pub gateway: String,
    /// More lines for `[lake]`.
    pub lake: String,
    /// Object storage; a directory if unset.
    pub store: Option<String>,
    /// `flush_bytes` of `[pageserver]`; small, so that tests make layers.
    pub flush_bytes: usize,
    /// Safekeepers upload WAL to object storage.
    pub upload_wal: bool,
    /// WAL is uploaded this often.
    pub upload_interval_ms: u64,
    /// Nodes can be cut off from the network.
    pub faults: bool,
    /// Each node has a host of its own: a network namespace, a name, a disk and faults. Needs a [sandbox](crate::sandbox).
    pub hosts: bool,
    /// Each new safekeeper gets faults, and a file system of this size.
    pub safekeeper_disk_bytes: Option<u64>,
    /// Nodes whose IDs end in 1, 2 and 3 are in zones a, b and c, and so on in turn.
    pub zones: bool,
    /// Postgres binaries of tenants and computes.
    pub postgres: Installation,
    /// Directory of a [released build](crate::released_build), to run that instead.
    pub released: Option<PathBuf>,
    /// `tls` of `[node]`. With it, nodes and commands get certificates.
    pub tls: Option<&'static str>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            controllers: 3,
            node: String::new(),
            controller: String::new(),
            safekeeper: String::new(),
            pageserver: String::new(),
            agent: String::new(),
            gateway: String::new(),
            lake: String::new(),
            store: None,
            flush_bytes: 4 << 20,
            upload_wal: true,
            upload_interval_ms: 200,
            faults: false,
            hosts: false,
            safekeeper_disk_bytes: None,
            zones: true,
            postgres: Installation::default_15(),
            released: None,
            tls: None,
        }
    }
}

/// The role that a node's name stands for.
pub(super) fn role_of(name: &str) -> &'static str {
    let role = ROLES.into_iter().find(|role| name.starts_with(&role[..1]));
    role.unwrap_or_else(|| panic!("{name} does not start with the initial of a role"))
}

/// The ID that a node's name stands for.
pub(super) fn id_of(name: &str) -> usize {
    let number = |text: &str| {
        text.parse::<usize>()
            .unwrap_or_else(|_| panic!("{name} has no ID"))
    };
    match name.split_once('-') {
        Some(("pageserver", ordinal)) => 100 + number(ordinal),
        Some((_, ordinal)) => number(ordinal),
        None if name == "controller" => 1,
        None => number(&name[1..]),
    }
}

impl Deployment {
    pub(super) fn configuration_file(&self, name: &str) -> PathBuf {
        self.path(&format!("{name}.toml"))
    }

    /// Writes a node's file from the current settings.
    pub(super) fn configure(&self, name: &str) {
        let lines = [self.node_table(name), self.role_table(name)].concat();
        fs::write(self.configuration_file(name), lines.join("\n") + "\n").expect("a configuration");
    }

    fn node_table(&self, name: &str) -> Vec<String> {
        let mut lines = vec![
            "[node]".to_owned(),
            format!("controllers = {:?}", self.addresses()),
        ];
        if self.settings.zones && !is_first_release(&self.programs()) {
            lines.push(format!(
                "zone = '{}'",
                ["a", "b", "c"][(id_of(name) % 100 + 2) % 3]
            ));
        }
        if self.settings.hosts {
            lines.push(format!("advertise = '{}'", self.address(name)));
        }
        if let Some(mode) = self.settings.tls {
            let credentials = self.credentials(role_of(name), name);
            lines.push(format!("tls = '{mode}'"));
            lines.push(format!("credentials = '{}'", credentials.display()));
        }
        lines.push(self.settings.node.clone());
        lines
    }

    fn role_table(&self, name: &str) -> Vec<String> {
        let (settings, role) = (&self.settings, role_of(name));
        let data_dir = format!("data_dir = '{}'", self.path(name).display());
        let store = format!("store = '{}'", self.store());
        let mut lines = vec![format!("[{role}]")];
        match role {
            "agent" | "lake" => lines.extend([format!("name = '{name}'"), data_dir]),
            "gateway" => {}
            _ => lines.extend([format!("node_id = {}", id_of(name)), data_dir]),
        }
        if role != "lake" {
            let ip = if settings.hosts { "0.0.0.0" } else { "127.0.0.1" };
            lines.push(format!("listen = '{ip}:{}'", self.nodes[name].port));
        }
        lines.push("admin_listen = '127.0.0.1:0'".to_owned());
        match role {
            "controller" => {
                if settings.controllers > 1 {
                    lines.push(format!("peers = {:?}", self.addresses()));
                }
                lines.push(settings.controller.clone());
            }
            "safekeeper" => {
                lines.push(settings.safekeeper.clone());
                if settings.upload_wal {
                    let interval = format!("upload_interval_ms = {}", settings.upload_interval_ms);
                    lines.extend(["[safekeeper.backup]".to_owned(), store, interval]);
                }
            }
            "pageserver" => {
                let flush_bytes = format!("flush_bytes = {}", settings.flush_bytes);
                lines.extend([store, flush_bytes, settings.pageserver.clone()]);
            }
            "agent" if settings.agent.is_empty() => {
                lines.push(format!("pg_bin = '{}'", settings.postgres.bin_dir.display()));
            }
            "agent" => lines.push(settings.agent.clone()),
            "gateway" => lines.push(settings.gateway.clone()),
            _ => lines.push(settings.lake.clone()),
        }
        lines
    }

    /// The directory of a certificate, which is issued at the first call.
    pub fn credentials(&self, role: &str, name: &str) -> PathBuf {
        let directory = self.path("pki").join(format!("{role}-{name}"));
        if !directory.exists() {
            self.issue("pki", role, name);
        }
        directory
    }

    /// Issues a certificate from the CA in the directory `ca`.
    pub fn issue(&self, ca: &str, role: &str, name: &str) {
        let hosts = if matches!(role, "admin" | "viewer") {
            ""
        } else {
            "=127.0.0.1"
        };
        let mut command = Command::new(build_dir().join("lakebed"));
        let output = command
            .args(["certs", &format!("{role}:{name}{hosts}"), "--out"])
            .arg(self.path(ca))
            .output();
        assert!(
            output.as_ref().is_ok_and(|output| output.status.success()),
            "{output:?}"
        );
    }
}
