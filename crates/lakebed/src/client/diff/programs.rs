//! Runs `psql` and `pg_dump`, so that passwords and TLS settings come from libpq's environment and files.

use std::collections::BTreeSet;
use std::env;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lakebed_pgcopy::program::{read, spawn};
use lakebed_pghost::installed;
use lakebed_types::PgVersion;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::process::Command;

/// Limits on one run of a program.
const MAX_OUTPUT_BYTES: u64 = 1 << 30;
const TIMEOUT: Duration = Duration::from_secs(3600);
/// A connection limit of -2 marks a database whose drop was interrupted.
const DATABASES: &str =
    "select datname from pg_catalog.pg_database where datallowconn and datconnlimit <> -2";
/// The name and description of each table that `pg_dump` could not lock. `deploy/pull-request-branch` has the same query.
const UNREADABLE: &str = include_str!("unreadable.sql");

/// The directory of Postgres's client programs.
pub struct Programs(PathBuf);

impl Programs {
    /// The programs in `given`, or else those that an upgrade has `remembered`, or installed ones of this version,
    /// or of the next newer one.
    pub async fn find(
        version: PgVersion,
        given: Option<PathBuf>,
        remembered: Option<PathBuf>,
    ) -> anyhow::Result<Programs> {
        let wanted = version.major();
        if let Some(directory) = given {
            let found = major_of(&directory).await?;
            ensure!(
                found >= wanted,
                "{} has pg_dump {found}, which cannot dump Postgres {wanted}: pass another --pg-bin",
                directory.display()
            );
            return Ok(Programs(directory));
        }
        // A host with the client package alone has no server for `installed` to find.
        let packaged = [
            format!("/usr/lib/postgresql/{wanted}/bin"),
            format!("/usr/pgsql-{wanted}/bin"),
        ];
        let path = env::var_os("PATH").unwrap_or_default();
        let on_path = env::split_paths(&path).filter(|directory| directory.is_absolute());
        let candidates: Vec<_> = remembered
            .into_iter()
            .chain(packaged.map(PathBuf::from))
            .chain(installed::of_version(version))
            .chain(on_path)
            .collect();
        let mut newer = Vec::new();
        for directory in candidates {
            match major_of(&directory).await {
                Ok(found) if found == wanted => return Ok(Programs(directory)),
                Ok(found) if found > wanted => newer.push((found, directory)),
                Ok(_) | Err(_) => {}
            }
        }
        let (_, directory) = newer.into_iter().min().with_context(|| {
            format!("pg_dump {wanted} is not installed: install the client programs of Postgres {wanted}, or pass --pg-bin")
        })?;
        Ok(Programs(directory))
    }

    /// The databases that allow connections. It tries the `wanted` ones first, because the role may have access to no other.
    pub async fn databases(&self, url: &str, wanted: &[String]) -> anyhow::Result<BTreeSet<String>> {
        let mut first_error = None;
        for database in wanted {
            match self.query(&with_database(url, database), DATABASES).await {
                Ok(names) => return Ok(names.into_iter().collect()),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        match self.query(url, DATABASES).await {
            Ok(names) => Ok(names.into_iter().collect()),
            Err(error) => Err(first_error.unwrap_or(error)),
        }
    }

    /// The schema of one database, and descriptions of the tables that are missing from it because the role cannot read them.
    pub async fn dump(&self, url: &str, database: &str) -> anyhow::Result<(String, Vec<String>)> {
        let url = with_database(url, database);
        let mut pg_dump = self.client("pg_dump", &url);
        pg_dump.args(["--schema-only", "--encoding=UTF8", "--lock-wait-timeout=60s"]);
        let mut descriptions = Vec::new();
        for [name, description] in self.query(&url, UNREADABLE).await?.as_chunks().0 {
            pg_dump.arg(format!("--exclude-table={name}"));
            descriptions.push(format!("{description}\n"));
        }
        Ok((output(pg_dump).await?, descriptions))
    }

    /// The values of all rows.
    async fn query(&self, url: &str, sql: &str) -> anyhow::Result<Vec<String>> {
        let mut psql = self.client("psql", url);
        psql.args([
            "--no-psqlrc",
            "--quiet",
            "--no-align",
            "--tuples-only",
            "--field-separator-zero",
            "--record-separator-zero",
            "--command",
            sql,
        ]);
        let text = output(psql).await?;
        Ok(text.split_terminator('\0').map(str::to_owned).collect())
    }

    fn client(&self, name: &str, url: &str) -> Command {
        let mut command = Command::new(self.0.join(name));
        // Other users can read a program's arguments. The password of a branch token needs no decoding.
        let password = url.split_once('@').and_then(|(user, _)| user.split(':').nth(2));
        let url = password.map_or(url.to_owned(), |it| url.replacen(&format!(":{it}@"), "@", 1));
        command.envs(password.map(|it| ("PGPASSWORD", it)));
        // Two programs run at a time, and their prompts would mix.
        command
            .args(["--no-password", "--dbname", &url])
            .env("PGCLIENTENCODING", "UTF8");
        if env::var_os("PGCONNECT_TIMEOUT").is_none() {
            command.env("PGCONNECT_TIMEOUT", "120");
        }
        command
    }
}

/// The parameter overrides the URL's path.
fn with_database(url: &str, database: &str) -> String {
    let separator = if url.contains('?') { '&' } else { '?' };
    format!(
        "{url}{separator}dbname={}",
        utf8_percent_encode(database, NON_ALPHANUMERIC)
    )
}

async fn major_of(directory: &Path) -> anyhow::Result<u32> {
    let mut pg_dump = Command::new(directory.join("pg_dump"));
    pg_dump.arg("--version");
    // As in `pg_dump (PostgreSQL) 18.1 (Debian 18.1-1)`, or `18beta1`.
    let text = output(pg_dump).await?;
    let version = text.split_whitespace().nth(2).unwrap_or_default();
    let major = version
        .split(|c: char| !c.is_ascii_digit())
        .next()
        .unwrap_or_default();
    major
        .parse()
        .with_context(|| format!("pg_dump in {} reports no version: {text:?}", directory.display()))
}

/// Runs a program and returns its standard output. Its warnings go to standard error.
async fn output(mut command: Command) -> anyhow::Result<String> {
    let program = command.as_std().get_program().display().to_string();
    let (mut child, _, stdout, stderr) = spawn(&mut command)?;
    let (text, messages) = (
        read(stdout, MAX_OUTPUT_BYTES, ""),
        read(stderr, MAX_OUTPUT_BYTES, ""),
    );
    let ended = async { tokio::try_join!(text, messages, async { Ok(child.wait().await?) }) };
    let ended = tokio::time::timeout(TIMEOUT, ended).await;
    let ended = ended.with_context(|| format!("{program} did not finish within {TIMEOUT:?}"))?;
    let (text, messages, status) = ended.with_context(|| format!("reading the output of {program}"))?;
    let messages = String::from_utf8_lossy(&messages);
    if !status.success() {
        bail!("{program} failed ({status}): {}", messages.trim_end());
    }
    eprint!("{messages}");
    String::from_utf8(text).with_context(|| format!("the output of {program} is not UTF-8"))
}
