//! A compute's connections, processor time, memory and size in the last hour.
//!
//! All but the size come from `/proc`, which needs neither control groups nor a login to Postgres.

use std::collections::VecDeque;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use lakebed_meter::{Account, Quantity};
use lakebed_proto::convert;
use lakebed_proto::v1::compute_usage_server::ComputeUsage;
use lakebed_proto::v1::{self, UsageSample};
use tonic::{Request, Response, Status};

use super::run::Run;
use super::samples::INTERVAL;
use super::service::Service;
use crate::lock;

const MAX_SAMPLES: usize = 720;
const MAX_PROCESSES: usize = 20_000;
/// Measuring the size visits every file, so it is rare, and repeated only after the WAL has advanced.
const SIZE_INTERVAL: Duration = Duration::from_secs(60);
/// `USER_HZ` is 100 on all supported architectures.
const MICROS_PER_TICK: u64 = 10_000;

/// Oldest first.
pub(super) type History = VecDeque<UsageSample>;

#[tonic::async_trait]
impl ComputeUsage for Service {
    async fn get_usage(
        &self,
        request: Request<v1::EndpointRef>,
    ) -> Result<Response<v1::UsageHistory>, Status> {
        let run = self.0.run_of(&request.get_ref().name);
        let samples = run.map(|run| lock(&run.usage).clone()).unwrap_or_default().into();
        Ok(Response::new(v1::UsageHistory { samples }))
    }
}

/// Charges a compute's time to its branch, up to the moment when it is dropped.
struct Charge {
    account: Account,
    until: Instant,
    cpu_micros: u64,
    /// Its size at the last sample.
    size: f64,
}

impl Charge {
    fn new(run: &Run) -> Option<Charge> {
        let (tenant, timeline) = convert::timeline(run.endpoint().timeline.as_ref()).ok()?;
        Some(Charge {
            account: (tenant, Some(timeline)),
            until: run.started,
            cpu_micros: 0,
            size: size_of(run),
        })
    }

    fn advance(&mut self, cpu_micros: u64) {
        let ran = std::mem::replace(&mut self.until, Instant::now()).elapsed();
        // A sample is too low if a process exits during it.
        let used = cpu_micros.saturating_sub(self.cpu_micros);
        self.cpu_micros += used;
        lakebed_meter::count(self.account, Quantity::ComputeMicros, ran.as_micros() as u64);
        lakebed_meter::count(self.account, Quantity::CpuMicros, used);
        lakebed_meter::count(
            self.account,
            Quantity::SizeMicros,
            ran.mul_f64(self.size).as_micros() as u64,
        );
    }
}

/// One CPU with 4 GiB is a size of 1, and the larger part counts.
fn size_of(run: &Run) -> f64 {
    let (policy, limits) = (run.policy(), run.cgroup_limits());
    let size = if policy.autosize {
        limits.minimum
    } else {
        limits.maximum
    };
    let parts = [
        size.cpu_millis as f64 / 1000.0,
        size.memory_bytes as f64 / (4u64 << 30) as f64,
    ];
    if policy.sized { parts[0].max(parts[1]) } else { 0.0 }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.advance(0);
    }
}

/// Never returns.
pub(super) async fn record(run: Arc<Run>) {
    let (mut size_bytes, mut measured, mut progress) = (None, Instant::now(), None);
    let mut charge = Charge::new(&run);
    loop {
        if measured.elapsed() >= SIZE_INTERVAL && progress != Some(run.wal_progress()) {
            (measured, progress) = (Instant::now(), Some(run.wal_progress()));
            size_bytes = run.monitor.size(&run.options().admin_role).await.ok();
        }
        let roots = run.process.cgroup.roots();
        if let Ok(Some((sample, _))) = tokio::task::spawn_blocking(move || measure(roots, |_| {})).await {
            let mut history = lock(&run.usage);
            if history.len() == MAX_SAMPLES {
                history.pop_front();
            }
            history.push_back(UsageSample { size_bytes, ..sample });
        }
        if let Some(charge) = &mut charge {
            charge.advance(lock(&run.usage).back().map_or(0, |sample| sample.cpu_micros));
            charge.size = size_of(&run);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Sums over these processes and their descendants, and also returns the shared part of their memory. `visit` gets the directory of each thread.
/// None if the kernel does not list children.
pub(super) fn measure(mut pending: Vec<u32>, mut visit: impl FnMut(&Path)) -> Option<(UsageSample, u64)> {
    fs::metadata("/proc/thread-self/children").ok()?;
    let (mut sample, mut shared) = (UsageSample::default(), 0);
    for _ in 0..MAX_PROCESSES {
        let Some(pid) = pending.pop() else { break };
        // A process may exit at any point.
        let read = |file: &str| {
            String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()).into_owned()
        };
        let status = read("status");
        sample.cpu_micros += ticks(&read("stat")) * MICROS_PER_TICK;
        sample.memory_bytes += bytes(&status, "RssAnon:");
        sample.connections += u32::from(is_client(&read("cmdline")));
        // All map the same shared memory.
        shared = shared.max(bytes(&status, "RssShmem:"));
        for thread in fs::read_dir(format!("/proc/{pid}/task"))
            .into_iter()
            .flatten()
            .flatten()
        {
            visit(&thread.path());
            let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            pending.extend(
                children
                    .split_whitespace()
                    .filter_map(|child| child.parse::<u32>().ok()),
            );
        }
    }
    sample.memory_bytes += shared;
    sample.unix_micros = SystemTime::UNIX_EPOCH.elapsed().ok()?.as_micros() as i64;
    Some((sample, shared))
}

/// User and system time, including that of children that have exited.
fn ticks(stat: &str) -> u64 {
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    fields
        .skip(11)
        .take(4)
        .filter_map(|field| field.parse::<u64>().ok())
        .sum()
}

fn bytes(status: &str, key: &str) -> u64 {
    let kib = |line: &str| {
        line.strip_prefix(key)?
            .split_whitespace()
            .next()?
            .parse::<u64>()
            .ok()
    };
    status.lines().find_map(kib).unwrap_or(0) << 10
}

/// A backend's title has its client's `HOST(PORT)`, or `[local]`.
fn is_client(title: &str) -> bool {
    let is_peer = |word: &str| {
        let address = word.strip_suffix(')').and_then(|word| word.rsplit_once('('));
        word == "[local]" || address.is_some_and(|(_, port)| port.parse::<u16>().is_ok())
    };
    title.starts_with("postgres: ") && title.split([' ', '\0']).any(is_peer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_a_process_are_understood() {
        assert_eq!(
            ticks("7 (a) b) S 1 7 7 0 -1 4194304 90 0 0 0 1 20 300 4000 20 0 1"),
            4321
        );
        assert_eq!(bytes("VmRSS:\t 9 kB\nRssAnon:\t   2 kB\n", "RssAnon:"), 2048);
        assert!(is_client("postgres: app shop 127.0.0.1(40312) idle\0"));
        assert!(!is_client("postgres: checkpointer \0"));
    }
}
