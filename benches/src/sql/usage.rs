//! Processor time and peak memory of each role, from `/proc`.
//!
//! A role is all its processes: three safekeepers, or a postmaster with its backends. `client` is this process, with its
//! proxies, and pgbench. Processor time includes processes that have exited, and has a resolution of 10 ms.
//! `cpu_seconds_after` is the work that a measurement leaves behind, such as ingest and compaction, until all roles are idle.
//!
//! Memory is the anonymous resident memory of all processes plus the shared memory of the one that has most; the kernel's page
//! cache is not included. It is sampled, so a peak shorter than [`SAMPLE`] can be missed.

use std::collections::BTreeMap;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, anyhow};

const SAMPLE: Duration = Duration::from_millis(200);
/// The servers are idle when together they use at most [`IDLE_TICKS`] in this time.
const IDLE_WINDOW: Duration = Duration::from_millis(500);
const IDLE_TICKS: u64 = 4;
const TICKS_PER_SECOND: f64 = 100.0;
const CLIENT: &str = "client";

/// The system that a process belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum System {
    Lakebed,
    Stock,
}

/// The client has no system.
type Role = (Option<System>, &'static str);

/// What one role used in one measurement.
#[derive(Debug)]
pub struct RoleUsage {
    pub cpu_seconds: f64,
    pub cpu_seconds_after: f64,
    pub peak_kib: u64,
}

/// What one system and the client used in one measurement.
#[derive(Debug)]
pub struct Usage {
    pub roles: BTreeMap<&'static str, RoleUsage>,
    /// False if background work outlasted the wait for it.
    pub settled: bool,
}

/// Runs `work`, and then waits up to `limit` for the servers to become idle.
pub fn measure<T>(
    system: System,
    limit: Duration,
    work: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<(T, Usage)> {
    let before = snapshot()?;
    thread::scope(|scope| {
        let (stop, stopped) = channel::<()>();
        let sampler = scope.spawn(move || -> anyhow::Result<BTreeMap<Role, u64>> {
            let mut peaks = BTreeMap::new();
            loop {
                for (role, now) in snapshot()? {
                    let peak: &mut u64 = peaks.entry(role).or_default();
                    *peak = (*peak).max(now.anonymous_kib + now.shared_kib);
                }
                if stopped.recv_timeout(SAMPLE) != Err(RecvTimeoutError::Timeout) {
                    return Ok(peaks);
                }
            }
        });
        let done = work()?;
        let at_end = stable_snapshot()?;
        let settled = !limit.is_zero() && settle(limit)?;
        let after = stable_snapshot()?;
        drop(stop);
        let peaks = sampler
            .join()
            .map_err(|_| anyhow!("the memory sampler panicked"))??;
        let mut roles = BTreeMap::new();
        for (role, peak_kib) in peaks {
            if role.0.is_some_and(|owner| owner != system) {
                continue;
            }
            let ticks = |snapshot: &Snapshot| snapshot.get(&role).map_or(0, |totals| totals.ticks);
            let seconds = |from, to| ticks(to).saturating_sub(ticks(from)) as f64 / TICKS_PER_SECOND;
            let usage = RoleUsage {
                cpu_seconds: seconds(&before, &at_end),
                cpu_seconds_after: seconds(&at_end, &after),
                peak_kib,
            };
            roles.insert(role.1, usage);
        }
        Ok((done, Usage { roles, settled }))
    })
}

/// Waits until the servers of both systems are idle. False if they still work after `limit`.
pub fn settle(limit: Duration) -> anyhow::Result<bool> {
    let ticks = || -> anyhow::Result<u64> {
        let servers = snapshot()?
            .into_iter()
            .filter(|((system, _), _)| system.is_some());
        Ok(servers.map(|(_, totals)| totals.ticks).sum())
    };
    let (began, mut last) = (Instant::now(), ticks()?);
    while began.elapsed() < limit {
        thread::sleep(IDLE_WINDOW);
        let now = ticks()?;
        if now.abs_diff(last) <= IDLE_TICKS {
            return Ok(true);
        }
        last = now;
    }
    eprintln!("warning: the servers are still busy after {limit:?}; see --settle-seconds");
    Ok(false)
}

#[derive(Debug, Default)]
struct Totals {
    ticks: u64,
    anonymous_kib: u64,
    shared_kib: u64,
}

type Snapshot = BTreeMap<Role, Totals>;

#[derive(Debug, PartialEq, Eq)]
struct Process {
    parent: u32,
    /// Its own, and those of the children that it has waited for.
    ticks: u64,
}

/// A backend that is reaped during a snapshot counts twice or not at all, so this takes the median of three.
fn stable_snapshot() -> anyhow::Result<Snapshot> {
    let mut all = [snapshot()?, snapshot()?, snapshot()?];
    all.sort_by_key(|snapshot| snapshot.values().map(|totals| totals.ticks).sum::<u64>());
    let [_, median, _] = all;
    Ok(median)
}

fn snapshot() -> anyhow::Result<Snapshot> {
    // Empty if the process has exited meanwhile.
    let read = |pid: u32, file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let mut processes = BTreeMap::new();
    for entry in fs::read_dir("/proc").context("reading /proc")?.flatten() {
        if let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse::<u32>().ok())
        {
            processes.extend(parse_stat(&read(pid, "stat")).map(|process| (pid, process)));
        }
    }
    let mut snapshot = Snapshot::new();
    for (pid, process) in &processes {
        let Some(role) = role_of(*pid, std::process::id(), &processes, |pid| read(pid, "cmdline")) else {
            continue;
        };
        let status = read(*pid, "status");
        let kib = |field: &str| -> Option<u64> {
            let rest = status.lines().find_map(|line| line.strip_prefix(field))?;
            rest.split_whitespace().next()?.parse().ok()
        };
        let totals = snapshot.entry(role).or_default();
        totals.ticks += process.ticks;
        totals.anonymous_kib += kib("RssAnon:").unwrap_or(0);
        totals.shared_kib = totals.shared_kib.max(kib("RssShmem:").unwrap_or(0));
    }
    Ok(snapshot)
}

/// Field 4 and fields 14 to 17. The name before them may contain anything.
fn parse_stat(stat: &str) -> Option<Process> {
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = fields.get(11..15)?.iter().map(|field| field.parse::<u64>().ok());
    Some(Process {
        parent: fields.get(1)?.parse().ok()?,
        ticks: ticks.sum::<Option<u64>>()?,
    })
}

/// The role follows from the command line of the child of `root` that the process descends from.
fn role_of(
    pid: u32,
    root: u32,
    processes: &BTreeMap<u32, Process>,
    command_line: impl Fn(u32) -> String,
) -> Option<Role> {
    if pid == root {
        return Some((None, CLIENT));
    }
    let parent = |pid: &u32| processes.get(pid).map(|process| process.parent);
    // Bounded, because reused IDs can form a cycle in a listing that is not atomic.
    let mut ancestors = std::iter::successors(Some(pid), parent).take(processes.len());
    let child = ancestors.find(|pid| parent(pid) == Some(root))?;
    let line = command_line(child);
    let mut words = line.split('\0');
    let program = words.next()?.rsplit('/').next()?;
    let (system, name) = match (program, words.next()?) {
        ("pgbench", _) => return Some((None, CLIENT)),
        ("postgres", _) => (System::Stock, "postgres"),
        ("pg_receivewal", _) => (System::Stock, "wal_receivers"),
        (_, "compute") if child == pid => (System::Lakebed, "sidecar"),
        (_, "compute") => (System::Lakebed, "postgres"),
        (_, "safekeeper") => (System::Lakebed, "safekeepers"),
        (_, "pageserver") => (System::Lakebed, "pageservers"),
        (_, "controller") => (System::Lakebed, "controller"),
        _ => return None,
    };
    Some((Some(system), name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processor_time_includes_reaped_children() {
        let stat = "7 (a) b (c) S 5 7 7 0 -1 4194560 100 0 0 0 250 50 3 4 20 0 1 0 5";
        assert_eq!(
            parse_stat(stat),
            Some(Process {
                parent: 5,
                ticks: 307
            })
        );
        assert_eq!(parse_stat(""), None);
    }

    #[test]
    fn only_descendants_have_roles() {
        let (lakebed, stock) = (Some(System::Lakebed), Some(System::Stock));
        let table: [(u32, u32, &str, Option<Role>); 8] = [
            (10, 1, "lakebed\0bench", Some((None, CLIENT))),
            (11, 10, "/bin/lakebed\0compute", Some((lakebed, "sidecar"))),
            (12, 11, "/pg/postgres\0-D", Some((lakebed, "postgres"))),
            (13, 12, "postgres: walwriter", Some((lakebed, "postgres"))),
            (14, 10, "/pg/postgres\0-D", Some((stock, "postgres"))),
            (15, 14, "postgres: walwriter", Some((stock, "postgres"))),
            (16, 1, "/bin/lakebed\0safekeeper", None),
            (17, 17, "/bin/lakebed\0safekeeper", None),
        ];
        let processes = BTreeMap::from(table.map(|(pid, parent, ..)| (pid, Process { parent, ticks: 0 })));
        let line = |pid: u32| table[pid as usize - 10].2.to_owned();
        for (pid, _, _, expected) in table {
            assert_eq!(role_of(pid, 10, &processes, line), expected, "{pid}");
        }
    }
}
