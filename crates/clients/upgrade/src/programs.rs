//! Runs the Postgres programs of both versions.

use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, ensure};
use lakebed_types::PgVersion;
use lakebed_wal::control::ControlFile;
use tokio::process::Command;

use crate::findings::Findings;
use crate::globals::Globals;
use crate::worker::Job;
use crate::{Workspace, remedies, warnings};

/// The most databases that are processed at a time.
const MAX_JOBS: usize = 4;
/// In the new data directory.
const REPORTS: &str = "pg_upgrade_output.d";

pub(crate) struct Programs<'a> {
    pub workspace: &'a Workspace,
    pub job: &'a Job,
}

impl Programs<'_> {
    /// Returns the end of its output.
    async fn run(&self, what: &str, command: &mut Command) -> anyhow::Result<String> {
        self.run_into(None, what, command).await
    }

    /// Output goes to a file, because a server that is left behind would keep a pipe open. `results` takes the standard output.
    async fn run_into(
        &self,
        results: Option<File>,
        what: &str,
        command: &mut Command,
    ) -> anyhow::Result<String> {
        let path = self.workspace.scratch().join(format!("output of {what}"));
        let output = File::create(&path)?;
        if let Some(name) = &self.job.user_name {
            command
                .env("LD_PRELOAD", self.workspace.shim())
                .env("LAKEBED_USER_NAME", name)
                .env("LAKEBED_USER_HOME", self.workspace.home());
        }
        command
            .current_dir(self.workspace.scratch())
            .env_remove(lakebed_pghost::own_user::VARIABLE)
            .stdout(results.map_or_else(|| output.try_clone(), Ok)?)
            .stderr(output);
        let status = command
            .status()
            .await
            .with_context(|| format!("cannot run {what}"))?;
        let reports = self.workspace.new_data().join(REPORTS);
        ensure!(
            status.success(),
            "{what} failed ({status}): {}",
            remedies::explain(&remedies::tail(&path), &reports)
        );
        Ok(remedies::tail(&path))
    }

    fn new_program(&self, name: &str) -> Command {
        let mut command = Command::new(self.job.new_bin.join(name));
        command.stdin(Stdio::null());
        command
    }

    /// Runs one statement per line, and returns the results.
    async fn single_user(
        &self,
        bin: &Path,
        data: &Path,
        database: &str,
        statements: &[&str],
    ) -> anyhow::Result<String> {
        let [input, results] = ["input", "results"].map(|name| self.workspace.scratch().join(name));
        fs::write(&input, statements.join("\n"))?;
        let mut command = Command::new(bin.join("postgres"));
        command.args([
            "--single",
            "--exit_on_error=on",
            "--search_path=pg_catalog",
            "--client_encoding=UTF8",
            "--log_min_error_statement=panic",
            "--log_checkpoints=off",
            "--shared_buffers=16MB",
        ]);
        command.args([
            "--shared_preload_libraries=",
            "--default_transaction_read_only=off",
            "-D",
        ]);
        command.arg(data).args(["--", database]).stdin(File::open(input)?);
        self.run_into(Some(File::create(&results)?), "Postgres", &mut command)
            .await?;
        Ok(String::from_utf8_lossy(&fs::read(results)?).into_owned())
    }

    pub async fn in_old(&self, database: &str, statements: &[&str]) -> anyhow::Result<String> {
        self.single_user(
            &self.job.old_bin,
            &self.workspace.old_data(),
            database,
            statements,
        )
        .await
    }

    pub async fn in_new(&self, database: &str, statements: &[&str]) -> anyhow::Result<String> {
        self.single_user(
            &self.job.new_bin,
            &self.workspace.new_data(),
            database,
            statements,
        )
        .await
    }

    /// From version 16 on, `pg_upgrade` itself copies the encoding and locale.
    pub async fn initdb(
        &self,
        globals: &Globals,
        old: &ControlFile,
        version: PgVersion,
    ) -> anyhow::Result<()> {
        let mut command = self.new_program("initdb");
        command
            .args(["--no-sync", "--auth=trust", "--encoding=UTF8", "--locale=C"])
            .env("TZ", "UTC");
        command.arg(format!("--username={}", globals.superuser));
        command.arg(format!("--wal-segsize={}", old.segment_bytes() >> 20));
        if old.has_data_checksums() {
            command.arg("--data-checksums");
        } else if version >= PgVersion::V18 {
            command.arg("--no-data-checksums");
        }
        self.run("initdb", command.arg("-D").arg(self.workspace.new_data()))
            .await
            .map(drop)
    }

    /// Starts and stops the upgraded cluster. Binary upgrade mode keeps autovacuum away from the placeholders.
    pub async fn try_start(&self) -> anyhow::Result<()> {
        for action in ["start", "stop"] {
            let mut command = self.new_program("pg_ctl");
            command
                .args([action, "--silent", "--options=-b", "-D"])
                .arg(self.workspace.new_data());
            self.run(
                "a start of the new version with the branch's configuration",
                &mut command,
            )
            .await?;
        }
        Ok(())
    }

    pub async fn pg_upgrade(&self, globals: &Globals, findings: &mut Findings) -> anyhow::Result<()> {
        let (workspace, job) = (self.workspace, self.job);
        // Computing this setting loads the libraries.
        let mut command = self.new_program("postgres");
        command
            .args(["-C", "shared_memory_size", "-D"])
            .arg(workspace.new_data());
        self.run("the new version of Postgres", &mut command).await?;

        let jobs = std::thread::available_parallelism()
            .map_or(1, usize::from)
            .min(MAX_JOBS);
        let mut command = self.new_program("pg_upgrade");
        command
            .args(["--link", "--no-sync", "--retain"])
            .arg(format!("--jobs={jobs}"));
        command.arg(format!("--username={}", globals.superuser));
        command
            .arg("--old-bindir")
            .arg(&job.old_bin)
            .arg("--new-bindir")
            .arg(&job.new_bin);
        command.arg("--old-datadir").arg(workspace.old_data());
        command.arg("--new-datadir").arg(workspace.new_data());
        command.arg("--socketdir").arg(workspace.home());
        let output = self.run("pg_upgrade", &mut command).await?;
        let reports = workspace.new_data().join(REPORTS);
        warnings::collect(&output, &workspace.scratch(), &reports, findings)?;
        Ok(fs::remove_dir_all(reports)?)
    }
}
