//! How much of the processors and memory that the agent may use is taken, by any program.
//!
//! The host and each limited control group above the agent leave some amount free, and the smallest counts.

use std::fs;
use std::path::Path;
use std::time::Duration;

use lakebed_proto::v1;

use super::hierarchy::{Group, field, number};

/// The counters at one moment.
#[derive(Default)]
pub(crate) struct Reading {
    /// Those that the agent may run on.
    processors: u64,
    idle_ticks: u64,
    all_ticks: u64,
    /// For each group with a quota: that in thousandths of a processor, and the microseconds that it has used.
    quotas: Vec<(u64, u64)>,
    memory_bytes: u64,
    free_bytes: u64,
}

fn read(directory: &Path, file: &str) -> String {
    fs::read_to_string(directory.join(file)).unwrap_or_default()
}

impl Reading {
    /// Reads `proc` and `sys` below `root`.
    pub fn take(root: &Path) -> Option<Reading> {
        let (memory, status) = (read(root, "proc/meminfo"), read(root, "proc/self/status"));
        let mut reading = Reading {
            memory_bytes: field(&memory, "MemTotal:")? << 10,
            free_bytes: field(&memory, "MemAvailable:")? << 10,
            ..Reading::default()
        };
        let allowed = status
            .lines()
            .find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
        for line in read(root, "proc/stat").lines() {
            let mut words = line.split_whitespace();
            let id = words
                .next()
                .and_then(|name| name.strip_prefix("cpu")?.parse().ok());
            if id.is_some_and(|id| allowed.is_none_or(|list| lists(list, id))) {
                // The later fields repeat the time of guests. Waiting for I/O is idle time, and stolen time is not.
                let ticks: Vec<u64> = words.take(8).filter_map(|word| word.parse().ok()).collect();
                reading.processors += 1;
                reading.idle_ticks += ticks.get(3)? + ticks.get(4)?;
                reading.all_ticks += ticks.iter().sum::<u64>();
            }
        }
        let (mount, own) = (root.join("sys/fs/cgroup"), read(root, "proc/self/cgroup"));
        if let Ok(group) = Group::find(&mount, &own, super::CPU) {
            reading.quotas = group.directory.ancestors().filter_map(quota).collect();
        }
        if let Ok(group) = Group::find(&mount, &own, super::MEMORY) {
            for (limit, used) in group.directory.ancestors().filter_map(memory_use) {
                reading.memory_bytes = reading.memory_bytes.min(limit);
                reading.free_bytes = reading.free_bytes.min(limit.saturating_sub(used));
            }
        }
        Some(reading)
    }

    /// The load since an earlier reading, unless the two cannot be compared.
    pub fn since(&self, earlier: &Reading, elapsed: Duration) -> Option<v1::HostLoad> {
        if (self.processors, self.quotas.len()) != (earlier.processors, earlier.quotas.len()) {
            return None;
        }
        let mut load = v1::HostLoad::default();
        load.cpu_millis = self.processors * 1000;
        let idle = self.idle_ticks.saturating_sub(earlier.idle_ticks);
        let mut free =
            (load.cpu_millis * idle).checked_div(self.all_ticks.checked_sub(earlier.all_ticks)?)?;
        for ((quota, micros), (_, before)) in self.quotas.iter().zip(&earlier.quotas) {
            let used = micros
                .checked_sub(*before)?
                .checked_div(elapsed.as_millis() as u64)?;
            (load.cpu_millis, free) = (load.cpu_millis.min(*quota), free.min(quota.saturating_sub(used)));
        }
        load.used_cpu_millis = load.cpu_millis.saturating_sub(free);
        load.memory_bytes = self.memory_bytes;
        load.used_memory_bytes = self.memory_bytes.saturating_sub(self.free_bytes);
        Some(load)
    }
}

/// Whether a list such as `0-3,8` has a processor.
fn lists(list: &str, id: u32) -> bool {
    list.trim().split(',').any(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        first.parse().is_ok_and(|first: u32| first <= id) && last.parse().is_ok_and(|last: u32| id <= last)
    })
}

fn quota(group: &Path) -> Option<(u64, u64)> {
    let (quota, period, micros) = match read(group, "cpu.max").trim().split_once(' ') {
        Some((quota, period)) => (
            quota.parse().ok()?,
            period.parse().ok()?,
            field(&read(group, "cpu.stat"), "usage_usec")?,
        ),
        None => (
            number(group, "cpu.cfs_quota_us")?,
            number(group, "cpu.cfs_period_us")?,
            number(group, "cpuacct.usage")? / 1000,
        ),
    };
    Some((u64::checked_div(quota * 1000, period)?, micros))
}

/// A group's limit, and its use without the page cache.
fn memory_use(group: &Path) -> Option<(u64, u64)> {
    let (limit, used, prefix) = match number(group, "memory.max") {
        Some(limit) => (limit, number(group, "memory.current")?, ""),
        None => (
            number(group, "memory.limit_in_bytes")?,
            number(group, "memory.usage_in_bytes")?,
            "total_",
        ),
    };
    let stat = read(group, "memory.stat");
    let cached = |list| field(&stat, &format!("{prefix}{list}_file")).unwrap_or(0);
    Some((limit, used.saturating_sub(cached("active") + cached("inactive"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tightest_of_the_host_and_its_groups_counts() {
        let version_1 = [
            ("proc/self/cgroup", "2:memory:/a/b\n1:cpu,cpuacct:/a/b"),
            ("sys/fs/cgroup/cpu/a/b/cpu.cfs_quota_us", "-1"),
            ("sys/fs/cgroup/cpu/a/cpu.cfs_quota_us", "50000"),
            ("sys/fs/cgroup/cpu/a/cpu.cfs_period_us", "100000"),
            ("sys/fs/cgroup/cpu/a/cpuacct.usage", "N00000000"),
            ("sys/fs/cgroup/memory/a/memory.limit_in_bytes", "1000"),
            ("sys/fs/cgroup/memory/a/memory.usage_in_bytes", "990"),
            (
                "sys/fs/cgroup/memory/a/memory.stat",
                "active_file 1\ntotal_active_file 90\ntotal_inactive_file 200",
            ),
        ];
        let version_2 = [
            ("proc/self/cgroup", "0::/a/b"),
            ("sys/fs/cgroup/a/b/cpu.max", "max 100000"),
            ("sys/fs/cgroup/a/cpu.max", "50000 100000"),
            ("sys/fs/cgroup/a/cpu.stat", "usage_usec N00000"),
            ("sys/fs/cgroup/a/memory.max", "1000"),
            ("sys/fs/cgroup/a/memory.current", "990"),
            ("sys/fs/cgroup/a/memory.stat", "active_file 90\ninactive_file 200"),
        ];
        let host = [
            ("proc/meminfo", "MemTotal: 4 kB\nMemAvailable: 1 kB"),
            (
                "proc/stat",
                "cpu  9 9 9 9 9\ncpu0 N 0 0 N N 0 0 N N 0\ncpu1 N 0 N 0 0 N N 0 0 0\nintr 7",
            ),
        ];
        let table: [(&[_], _); 4] = [
            (&[], [2000, 1500, 4096, 3072]),
            (
                &[("proc/self/status", "Cpus_allowed_list:\t1-3,8")],
                [1000, 1000, 4096, 3072],
            ),
            (&version_1, [500, 400, 1000, 700]),
            (&version_2, [500, 400, 1000, 700]),
        ];
        for (files, expected) in table {
            let root = tempfile::tempdir().unwrap();
            let [before, after] = ["1", "5"].map(|count| {
                for (path, text) in host.iter().chain(files) {
                    let path = root.path().join(path);
                    fs::create_dir_all(path.parent().unwrap()).unwrap();
                    fs::write(path, text.replace('N', count)).unwrap();
                }
                Reading::take(root.path()).unwrap()
            });
            let load = after.since(&before, Duration::from_secs(1)).unwrap();
            assert_eq!(
                [
                    load.cpu_millis,
                    load.used_cpu_millis,
                    load.memory_bytes,
                    load.used_memory_bytes
                ],
                expected
            );
            assert!(before.since(&after, Duration::from_secs(1)).is_none());
        }
        assert!(Reading::take(Path::new("/")).is_some_and(|own| own.processors > 0 && own.free_bytes > 0));
    }
}
