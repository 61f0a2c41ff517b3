//! PgBouncer beside a compute, in transaction mode.
//!
//! Its password file is a copy of `pg_authid`, brought up to date before each login. `auth_query` would need a role that may
//! log in over TCP without a password.
//!
//! It resets a backend after each transaction, unless the shim has pinned that backend to a client whose state it holds.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use lakebed_control_client::endpoint::random_password;
use lakebed_pghost::own_user::CLIENT_SOCKETS;
use lakebed_proto::v1;
use rustix::fs::{Mode, OFlags};
use tokio::process::{Child, Command};
use tokio_postgres::{Client, Config, SimpleQueryMessage};

use super::monitor::{self, Roles};
use crate::child::last_message;
use crate::computes::{Access, Process, as_user};
use crate::ports::Reservation;
use crate::spawner::spawn;

/// Limit on its start, and on one command.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Postgres reserves role names that begin with `pg_`, so this is nobody else's.
const ADMIN: &str = "pg_lakebed_agent";
/// Names the socket of an isolated compute's pooler. No such compute has this port.
const SOCKET_PORT: u16 = 6432;
const MAX_CLIENTS: u32 = 10_000;
/// `DROP DATABASE` and `CREATE DATABASE ... TEMPLATE` wait 5 seconds for other backends to leave the database.
const SERVER_IDLE_SECONDS: u32 = 2;
/// The endpoint's setting that turns the isolation of clients off.
const RESET_SETTING: &str = "lakebed.pool_reset";
/// The shim recognizes this text, and ends a backend in which it fails.
const RESET_QUERY: &str = "DISCARD ALL /* pool */";

type Version = (u32, u32);
const TRACKS_INTERVAL_STYLE: Version = (1, 20);
const TRACKS_STATEMENTS: Version = (1, 21);

pub(super) struct Pooler {
    pub port: u16,
    size: u32,
    roles: Roles,
    files: Files,
    child: Child,
}

struct Files {
    access: Access,
    password: String,
    version: Version,
    resets: bool,
}

fn program() -> anyhow::Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut candidates = std::env::split_paths(&path)
        .chain(["/usr/sbin".into()])
        .map(|directory| directory.join("pgbouncer"));
    candidates
        .find(|program| program.is_file())
        .context("PgBouncer is not installed on the agent's host (package pgbouncer)")
}

async fn version(program: &Path) -> anyhow::Result<Version> {
    let output = Command::new(program).arg("--version").output().await?;
    let text = String::from_utf8_lossy(&output.stdout);
    let mut numbers = text
        .split_whitespace()
        .nth(1)
        .unwrap_or_default()
        .split('.')
        .map(|number| number.parse::<u32>().ok());
    let version = numbers.next().flatten().zip(numbers.next().flatten());
    version.with_context(|| format!("{} does not print its version", program.display()))
}

pub(super) fn resets(options: &v1::EndpointOptions) -> anyhow::Result<bool> {
    match options.settings.get(RESET_SETTING).map(String::as_str) {
        None | Some("on") => Ok(true),
        Some("off") => Ok(false),
        Some(other) => bail!("the setting {RESET_SETTING} must be on or off, not {other:?}"),
    }
}

/// What a user should know about a pool with these options on this host, whether or not it runs.
pub(super) async fn notice(options: &v1::EndpointOptions) -> Option<String> {
    if options.pool_size == 0 {
        return None;
    }
    let found = async { anyhow::Ok((resets(options)?, version(&program()?).await?)) };
    match found.await {
        Err(error) => Some(format!("the pooler cannot start: {error:#}")),
        Ok((false, _)) => Some(format!(
            "with {RESET_SETTING}=off, pooled clients can see each other's settings, prepared statements and other session state"
        )),
        Ok((true, _)) => None,
    }
}

/// What a gateway that cannot serve pinned backends is told: its pooled sessions go straight to Postgres.
pub(super) fn bypass(awake: &mut v1::Awake) {
    awake.ticket = bypass_ticket(awake.ticket);
    if awake.pooler_port != 0 {
        awake.pooler_port = awake.port;
    }
}

/// The ticket by which such a gateway's tunnels are recognized.
pub(super) fn bypass_ticket(ticket: u64) -> u64 {
    !ticket
}

/// Unlike `lakebed_fs::atomic`, it opens no existing file: a superuser's pipe would block the agent.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let _ = fs::remove_file(&temporary);
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temporary)?;
    file.write_all(text.as_bytes())?;
    fs::rename(temporary, path)
}

impl Files {
    /// Names are relative to the working directory, so that no path needs quoting.
    fn write(&self, port: u16, size: u32, roles: &Roles) -> anyhow::Result<()> {
        let mut more = format!("server_idle_timeout = {SERVER_IDLE_SECONDS}\n");
        if self.version >= TRACKS_INTERVAL_STYLE {
            more += "track_extra_parameters = IntervalStyle\n";
        }
        if self.version >= TRACKS_STATEMENTS {
            // After a reset, PgBouncer would parse a statement again without comparing its result type. The gateway compares.
            let tracked = if self.resets { 0 } else { 200 };
            more += &format!("max_prepared_statements = {tracked}\n");
        }
        let mut on_connect = "";
        if self.resets {
            on_connect = " connect_query='SET lakebed.pool = \"join\"'";
            more += &format!("server_reset_query = {RESET_QUERY}\nserver_reset_query_always = 1\n");
        }
        let (host, address, sockets) = match self.access.is_isolated {
            // A host is a directory only if it begins with a slash.
            true => (format!("/proc/self/cwd/{CLIENT_SOCKETS}"), "", "."),
            false => ("127.0.0.1".to_owned(), "127.0.0.1", ""),
        };
        let settings = format!(
            "[databases]\n* = host={host} port={}{on_connect}\n[pgbouncer]\nlisten_addr = {address}\nlisten_port = {port}\nunix_socket_dir = {sockets}\n\
             auth_type = scram-sha-256\nauth_file = pgbouncer.users\nadmin_users = {ADMIN}\npool_mode = transaction\n\
             default_pool_size = {size}\nmax_client_conn = {MAX_CLIENTS}\nignore_startup_parameters = extra_float_digits\n\
             server_login_retry = 1\nlog_connections = 0\nlog_disconnections = 0\nlog_stats = 0\n{more}",
            self.access.port
        );
        for (name, text) in [
            ("pgbouncer.ini", settings),
            ("pgbouncer.users", users(roles, &self.password)),
        ] {
            let path = self.access.directory.join(name);
            let written = as_user(self.access.owner, || replace(&path, &text)).flatten();
            written.with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }
}

fn users(roles: &Roles, admin_password: &str) -> String {
    // The file has no way to write a control character.
    let usable = roles.iter().filter(|(name, (secret, _))| {
        secret.starts_with("SCRAM-SHA-256$")
            && !name.contains(char::is_control)
            && !secret.contains(char::is_control)
    });
    let entries = usable
        .map(|(name, (secret, _))| (name.as_str(), secret.as_str()))
        .chain([(ADMIN, admin_password)]);
    entries
        .map(|(name, secret)| {
            format!(
                "\"{}\" \"{}\"\n",
                name.replace('"', "\"\""),
                secret.replace('"', "\"\"")
            )
        })
        .collect()
}

impl Pooler {
    pub async fn start(compute: &Process, size: u32, roles: Roles) -> anyhow::Result<Pooler> {
        let (program, access, owner) = (program()?, &compute.access, compute.access.owner);
        let reserved = (!access.is_isolated)
            .then(|| Reservation::preferring(0))
            .transpose()?;
        let port = reserved.as_ref().map_or(SOCKET_PORT, |reserved| reserved.port);
        let files = Files {
            access: access.clone(),
            password: random_password()?,
            version: version(&program).await?,
            resets: resets(&compute.options)?,
        };
        files.write(port, size, &roles)?;
        let log = access.directory.join("pgbouncer.log");
        // Postgres can replace the file by a link or a pipe, so it is opened only once.
        let flags = OFlags::WRONLY
            | OFlags::CREATE
            | OFlags::APPEND
            | OFlags::CLOEXEC
            | OFlags::NOFOLLOW
            | OFlags::NONBLOCK;
        let opened = as_user(owner, || rustix::fs::open(&log, flags, Mode::RUSR | Mode::WUSR))??;
        // Without the signal it would outlive an agent that is killed.
        let mut command = Command::new("setpriv");
        command
            .args(["--pdeathsig", "KILL", "--"])
            .arg(program)
            .arg("pgbouncer.ini");
        command
            .current_dir(&access.directory)
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        command
            .stderr(opened.try_clone()?)
            .process_group(0)
            .kill_on_drop(true);
        if let Some((uid, gid)) = owner {
            command.uid(uid).gid(gid);
        }
        let child = spawn(command)
            .await
            .context("cannot run setpriv (package util-linux)")?;
        compute.cgroup.add(child.id().context("PgBouncer has exited")?)?;
        let (mut pooler, deadline) = (
            Pooler {
                port,
                size,
                roles,
                files,
                child,
            },
            Instant::now() + TIMEOUT,
        );
        while access.connect(port).await.is_err() {
            if !pooler.is_running() {
                let log = format!("/proc/self/fd/{}", opened.as_raw_fd());
                bail!("PgBouncer failed to start: {}", last_message(log.as_ref()));
            }
            ensure!(
                Instant::now() < deadline,
                "PgBouncer was not ready after {TIMEOUT:?}; see {}",
                log.display()
            );
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Ok(pooler)
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    async fn command(&self, command: &str) -> anyhow::Result<Vec<SimpleQueryMessage>> {
        let mut config = Config::new();
        config
            .user(ADMIN)
            .password(&self.files.password)
            .dbname("pgbouncer");
        let answer = async {
            let client: Client = monitor::start(&config, self.files.access.connect(self.port).await?).await?;
            anyhow::Ok(client.simple_query(command).await?)
        };
        tokio::time::timeout(TIMEOUT, answer)
            .await
            .map_err(|_| anyhow!("PgBouncer does not respond"))?
    }

    async fn reload(&mut self, size: u32, roles: Roles) -> anyhow::Result<()> {
        if (size, &roles) != (self.size, &self.roles) {
            self.files.write(self.port, size, &roles)?;
            self.command("RELOAD").await?;
            (self.size, self.roles) = (size, roles);
        }
        Ok(())
    }

    pub async fn resize(&mut self, size: u32) -> anyhow::Result<()> {
        self.reload(size, self.roles.clone()).await
    }

    /// Makes its password of `role` that in `current`.
    pub async fn refresh(&mut self, role: &str, current: &Roles) -> anyhow::Result<()> {
        if self.roles.get(role) == current.get(role) {
            return Ok(());
        }
        let mut roles = self.roles.clone();
        roles.remove(role);
        roles.extend(current.clone());
        self.reload(self.size, roles).await
    }

    /// The processes of Postgres that serve it.
    pub async fn backends(&self) -> anyhow::Result<BTreeSet<u32>> {
        let pid = |message: &SimpleQueryMessage| match message {
            SimpleQueryMessage::Row(row) => row.try_get("remote_pid").ok()??.parse().ok(),
            _ => None,
        };
        Ok(self
            .command("SHOW SERVERS")
            .await?
            .iter()
            .filter_map(pid)
            .collect())
    }

    pub async fn stop(mut self) {
        let _ = self.child.kill().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_name_cannot_add_an_entry() {
        let role = |name: &str, secret: &str| (name.to_owned(), (secret.to_owned(), None));
        let roles = Roles::from([
            role("a\" \"b", "SCRAM-SHA-256$1"),
            role("c\n\"d", "SCRAM-SHA-256$2"),
            role("old", "md5abc"),
        ]);
        assert_eq!(
            users(&roles, "p"),
            "\"a\"\" \"\"b\" \"SCRAM-SHA-256$1\"\n\"pg_lakebed_agent\" \"p\"\n"
        );
    }
}
