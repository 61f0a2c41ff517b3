//! A cluster of real processes. By default it is as an operator deploys it: three controllers, three zones, and the default
//! timeouts.
//!
//! A node is named by its role's initial and its ID: `c1`, `s2`, `p101`, `a1`, `g1`, `l1`. The first three can also be spelled
//! `controller`, `safekeeper-2` and `pageserver-1`. Its directory, configuration file and log have its name.
//!
//! This file starts and stops the nodes.

mod client;
mod configuration;
mod hosts;
mod status;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

pub use configuration::Settings;
use configuration::role_of;
use lakebed_pgtest::{SmallDisk, free_port, temp_dir};
use tempfile::TempDir;

use crate::faults::Faults;
use crate::process::{Process, Starting};
use crate::programs::{build_dir, is_first_release};
use crate::sandbox;

/// `RestartSec` of the systemd units.
const RESTART_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Node {
    port: u16,
    process: Option<Process>,
    /// When [`Deployment::restart_exited`] found that the process had exited.
    exited: Option<Instant>,
    variables: BTreeMap<String, String>,
    faults: Option<Faults>,
    /// Its data directory, if that is a file system of its own. Dropped after the process.
    disk: Option<SmallDisk>,
}

/// See the module header.
#[derive(Debug)]
pub struct Deployment {
    /// Dropped before the directory.
    nodes: BTreeMap<String, Node>,
    /// Its settings.
    pub settings: Settings,
    /// Controllers for which ports are reserved; the first [`Settings::controllers`] are in use.
    controller_names: &'static [&'static str],
    home: TempDir,
}

impl Deployment {
    /// One in which nothing runs yet.
    pub fn new(settings: Settings) -> Deployment {
        Deployment::with_controller_names(settings, &["c1", "c2", "c3"])
    }

    pub(crate) fn with_controller_names(
        settings: Settings,
        controller_names: &'static [&'static str],
    ) -> Deployment {
        let home = temp_dir();
        fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).expect("a directory for all");
        let mut cluster = Deployment {
            nodes: BTreeMap::new(),
            settings,
            controller_names,
            home,
        };
        for name in controller_names {
            cluster.provision(name);
        }
        cluster
    }

    /// Starts the controllers and these nodes, and waits until all of them have joined.
    pub fn start(settings: Settings, nodes: &[&str]) -> Deployment {
        let mut cluster = Deployment::new(settings);
        // The first controller founds the group at once if it finds the others running.
        let controllers = cluster.controllers();
        cluster.up_all(&controllers[1..]);
        cluster.up(&controllers[0]);
        cluster.add(nodes);
        if !is_first_release(&cluster.programs()) {
            cluster.wait_until_healthy();
        }
        cluster
    }

    /// Gives a new node its port, faults, disk and host.
    fn provision(&mut self, name: &str) {
        if self.nodes.contains_key(name) {
            return;
        }
        let disk_bytes = self
            .settings
            .safekeeper_disk_bytes
            .filter(|_| role_of(name) == "safekeeper");
        let has_host = self.settings.hosts;
        assert!(!has_host || sandbox::is_inside(), "hosts need a sandbox");
        let disk = if has_host && role_of(name) != "gateway" {
            Some(SmallDisk::ext4(&self.path(name), hosts::DISK_BYTES))
        } else {
            disk_bytes.map(|bytes| SmallDisk::mount(&self.path(name), bytes))
        };
        let has_faults = self.settings.faults || has_host || disk_bytes.is_some();
        let node = Node {
            port: free_port(),
            process: None,
            exited: None,
            variables: BTreeMap::new(),
            faults: has_faults.then(|| Faults::new(&self.path(&format!("{name}.faults")))),
            disk,
        };
        self.nodes.insert(name.to_owned(), node);
        if has_host {
            self.add_host(name);
        }
    }

    /// Makes a node listen at the address of a stopped one from its next start.
    pub fn reuse_address(&mut self, name: &str, stopped: &str) {
        self.provision(name);
        self.node(name).port = self.node(stopped).port;
    }

    /// Names of the controllers.
    pub fn controllers(&self) -> Vec<String> {
        let names = &self.controller_names[..self.settings.controllers];
        names.iter().map(|&name| name.to_owned()).collect()
    }

    /// Names of the nodes, running or not, that start with `prefix`.
    pub fn names(&self, prefix: &str) -> Vec<String> {
        let names = self.nodes.keys().filter(|name| name.starts_with(prefix));
        names.cloned().collect()
    }

    /// `host:port` of a node.
    pub fn address(&self, name: &str) -> String {
        let port = self.nodes[name].port;
        if self.settings.hosts {
            format!("{}:{port}", hosts::host_name(name))
        } else {
            format!("127.0.0.1:{port}")
        }
    }

    fn addresses(&self) -> Vec<String> {
        self.controllers().iter().map(|name| self.address(name)).collect()
    }

    /// Address of the object store.
    pub fn store(&self) -> String {
        self.settings
            .store
            .clone()
            .unwrap_or_else(|| format!("file://{}", self.path("objects").display()))
    }

    /// A node's data directory, or another name in the deployment's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// The directory that holds everything.
    pub fn home(&self) -> &Path {
        self.home.path()
    }

    /// Starts new nodes and waits until they have registered. A node serves before that, and a tenant created in between
    /// would be placed on the others.
    pub fn add(&mut self, names: &[impl AsRef<str>]) {
        self.up_all(names);
        self.wait_until_registered();
    }

    /// Starts a node with the current settings, for the first time or again.
    pub fn up(&mut self, name: &str) {
        self.up_all(&[name]);
    }

    /// As [`Deployment::up`], for several nodes concurrently.
    pub fn up_all(&mut self, names: &[impl AsRef<str>]) {
        let mut starting = Vec::new();
        for name in names.iter().map(AsRef::as_ref) {
            self.provision(name);
            self.configure(name);
            starting.push((name, self.spawn(name)));
        }
        for (name, process) in starting {
            self.await_start(name, process);
        }
    }

    /// Sets an environment variable for a node's later starts.
    pub fn set_variable(&mut self, name: &str, variable: &str, value: &str) {
        self.provision(name);
        self.node(name)
            .variables
            .insert(variable.to_owned(), value.to_owned());
    }

    /// Starts a node again without rewriting its configuration file, which the test may have edited.
    pub fn up_as_configured(&mut self, name: &str) {
        self.await_start(name, self.spawn(name));
    }

    /// Restarts nodes that have exited, as a service manager does if this is called regularly. Does not wait until they serve.
    pub fn restart_exited(&mut self) {
        for name in self.names("") {
            let node = self.node(&name);
            if node.process.as_mut().is_some_and(|process| !process.is_running())
                && node.exited.get_or_insert_with(Instant::now).elapsed() >= RESTART_DELAY
            {
                (node.process, node.exited) = (None, None);
                self.node(&name).process = Some(self.spawn(&name).without_waiting());
            }
        }
    }

    fn spawn(&self, name: &str) -> Starting {
        let (role, node) = (role_of(name), &self.nodes[name]);
        assert!(node.process.is_none(), "{name} runs already");
        let mut arguments = vec![role.to_owned()];
        arguments.extend((role == "lake").then(|| "serve".to_owned()));
        arguments.push(format!("--config={}", self.configuration_file(name).display()));
        let log = self.path(&format!("{name}.log"));
        let program = self.programs().join("lakebed");
        let mut command = if self.settings.hosts {
            let mut launcher = self.launcher(name);
            launcher.arg(program);
            launcher
        } else {
            Command::new(program)
        };
        command.envs(crate::cold_starts()).envs(&node.variables);
        Process::spawn(command, name, &arguments, &log, node.faults.as_ref())
    }

    fn await_start(&mut self, name: &str, process: Starting) {
        self.node(name).process = Some(process.ready().unwrap_or_else(|why| panic!("{why}")));
    }

    fn programs(&self) -> PathBuf {
        self.settings.released.clone().unwrap_or_else(build_dir)
    }

    fn node(&mut self, name: &str) -> &mut Node {
        self.nodes
            .get_mut(name)
            .unwrap_or_else(|| panic!("no node {name}"))
    }

    /// A node's running process.
    pub fn process(&self, name: &str) -> &Process {
        self.nodes[name]
            .process
            .as_ref()
            .unwrap_or_else(|| panic!("{name} does not run"))
    }

    /// Takes a node's process, to kill it, stop it or wait for it.
    pub fn take(&mut self, name: &str) -> Process {
        self.node(name)
            .process
            .take()
            .unwrap_or_else(|| panic!("{name} does not run"))
    }

    /// Shuts a node down, which must succeed.
    pub fn stop(&mut self, name: &str) {
        let status = self.take(name).stop();
        assert!(status.success(), "{name}: {status}");
    }

    /// Kills a node and deletes its disk.
    pub fn destroy(&mut self, name: &str) {
        self.take(name).kill();
        fs::remove_dir_all(self.path(name)).expect("its directory");
    }

    /// The faults of a node, which need [`Settings::faults`].
    pub fn faults(&self, name: &str) -> &Faults {
        self.nodes[name].faults.as_ref().expect("faults")
    }

    /// Cuts a node off from the network, or connects it again.
    pub fn cut_off(&self, name: &str, is_cut: bool) {
        self.faults(name).cut_off(is_cut, is_cut);
    }

    /// Ends nodes with faults as a power cut does, all at the same time.
    pub fn cut_power(&mut self, names: &[String]) {
        for name in names {
            self.faults(name).cut_power();
        }
        for name in names {
            let status = self.node(name).process.take().map(|mut process| process.wait());
            self.faults(name).restore_power();
            println!("{name}: power cut, {status:?}");
        }
    }

    /// The file system of a safekeeper, which needs [`Settings::safekeeper_disk_bytes`].
    pub fn disk(&self, name: &str) -> &SmallDisk {
        let disk = self.nodes[name].disk.as_ref();
        disk.unwrap_or_else(|| panic!("{name} has no file system"))
    }
}
