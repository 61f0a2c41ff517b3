//! What a user does with a cluster: commands, tenants and computes.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use lakebed_pghost::platform::{Host, Record};
use lakebed_pgtest::{Cluster, InitOptions, Installation, run};
use serde_json::Value;

use super::Deployment;
use crate::Compute;

impl Deployment {
    /// Connection string of `TENANT`, `TENANT/BRANCH` or, if empty, the cluster.
    pub fn connect(&self, path: &str) -> String {
        format!("lakebed://{}/{path}", self.addresses().join(","))
    }

    /// A client command. Names of branches must include their tenant.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.programs().join("lakebed"));
        command
            .args(arguments)
            .env("LAKEBED_CONNECT", self.connect(""))
            .envs(lakebed_s3test::CREDENTIALS)
            .stdin(Stdio::null());
        if matches!(self.settings.tls, Some("prefer" | "require")) {
            command.env("LAKEBED_CREDENTIALS", self.credentials("admin", "test"));
        }
        command
    }

    /// What a client command prints on success, or its error.
    pub fn try_run(&self, arguments: &[&str]) -> Result<String, String> {
        let output = self.command(arguments).output().expect("the program");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(text(&output.stderr))
        }
    }

    /// What a client command prints; it must succeed.
    pub fn run(&self, arguments: &[&str]) -> String {
        run(&mut self.command(arguments)).trim_end().to_owned()
    }

    /// The lines that a client command prints with `--json`.
    pub fn json(&self, arguments: &[&str]) -> Vec<Value> {
        let printed = self.run(&[arguments, &["--json"]].concat());
        printed
            .lines()
            .map(|line| serde_json::from_str(line).expect("JSON"))
            .collect()
    }

    /// The error of a client command that must fail.
    #[track_caller]
    pub fn refusal(&self, arguments: &[&str]) -> String {
        match self.try_run(arguments) {
            Ok(printed) => panic!("{arguments:?} did not fail: {printed}"),
            Err(error) => error,
        }
    }

    /// Asserts that a client command fails with this text.
    #[track_caller]
    pub fn refuses(&self, arguments: &[&str], text: &str) {
        let error = self.refusal(arguments);
        assert!(error.contains(text), "{arguments:?} lacks `{text}`: {error}");
    }

    /// Creates an empty tenant.
    pub fn create_tenant(&self, name: &str, shards: usize) {
        self.create_tenant_with(name, &self.settings.postgres, &[&format!("--shards={shards}")]);
    }

    /// Creates an empty tenant of this Postgres, with more arguments of `tenant create`.
    pub fn create_tenant_with(&self, name: &str, postgres: &Installation, more: &[&str]) {
        let cluster = empty_cluster(postgres);
        // Earlier releases recorded no platform.
        if self.settings.released.is_none() {
            let host = Host::probe(&postgres.bin_dir).expect("the platform of Postgres");
            Record::of(&host)
                .write(&cluster.data_dir())
                .expect("the platform's record");
        }
        self.import_tenant(name, &cluster.data_dir(), more);
    }

    /// Creates a tenant from a data directory that was shut down cleanly.
    pub fn import_tenant(&self, name: &str, data: &Path, more: &[&str]) {
        let from = format!("--from={}", data.display());
        self.run(&[&["tenant", "create", name, &from], more].concat());
    }

    /// Starts a compute on `TENANT/BRANCH`, with an empty cache.
    pub fn compute(&self, branch: &str) -> Compute {
        self.compute_with(branch, &[])
    }

    /// As [`Deployment::compute`], with more arguments.
    pub fn compute_with(&self, branch: &str, more: &[&str]) -> Compute {
        let directory = (0..)
            .map(|number| format!("compute-{number}"))
            .find(|name| !self.path(name).with_extension("log").exists());
        self.compute_in(branch, &directory.expect("a name"), more)
    }

    /// As [`Deployment::compute_with`], in this directory below [`Deployment::home`].
    pub fn compute_in(&self, branch: &str, directory: &str, more: &[&str]) -> Compute {
        let started = Compute::try_start_from(
            &self.programs(),
            &self.settings.postgres,
            &self.connect(branch),
            &self.path(directory),
            more,
        );
        started.unwrap_or_else(|why| panic!("{why}"))
    }
}

/// What `tenant create` imports without `--from`, but from the tests' cache of `initdb` results.
fn empty_cluster(postgres: &Installation) -> Cluster {
    let options = InitOptions {
        arguments: vec!["--locale=C.UTF-8".to_owned()],
        ..InitOptions::default()
    };
    let cluster = Cluster::init_with(postgres, &options);
    // The product runs initdb with TZ=UTC, and this one has the machine's time zone.
    let in_utc = |line: &str| match line.split_once(" = ") {
        Some((key @ ("timezone" | "log_timezone"), _)) => format!("{key} = 'UTC'\n"),
        _ => line.to_owned(),
    };
    let file = cluster.data_dir().join("postgresql.conf");
    let text = fs::read_to_string(&file).expect("postgresql.conf");
    let text: String = text.split_inclusive('\n').map(in_utc).collect();
    // `--from` would turn it on.
    fs::write(file, text + "lakebed.hba_sees_clients = off\n").expect("postgresql.conf");
    cluster
}
