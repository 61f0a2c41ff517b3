//! A preset of [`Deployment`] for tests of one tenant's data: one controller, no zones and no automatic repair.
//!
//! Its nodes are named `controller`, `safekeeper-1`, `pageserver-1` and so on.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitStatus;

use lakebed_pghost::platform::{Host, RECORD_FILE, Record};
use lakebed_pgtest::{Installation, SmallDisk, is_full_run};
use serde_json::Value;

use crate::Compute;
use crate::deployment::{Deployment, Settings};
use crate::faults::Faults;

const CONTROLLER: &str = "controller";

/// How a tier is made.
#[derive(Clone, Debug)]
pub struct Shape {
    /// Number of safekeepers.
    pub safekeepers: usize,
    /// Number of pageservers, one shard each.
    pub shards: usize,
    /// Bytes of WAL in a pageserver's memory that make a layer; small in tests, so that layers are made.
    pub flush_bytes: usize,
    /// Seconds for which a compute may read at the LSN of its boot without renewing that.
    pub lease_s: u64,
    /// Object storage of all nodes, with WAL in it at most this many milliseconds later. Without it: a directory, which
    /// gets no WAL.
    pub store: Option<(String, u64)>,
    /// Safekeepers have [`Faults`], and a file system of this many bytes each.
    pub faults: Option<u64>,
    /// Programs of the tenant `test` and of its computes.
    pub postgres: Installation,
}

impl Default for Shape {
    fn default() -> Shape {
        Shape {
            safekeepers: 3,
            shards: 2,
            flush_bytes: 8 << 20,
            lease_s: 60,
            store: None,
            faults: None,
            postgres: Installation::default_15(),
        }
    }
}

impl Shape {
    /// For tests that write much WAL and do not concern the quorum: one safekeeper, except in a full run.
    pub fn lean() -> Shape {
        Shape {
            safekeepers: if is_full_run() { 3 } else { 1 },
            ..Shape::default()
        }
    }
}

/// A running tier with a tenant `test` and its branch `main`.
#[derive(Debug)]
pub struct Tier {
    cluster: Deployment,
    controller: String,
}

impl Tier {
    /// Starts all roles and imports a fresh `initdb`.
    pub fn start(shape: &Shape) -> Tier {
        Tier::start_from(shape, None)
    }

    /// As [`Tier::start`]; imports this data directory, which was shut down in order, instead.
    pub fn start_from(shape: &Shape, data: Option<&Path>) -> Tier {
        let tier = Tier::without_tenant(shape);
        tier.create_tenant("test", shape, data);
        tier
    }

    /// Starts all roles and creates nothing. What asks for a branch by name means one of a tenant `test`.
    pub fn without_tenant(shape: &Shape) -> Tier {
        let mut settings = Settings {
            controllers: 1,
            // These tests stall nodes on purpose and place shards by hand.
            controller: "auto_repair = false".to_owned(),
            pageserver: format!("lease_s = {}", shape.lease_s),
            flush_bytes: shape.flush_bytes,
            upload_wal: shape.store.is_some(),
            zones: false,
            safekeeper_disk_bytes: shape.faults,
            postgres: shape.postgres.clone(),
            ..Settings::default()
        };
        if let Some((store, interval_ms)) = &shape.store {
            settings.store = Some(store.clone());
            settings.upload_interval_ms = *interval_ms;
        }
        let mut cluster = Deployment::with_controller_names(settings, &[CONTROLLER]);
        cluster.up(CONTROLLER);
        let safekeepers = (1..=shape.safekeepers).map(|number| format!("safekeeper-{number}"));
        let pageservers = (1..=shape.shards).map(|number| format!("pageserver-{number}"));
        cluster.add(&safekeepers.chain(pageservers).collect::<Vec<_>>());
        Tier {
            controller: cluster.address(CONTROLLER),
            cluster,
        }
    }

    /// Starts one more safekeeper, `safekeeper-NUMBER`, and waits until the controller knows it.
    pub fn add_safekeeper(&mut self, number: usize) {
        self.cluster.add(&[format!("safekeeper-{number}")]);
    }

    /// Creates a tenant from a fresh `initdb`, or from this data directory.
    pub fn create_tenant(&self, name: &str, shape: &Shape, data: Option<&Path>) {
        let shards = format!("--shards={}", shape.shards);
        let safekeepers = format!("--safekeepers={}", shape.safekeepers);
        match data {
            Some(data) => {
                // The record spares the first start a survey of the catalogs, which the tests of imports cover.
                let host = Host::probe(&shape.postgres.bin_dir).expect("the platform of Postgres");
                Record::of(&host).write(data).expect("the platform's record");
                self.cluster.import_tenant(name, data, &[&shards, &safekeepers]);
                std::fs::remove_file(data.join(RECORD_FILE)).expect("the platform's record");
            }
            None => self
                .cluster
                .create_tenant_with(name, &shape.postgres, &[&shards, &safekeepers]),
        }
    }

    /// Directory of everything.
    pub fn home(&self) -> &Path {
        self.cluster.home()
    }

    /// Names of the roles that start with `prefix`.
    pub fn names(&self, prefix: &str) -> Vec<String> {
        self.cluster.names(prefix)
    }

    /// Starts a role again, with any edits to its configuration file.
    pub fn start_role(&mut self, name: &str) {
        self.cluster.up_as_configured(name);
    }

    /// Kills a role as `kill -9` does.
    pub fn kill_role(&mut self, name: &str) {
        self.cluster.take(name).kill();
    }

    /// Waits until a role ends by itself.
    pub fn role_ends(&mut self, name: &str) -> ExitStatus {
        self.cluster.take(name).wait()
    }

    /// Ends roles with faults as a power cut does, all at the same time.
    pub fn cut_power(&mut self, names: &[String]) {
        self.cluster.cut_power(names);
    }

    /// The faults of a role that has them.
    pub fn faults(&self, name: &str) -> &Faults {
        self.cluster.faults(name)
    }

    /// The file system of a role that has its own.
    pub fn disk(&self, name: &str) -> &SmallDisk {
        self.cluster.disk(name)
    }

    /// Freezes a role, as an overloaded machine or a cut network would: connections stay, nobody answers.
    pub fn pause_role(&self, name: &str) {
        self.cluster.process(name).pause();
    }

    /// Thaws a role.
    pub fn resume_role(&self, name: &str) {
        self.cluster.process(name).resume();
    }

    /// What a role's `/v1/status` tells.
    pub fn status(&self, name: &str) -> Value {
        self.cluster.process(name).status()
    }

    /// What a role's `/metrics` tells.
    pub fn metrics(&self, name: &str) -> String {
        self.cluster.process(name).metrics()
    }

    /// Status code and body of what a `PUT` to a role's admin page answers.
    pub fn put(&self, name: &str, path: &str, body: &str) -> (u16, String) {
        self.cluster.process(name).put(path, body)
    }

    /// What a role's admin page answers at any other path.
    pub fn admin(&self, name: &str, path: &str) -> Value {
        self.cluster.process(name).admin(path)
    }

    /// Has a safekeeper look through all its WAL and control files, and waits until it has; its status then.
    pub fn scrub(&self, name: &str) -> Value {
        self.cluster.scrub(name)
    }

    /// Code and text of a role's `/healthz`.
    pub fn health(&self, name: &str) -> (u16, String) {
        self.cluster.process(name).health()
    }

    /// Code and text of a role's `/readyz`.
    pub fn readiness(&self, name: &str) -> (u16, String) {
        self.cluster.process(name).readiness()
    }

    /// Address of the controller.
    pub fn controller(&self) -> &str {
        &self.controller
    }

    /// Connection string of a branch.
    pub fn connect(&self, branch: &str) -> String {
        self.cluster.connect(&format!("test/{branch}"))
    }

    fn tenant_flag(&self) -> String {
        format!("--connect={}", self.cluster.connect("test"))
    }

    /// A client command about this tier; what it printed.
    pub fn client(&self, arguments: &[&str]) -> String {
        self.cluster.run(&[arguments, &[&self.tenant_flag()]].concat())
    }

    /// A client command that must fail; what it said.
    pub fn refused_client(&self, arguments: &[&str]) -> String {
        self.cluster
            .refusal(&[arguments, &[&self.tenant_flag()]].concat())
    }

    /// Branches by name, as `branch list --json` tells them.
    pub fn branches(&self) -> BTreeMap<String, Value> {
        let branches = self.cluster.json(&["branch", "list", &self.tenant_flag()]);
        let named = |branch: Value| (branch["name"].as_str().expect("a name").to_owned(), branch);
        branches.into_iter().map(named).collect()
    }

    /// Starts a compute on a branch in a directory of its own below [`Tier::home`].
    pub fn compute(&self, branch: &str, directory: &str) -> Compute {
        self.compute_with(branch, directory, &[])
    }

    /// As [`Tier::compute`], with more arguments.
    pub fn compute_with(&self, branch: &str, directory: &str, more: &[&str]) -> Compute {
        self.cluster
            .compute_in(&format!("test/{branch}"), directory, more)
    }
}
