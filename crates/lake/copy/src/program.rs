//! Runs `pg_dump` and `pg_restore` against a [`Postgres`], with their input and output in memory.
//!
//! A program is killed when its future is dropped. If the worker dies, the program loses its pipes and its connection, and exits.

use std::fs::{File, Permissions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use lakebed_lake_job::{Job, Postgres};
use lakebed_pgcopy::program::{feed, isolated, read, spawn};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::UnixListener;
use tokio::process::ChildStderr;

use crate::failure::Failure;
use crate::relay;

/// The relay replaces the user and the database. The host is the program's directory, by a path that is short enough for a socket.
const CONNECTION: &str = "--dbname=host=/proc/self/cwd port=5432 user=relay dbname=relay";
const MAX_LINE_BYTES: u64 = 2 << 10;

pub(crate) struct Programs {
    bin: PathBuf,
    pub(crate) major: u32,
    /// Private, because a connection to the socket in it is a superuser's.
    directory: TempDir,
    listener: UnixListener,
    max_output_bytes: u64,
}

/// One run of a program.
pub(crate) struct Call<'a> {
    pub(crate) program: &'static str,
    pub(crate) arguments: &'a [&'a str],
    pub(crate) input: &'a [u8],
    /// The database to connect to, if any.
    pub(crate) connection: Option<(&'a dyn Postgres, &'a str)>,
    /// Whether its statements handle rows, so that errors may quote values.
    pub(crate) has_rows: bool,
}

/// What a program printed on its standard error.
#[derive(Default)]
struct Diagnostics {
    /// The last object that `pg_restore --verbose` began.
    object: Option<String>,
    /// The first error, or else the last line.
    line: String,
}

impl Programs {
    pub(crate) fn new(pg_bin: &Path, major: u32, job: &Job) -> anyhow::Result<Programs> {
        let bin = std::path::absolute(pg_bin)?;
        for program in ["pg_dump", "pg_restore"] {
            ensure!(
                bin.join(program).exists(),
                "{} has no {program}; install the client programs of Postgres {major}",
                bin.display()
            );
        }
        let directory = tempfile::Builder::new()
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(&job.scratch);
        let directory = directory.context("cannot create a directory for the socket of pg_dump")?;
        let handle = File::open(directory.path())?;
        let listener = UnixListener::bind(format!("/proc/self/fd/{}/.s.PGSQL.5432", handle.as_raw_fd()));
        Ok(Programs {
            bin,
            major,
            listener: listener.context("cannot create the socket of pg_dump")?,
            directory,
            // An archive and its table of contents are in memory together.
            max_output_bytes: job.memory_bytes / 2,
        })
    }

    /// Writes a file in the programs' working directory.
    pub(crate) async fn write(&self, name: &str, text: String) -> anyhow::Result<()> {
        let written = tokio::fs::write(self.directory.path().join(name), text).await;
        written.with_context(|| format!("cannot write {name} in {}", self.directory.path().display()))
    }

    /// Runs a program to its end, and returns its output.
    pub(crate) async fn run(&self, call: Call<'_>) -> anyhow::Result<Vec<u8>> {
        let Call {
            program,
            arguments,
            input,
            connection,
            has_rows,
        } = call;
        let mut command = isolated(&self.bin.join(program), self.directory.path());
        command.args(arguments);
        if connection.is_some() {
            command.args(["--no-password", CONNECTION]);
        }
        let (mut child, stdin, stdout, stderr) = spawn(&mut command)?;
        let advice = ", half of a job's memory; give the worker more";
        let (feed, collect) = (feed(stdin, input), read(stdout, self.max_output_bytes, advice));
        let finish = async {
            let ((), output, diagnostics) = tokio::try_join!(feed, collect, Diagnostics::read(stderr))?;
            anyhow::Ok((child.wait().await?, output, diagnostics))
        };
        let mut failure: Option<Failure> = None;
        let (status, output, diagnostics) = match connection {
            None => finish.await?,
            Some((postgres, database)) => tokio::select! {
                finished = finish => finished?,
                error = relay::serve(&self.listener, postgres, database, &mut failure) => {
                    return Err(error.context(format!("cannot connect {program} to Postgres")));
                }
            },
        };
        if status.success() {
            return Ok(output);
        }
        let reason = match failure {
            Some(failure) if has_rows => failure.without_values(),
            Some(failure) => failure.message,
            None if has_rows && !diagnostics.line.contains(": error: ") => status.to_string(),
            None => format!("{status}: {}", diagnostics.line),
        };
        match diagnostics.object {
            Some(object) => bail!("cannot create {object}: {reason}"),
            None => bail!("{program} failed: {reason}"),
        }
    }
}

impl Diagnostics {
    async fn read(stderr: ChildStderr) -> anyhow::Result<Diagnostics> {
        let (mut stderr, mut diagnostics) = (BufReader::new(stderr), Diagnostics::default());
        let mut bytes = Vec::new();
        while (&mut stderr)
            .take(MAX_LINE_BYTES)
            .read_until(b'\n', &mut bytes)
            .await?
            > 0
        {
            if !diagnostics.line.contains(": error: ") {
                diagnostics.line = String::from_utf8_lossy(&bytes).trim_end().to_owned();
                if let Some(object) = diagnostics.line.strip_prefix("pg_restore: creating ") {
                    diagnostics.object = Some(object.to_owned());
                }
            }
            bytes.clear();
        }
        Ok(diagnostics)
    }
}
