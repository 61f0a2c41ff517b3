//! Real Postgres for tests: private clusters, started, loaded and stopped.
//!
//! Each cluster lives in a temporary directory of its own and listens on a unix socket there and nowhere else, so
//! that tests run in parallel and again. Postgres refuses to run as root; then the directory belongs to the user
//! `postgres` and its programs run as that user. A cluster that goes out of scope is killed and removed.
//!
//! A cluster is of version 15 unless it is made with another [`Installation`]; `tests/postgres-builds` provides those.
//!
//! This crate is for tests alone: what goes wrong is a panic that says which command failed and shows its output.
#![forbid(unsafe_code)]

mod cache;
mod cluster;
mod initdb;
mod installation;
mod ports;
mod small_disk;
pub mod workloads;

use std::io::{Read, Seek};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

pub use cache::cached;
pub use cluster::{Cluster, InitOptions, Stop};
pub use installation::{Installation, RELEASES, as_postgres, bin_dir, program};
pub use ports::free_port;
pub use small_disk::SmallDisk;
use tempfile::TempDir;

pub mod fuzz;

/// How long a start, a stop or any other awaited condition may take.
pub const DEADLINE: Duration = Duration::from_secs(120);

/// How long a program may take that runs to its end. What takes longer hangs: sessions of Postgres can wait for each other
/// without it noticing.
pub const PROGRAM_LIMIT: Duration = Duration::from_secs(600);

/// Whether this is `./test --full`, in which tests cover every release and run their long variants.
pub fn is_full_run() -> bool {
    std::env::var("LAKEBED_TEST_FULL").is_ok_and(|full| full == "1")
}

/// Runs a command to its end and returns what it printed on stdout.
///
/// # Panics
/// When it fails, or has not ended after [`PROGRAM_LIMIT`], with all that it printed.
pub fn run(command: &mut Command) -> String {
    let mut printed = [(); 2].map(|()| tempfile::tempfile().expect("a temporary file"));
    let [out, err] = printed
        .each_ref()
        .map(|file| file.try_clone().expect("a second handle"));
    let mut child = command
        .stdin(Stdio::null())
        .stdout(out)
        .stderr(err)
        .spawn()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let begin = Instant::now();
    let status = loop {
        match child.try_wait().expect("its state") {
            Some(status) => break Some(status),
            None if begin.elapsed() > PROGRAM_LIMIT => break None,
            None => thread::sleep(poll_interval(begin.elapsed() / 4)),
        }
    };
    if status.is_none() {
        child.kill().and_then(|()| child.wait()).expect("its end");
    }
    let [out, err] = printed.each_mut().map(|file| {
        let mut bytes = Vec::new();
        file.rewind().expect("its beginning");
        file.read_to_end(&mut bytes).expect("what it printed");
        String::from_utf8_lossy(&bytes).into_owned()
    });
    let ended = status.map_or_else(
        || format!("had not ended after {PROGRAM_LIMIT:?}"),
        |status| status.to_string(),
    );
    assert!(
        status.is_some_and(|status| status.success()),
        "{command:?}: {ended}\n{out}\n{err}"
    );
    out
}

/// User and group to run Postgres as, when this process is root.
fn other_user() -> Option<(u32, u32)> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    let passwd = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let ids = passwd.lines().find_map(|line| {
        let mut fields = line.strip_prefix("postgres:")?.split(':').skip(1);
        Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
    });
    Some(ids.expect("running as root needs a user named postgres, which the package postgresql-15 creates"))
}

/// A temporary directory that Postgres may write to.
pub fn temp_dir() -> TempDir {
    let dir = tempfile::Builder::new()
        .prefix("lakebed-test-")
        .tempdir()
        .expect("a temporary directory");
    if let Some((uid, gid)) = other_user() {
        std::os::unix::fs::chown(dir.path(), Some(uid), Some(gid)).expect("a directory given to postgres");
    }
    dir
}

/// Waits until a condition holds.
///
/// # Panics
/// After [`DEADLINE`], naming what was waited for.
pub fn wait_until(what: &str, condition: impl FnMut() -> bool) {
    wait_long(what, DEADLINE, condition);
}

/// As [`wait_until`], for what takes its time: minutes where others have the processors.
///
/// # Panics
/// After the deadline, naming what was waited for.
pub fn wait_long(what: &str, deadline: Duration, mut condition: impl FnMut() -> bool) {
    let begin = Instant::now();
    loop {
        let asked = Instant::now();
        if condition() {
            return;
        }
        assert!(begin.elapsed() < deadline, "waited {deadline:?} in vain: {what}");
        // A condition that starts a program would otherwise run most of the time.
        let cost = (asked.elapsed() * 3).clamp(Duration::from_millis(5), Duration::from_millis(200));
        thread::sleep(poll_interval(begin.elapsed()).max(cost));
    }
}

/// Grows with the wait: many conditions start a program, and would take a processor from what they wait for.
fn poll_interval(waited: Duration) -> Duration {
    (waited / 8).clamp(Duration::from_millis(1), Duration::from_millis(200))
}
