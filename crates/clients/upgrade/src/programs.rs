//! Runs the Postgres programs of both versions.

use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, ensure};
use lakebed_types::PgVersion;
use lakebed_wal::control::ControlFile;
use serde::Deserialize;
use tokio::process::Command;

use crate::worker::Job;
use crate::{Workspace, remedies};

/// The most databases that are processed at a time.
const MAX_JOBS: usize = 4;

/// One line, as single-user mode requires. JSON in hexadecimal needs no unescaping.
const FACTS: &str = "select encode(convert_to(json_build_object(\
    'superuser', (select rolname from pg_authid where oid = 10), \
    'databases', array(select datname from pg_database where datallowconn and datconnlimit <> -2), \
    'subscriptions', array(select subname from pg_subscription order by 1), \
    'password_marks', array(select format('alter role %I in database template0 set %s = %L;', \
            rolname, split_part(item, '=', 1), split_part(item, '=', 2)) \
        from pg_db_role_setting, unnest(setconfig) item, pg_authid r, pg_database d \
        where r.oid = setrole and d.oid = setdatabase and datname = 'template0' \
            and item ~ '^lakebed[.]password_[a-z_]+=[0-9a-f]+$' and strpos(rolname, chr(10)) = 0)\
    )::text, 'UTF8'), 'hex') as facts\n";

/// An option that recent minor releases, such as 15.20, put on every column. `ALTER TABLE` cannot remove it.
pub(crate) const COLUMN_VERSION: &str = "pg_attver";

/// What the old cluster's shared catalogs say.
#[derive(Deserialize)]
pub(crate) struct Facts {
    superuser: String,
    databases: Vec<String>,
    pub subscriptions: Vec<String>,
    /// Statements that restore the agents' record of the passwords that they have set. No dump has it.
    password_marks: Vec<String>,
}

pub(crate) struct Programs<'a> {
    pub workspace: &'a Workspace,
    pub job: &'a Job,
}

impl Programs<'_> {
    /// Output goes to a file, because a server that is left behind would keep a pipe open.
    async fn run(&self, what: &str, command: &mut Command) -> anyhow::Result<()> {
        let path = self.workspace.scratch().join("output");
        let output = File::create(&path)?;
        if let Some(name) = &self.job.user_name {
            command
                .env("LD_PRELOAD", self.workspace.shim())
                .env("LAKEBED_USER_NAME", name)
                .env("LAKEBED_USER_HOME", self.workspace.home());
        }
        command
            .current_dir(self.workspace.scratch())
            .stdout(output.try_clone()?)
            .stderr(output);
        let status = command
            .status()
            .await
            .with_context(|| format!("cannot run {what}"))?;
        let reports = self.workspace.new_data().join("pg_upgrade_output.d");
        ensure!(
            status.success(),
            "{what} failed ({status}): {}",
            remedies::explain(&remedies::tail(&path), &reports)
        );
        Ok(())
    }

    fn new_program(&self, name: &str) -> Command {
        let mut command = Command::new(self.job.new_bin.join(name));
        command.stdin(Stdio::null());
        command
    }

    /// Returns the output.
    async fn single_user(
        &self,
        bin: &Path,
        data: &Path,
        database: &str,
        statements: &str,
    ) -> anyhow::Result<String> {
        let input = self.workspace.scratch().join("input");
        fs::write(&input, statements)?;
        let mut command = Command::new(bin.join("postgres"));
        command.args([
            "--single",
            "--exit_on_error=on",
            "--search_path=pg_catalog",
            "--client_encoding=UTF8",
        ]);
        command.args([
            "--shared_preload_libraries=",
            "--default_transaction_read_only=off",
            "-D",
        ]);
        self.run(
            "Postgres",
            command.arg(data).args(["--", database]).stdin(File::open(input)?),
        )
        .await?;
        Ok(String::from_utf8_lossy(&fs::read(self.workspace.scratch().join("output"))?).into_owned())
    }

    pub async fn facts(&self) -> anyhow::Result<Facts> {
        let output = self
            .single_user(&self.job.old_bin, &self.workspace.old_data(), "template1", FACTS)
            .await?;
        let decode = || -> Option<Vec<u8>> {
            let (hex, _) = output.split_once("facts = \"")?.1.split_once('"')?;
            (0..hex.len())
                .step_by(2)
                .map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok())
                .collect()
        };
        Ok(serde_json::from_slice(
            &decode().context("cannot read the old cluster's roles")?,
        )?)
    }

    /// Removes [`COLUMN_VERSION`] from the skeleton if only the old release knows it, because the new one would reject every
    /// table. Returns whether it did.
    pub async fn remove_column_versions(&self, facts: &Facts) -> anyhow::Result<bool> {
        let knows = |bin: &Path| {
            fs::read(bin.join("postgres"))
                .map(|program| String::from_utf8_lossy(&program).contains(COLUMN_VERSION))
        };
        if !knows(&self.job.old_bin)? || knows(&self.job.new_bin)? {
            return Ok(false);
        }
        let statement = format!(
            "update pg_attribute set attoptions = (select array_agg(item) from unnest(attoptions) item \
             where not starts_with(item, '{COLUMN_VERSION}=')) where attoptions is not null and attrelid >= 16384\n"
        );
        for database in &facts.databases {
            self.single_user(
                &self.job.old_bin,
                &self.workspace.old_data(),
                database,
                &statement,
            )
            .await?;
        }
        Ok(true)
    }

    /// From version 16 on, `pg_upgrade` itself copies the encoding and locale.
    pub async fn initdb(&self, facts: &Facts, old: &ControlFile, version: PgVersion) -> anyhow::Result<()> {
        let mut command = self.new_program("initdb");
        command
            .args(["--no-sync", "--auth=trust", "--encoding=UTF8", "--locale=C"])
            .env("TZ", "UTC");
        command.arg(format!("--username={}", facts.superuser));
        command.arg(format!("--wal-segsize={}", old.segment_bytes() >> 20));
        if old.has_data_checksums() {
            command.arg("--data-checksums");
        } else if version >= PgVersion::V18 {
            command.arg("--no-data-checksums");
        }
        self.run("initdb", command.arg("-D").arg(self.workspace.new_data()))
            .await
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

    pub async fn pg_upgrade(&self, facts: &Facts) -> anyhow::Result<()> {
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
            .args(["--link", "--no-sync"])
            .arg(format!("--jobs={jobs}"));
        command.arg(format!("--username={}", facts.superuser));
        command
            .arg("--old-bindir")
            .arg(&job.old_bin)
            .arg("--new-bindir")
            .arg(&job.new_bin);
        command.arg("--old-datadir").arg(workspace.old_data());
        command.arg("--new-datadir").arg(workspace.new_data());
        self.run("pg_upgrade", command.arg("--socketdir").arg(workspace.home()))
            .await?;
        if !facts.password_marks.is_empty() {
            self.single_user(
                &job.new_bin,
                &workspace.new_data(),
                "template1",
                &facts.password_marks.join("\n"),
            )
            .await?;
        }
        Ok(())
    }
}
