//! A compute of the private tier.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use postgres::error::SqlState;
use postgres::{Client, NoTls};
use rustix::process::{Pid, Signal, kill_process};
use tokio::runtime::Handle;

use super::admin;
use super::tier::{PrivateTier, free_port};

/// How long a compute may take.
const PATIENCE: Duration = Duration::from_secs(60);
/// Pause between looks at what does not listen yet.
const LOOK: Duration = Duration::from_micros(250);
/// Pause between connections to what is still starting: each costs it a process.
const AGAIN: Duration = Duration::from_millis(2);

/// Killed when dropped.
#[derive(Debug)]
pub struct Compute {
    /// Port of Postgres.
    pub port: u16,
    /// Port of its admin service.
    pub admin_port: u16,
    child: Child,
    log: PathBuf,
    socket: PathBuf,
    began: Instant,
}

impl Compute {
    /// Starts the process.
    ///
    /// # Errors
    /// It cannot be executed.
    pub fn spawn(tier: &PrivateTier, branch: &str, settings: &[&str]) -> anyhow::Result<Compute> {
        Compute::spawn_with(tier, branch, settings, &[])
    }

    /// Starts the process, with more arguments of `lakebed compute`.
    ///
    /// # Errors
    /// It cannot be executed.
    pub fn spawn_with(
        tier: &PrivateTier,
        branch: &str,
        settings: &[&str],
        arguments: &[String],
    ) -> anyhow::Result<Compute> {
        Compute::spawn_as(tier, (branch, branch), settings, arguments, 0)
    }

    /// Starts a compute that adopts its predecessor's files, and keeps them when it stops. All others start cold.
    ///
    /// # Errors
    /// It cannot be executed.
    pub fn spawn_keeping(tier: &PrivateTier, branch: &str, arguments: &[String]) -> anyhow::Result<Compute> {
        Compute::spawn_as(tier, (branch, branch), &[], arguments, 1 << 40)
    }

    /// Starts a following replica, in a directory beside the primary's.
    ///
    /// # Errors
    /// It cannot be executed.
    pub fn spawn_replica(tier: &PrivateTier, branch: &str) -> anyhow::Result<Compute> {
        Compute::spawn_as(
            tier,
            (branch, &format!("{branch}-replica")),
            &[],
            &["--replica".to_owned()],
            0,
        )
    }

    fn spawn_as(
        tier: &PrivateTier,
        (branch, name): (&str, &str),
        settings: &[&str],
        arguments: &[String],
        kept_bytes: u64,
    ) -> anyhow::Result<Compute> {
        let (port, admin_port) = (free_port()?, free_port()?);
        let directory = tier.directory.path.join("computes").join(name);
        let log = tier.directory.log(&format!("compute-{name}"));
        let errors = File::options().create(true).append(true).open(&log)?;
        let mut command = Command::new(std::env::current_exe().context("finding this program")?);
        command.args([
            "compute".to_owned(),
            format!("--connect={}", tier.connect(branch)),
            format!("--dir={}", directory.display()),
            format!("--pg-bin={}", tier.pg_bin.display()),
            format!("--pg-port={port}"),
            format!("--admin-listen=127.0.0.1:{admin_port}"),
            format!("--run-as={}", tier.run_as),
            "--stop-with-parent".to_owned(),
        ]);
        // Benchmarks restart a compute to make it cold.
        if !arguments.iter().any(|argument| argument.starts_with("--prewarm")) {
            command.arg("--prewarm=off");
        }
        command.env("LAKEBED_KEPT_FILES_BYTES", kept_bytes.to_string());
        command.args(arguments);
        command.args(
            tier.security
                .iter()
                .map(|security| format!("--credentials={}", security.directory().display())),
        );
        command.args(settings.iter().map(|setting| format!("--set={setting}")));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(errors);
        let socket = directory.join(format!(".s.PGSQL.{port}"));
        // An earlier compute may have been given the same port.
        let _ = std::fs::remove_file(&socket);
        let began = Instant::now();
        let child = command.spawn().context("starting a compute")?;
        Ok(Compute {
            port,
            admin_port,
            child,
            log,
            socket,
            began,
        })
    }

    /// Connects as soon as that is possible; tells the time from the start of the process to the answer to the first
    /// query. Blocks.
    ///
    /// # Errors
    /// It ends before, or takes too long.
    pub fn first_answer(&mut self) -> anyhow::Result<(Client, Duration)> {
        // It listens on TCP just before it makes this socket; looking for the file costs Postgres nothing.
        while !self.socket.exists() {
            self.still_starting()?;
            std::thread::sleep(LOOK);
        }
        let url = format!("host=127.0.0.1 port={} user=postgres dbname=postgres", self.port);
        let mut client = loop {
            match Client::connect(&url, NoTls) {
                Ok(client) => break client,
                Err(error) if error.code() == Some(&SqlState::CANNOT_CONNECT_NOW) => {}
                Err(error) => return Err(error).context("connecting to a compute"),
            }
            self.still_starting()?;
            std::thread::sleep(AGAIN);
        };
        client.simple_query("select 1")?;
        Ok((client, self.began.elapsed()))
    }

    fn still_starting(&mut self) -> anyhow::Result<()> {
        if let Some(status) = self.child.try_wait()? {
            let log = std::fs::read_to_string(&self.log).unwrap_or_default();
            // The last line is only advice, and the log is deleted with the tier.
            let lines = Vec::from_iter(log.lines());
            let last = lines[lines.len().saturating_sub(12)..].join("\n");
            bail!("the compute failed to start ({status}): {last}");
        }
        if self.began.elapsed() > PATIENCE {
            bail!("the compute does not answer after {PATIENCE:?}");
        }
        Ok(())
    }

    /// Turns page images in WAL on or off, while it runs. Blocks.
    ///
    /// # Errors
    /// It does not come to hold.
    pub fn write_full_pages(&self, on: bool) -> anyhow::Result<()> {
        let wanted = if on { "on" } else { "off" };
        let asked = admin::put(self.admin_port, "/v1/full_page_writes", wanted);
        Handle::current().block_on(asked).map(drop)
    }

    /// Stops it in order. Blocks.
    ///
    /// # Errors
    /// It fails while it stops.
    pub fn stop(mut self) -> anyhow::Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::TERM).context("stopping a compute")?;
        let status = self.child.wait()?;
        if !status.success() {
            bail!("the compute ended with {status}");
        }
        Ok(())
    }
}

impl Drop for Compute {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
