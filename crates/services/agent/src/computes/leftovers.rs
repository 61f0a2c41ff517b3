//! What a compute's user can leave on the host: processes, shared memory and temporary files. Everything here blocks.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, pidfd_send_signal};

pub(super) const SHARED_MEMORY: &str = "/dev/shm";
/// The other directories in which every user may create files.
const TEMPORARY: [&str; 4] = ["/tmp", "/var/tmp", "/run/lock", "/dev/mqueue"];
/// Limit on the wait for killed processes to exit, and for a helper program.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(1);
/// Of helper programs. It differs from the user's own group, so that the user cannot trace them or change their limits.
const NO_GROUP: u32 = 65534;

/// The real user of a process that has not exited.
fn user_of(process: &Path) -> Option<u32> {
    // A process chooses its name, which need not be UTF-8.
    let status = fs::read(process.join("status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let field = |name| {
        status
            .lines()
            .find_map(|line| line.strip_prefix(name)?.split_whitespace().next())
    };
    if (field("State:")?, field("Threads:")?) == ("Z", "1") {
        return None;
    }
    field("Uid:")?.parse().ok()
}

/// The directory in `/proc` and the user of each process.
fn processes() -> io::Result<impl Iterator<Item = (PathBuf, u32)>> {
    Ok(fs::read_dir("/proc")?.flatten().filter_map(|entry| {
        Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        Some((entry.path(), user_of(&entry.path())?))
    }))
}

/// The users that have processes or shared memory.
pub(super) fn users() -> io::Result<BTreeSet<u32>> {
    let files = fs::read_dir(SHARED_MEMORY)?.filter_map(|entry| Some(entry.ok()?.metadata().ok()?.uid()));
    Ok(processes()?.map(|(_, user)| user).chain(files).collect())
}

/// Kills a user's processes and frees its shared memory. A process that keeps forking can escape; see [`has_no_process`].
pub(super) fn stop(user: u32) -> anyhow::Result<()> {
    assert_ne!(user, 0);
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let mut has_found = false;
        for (path, _) in processes()?.filter(|(_, found)| *found == user) {
            has_found = true;
            // If the process ID is reused after this, the signal reaches no process.
            if let Ok(process) = fs::File::open(&path)
                && user_of(&path) == Some(user)
            {
                let _ = pidfd_send_signal(process, Signal::KILL);
            }
        }
        if !has_found {
            return free_memory(user);
        }
        ensure!(
            Instant::now() < deadline,
            "its processes did not exit within {TIMEOUT:?}"
        );
        thread::sleep(POLL);
    }
}

/// Whether the kernel counts no process of the user: only then can a new one fork under a limit of two. Unlike a scan of `/proc`,
/// this cannot miss a process, and unlike a control group it needs no privilege that a pod lacks.
pub(super) fn has_no_process(user: u32) -> anyhow::Result<bool> {
    run_as(
        user,
        Command::new("prlimit").args(["--nproc=2", "setsid", "--fork", "--wait", "true"]),
    )
}

/// Removes everything of a user without processes that its successor could read.
pub(super) fn remove(user: u32) -> anyhow::Result<()> {
    free_memory(user)?;
    TEMPORARY
        .iter()
        .try_for_each(|directory| remove_files(user, directory))
}

fn free_memory(user: u32) -> anyhow::Result<()> {
    for (table, option) in [("shm", "-m"), ("sem", "-s"), ("msg", "-q")] {
        let table = fs::read_to_string(format!("/proc/sysvipc/{table}")).unwrap_or_default();
        let arguments: Vec<&str> = created_by(user, &table).flat_map(|id| [option, id]).collect();
        ensure!(
            arguments.is_empty() || run_as(user, Command::new("ipcrm").args(arguments))?,
            "cannot remove its System V IPC objects"
        );
    }
    remove_files(user, SHARED_MEMORY)
}

/// The IDs of a user's objects in a table of `/proc/sysvipc`.
fn created_by(user: u32, table: &str) -> impl Iterator<Item = &str> {
    let creator = table.split_whitespace().position(|name| name == "cuid");
    table.lines().filter_map(move |row| {
        let column = |index| row.split_whitespace().nth(index);
        (column(creator?)?.parse() == Ok(user)).then_some(column(1)?)
    })
}

/// Follows no link.
fn remove_files(user: u32, directory: &str) -> anyhow::Result<()> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.with_context(|| format!("cannot list {directory}"))?,
    };
    for entry in entries {
        let path = entry?.path();
        let removed = match path.symlink_metadata() {
            Ok(file) if file.uid() == user && file.is_dir() => fs::remove_dir_all(&path),
            Ok(file) if file.uid() == user => fs::remove_file(&path),
            _ => Ok(()),
        };
        removed.with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

/// Returns whether the program succeeded in time.
fn run_as(user: u32, command: &mut Command) -> anyhow::Result<bool> {
    command
        .uid(user)
        .gid(NO_GROUP)
        .current_dir("/")
        .env_clear()
        .env("PATH", "/usr/bin:/bin");
    let child = command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let program = command.get_program().display();
    let mut child =
        child.with_context(|| format!("cannot run {program} (package util-linux) as user {user}"))?;
    let deadline = Instant::now() + TIMEOUT;
    while child.try_wait()?.is_none() {
        if Instant::now() > deadline {
            child.kill()?;
        }
        thread::sleep(POLL);
    }
    Ok(child.wait()?.success())
}
