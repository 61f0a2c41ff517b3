//! Writes limits into a control group of either version.
//!
//! | | Version 1 | Version 2 |
//! |---|---|---|
//! | Processor minimum | `cpu.shares` | `cpu.weight` |
//! | Processor limit | `cpu.cfs_quota_us` | `cpu.max` |
//! | Memory minimum | none | `memory.low` |
//! | Memory limit | `memory.limit_in_bytes` | `memory.max` |
//! | Lowered while running | the same: the kernel refuses what it cannot reclaim | `memory.high` first: `memory.max` kills if it cannot reclaim |
//! | Swap | `memory.memsw.limit_in_bytes` | `memory.swap.max` is 0 |

use std::fs;
use std::os::unix::fs::MetadataExt;

use anyhow::{Context, ensure};
use indicatif::HumanBytes;

use super::Limits;
use super::hierarchy::{Group, field, host_bytes, members, number};

const PERIOD_MICROS: u64 = 100_000;
/// Kept free above what a running compute needs, besides a quarter of that.
const HEADROOM_BYTES: u64 = 64 << 20;
/// Every process of Postgres maps its shared memory, so a few suffice.
const SAMPLED_PROCESSES: usize = 16;

fn limit_text(group: &Group, limit: u64) -> String {
    match (limit, group.is_v2) {
        (0, true) => "max".to_owned(),
        (0, false) => "-1".to_owned(),
        _ => limit.to_string(),
    }
}

pub(super) fn set_cpu(group: &Group, limits: Limits) -> anyhow::Result<()> {
    let quota = limit_text(group, limits.maximum.cpu_millis * PERIOD_MICROS / 1000);
    // Each reserved processor adds the weight of a group without a minimum.
    let weight = |default: u64, highest| {
        (default + limits.minimum.cpu_millis.saturating_mul(default) / 1000).min(highest)
    };
    if group.is_v2 {
        group.write("cpu.weight", weight(100, 10_000))?;
        group.write("cpu.max", format!("{quota} {PERIOD_MICROS}"))
    } else {
        group.write("cpu.shares", weight(1024, 262_144))?;
        group.write("cpu.cfs_quota_us", quota)
    }
}

/// Returns what is not fully in force. `needed` measures a running compute, and is none before its start.
pub(super) fn set_memory(
    group: &Group,
    limits: Limits,
    needed: Option<fn(&Group) -> anyhow::Result<u64>>,
) -> anyhow::Result<Vec<String>> {
    let mut notices = Vec::from_iter(protect(group, limits.minimum.memory_bytes)?);
    // The kernel rounds to pages, of at most this size, and an unchanged limit must compare as equal.
    let limit = limits.maximum.memory_bytes & !0xffff;
    let text = limit_text(group, limit);
    let (hard, swap) = match group.is_v2 {
        true => ("memory.max", "memory.swap.max"),
        false => ("memory.limit_in_bytes", "memory.memsw.limit_in_bytes"),
    };
    let lowers =
        |file| needed.is_some() && limit != 0 && number(&group.directory, file).is_none_or(|now| limit < now);
    if let Some(needed) = needed.filter(|_| lowers(hard) && lowers("memory.high")) {
        let needed = needed(group)?;
        let floor = needed + needed / 4 + HEADROOM_BYTES;
        ensure!(
            limit >= floor,
            "the compute needs {} including headroom, so the previous limit stays until it needs less or restarts; \
             close sessions or lower shared_buffers",
            HumanBytes(floor)
        );
    }
    let counts_swap = group.directory.join(swap).exists();
    let set_swap = |value: &str| {
        if counts_swap {
            group.write(swap, value)
        } else {
            Ok(())
        }
    };
    if !group.is_v2 {
        // The limit with swap can never be below the one without.
        if !lowers(hard) {
            set_swap("-1")?;
        }
        group.write(hard, &text)?;
        set_swap(&text)?;
    } else {
        if lowers(hard) {
            set_swap("0")?;
            // Alone, this would stall a compute that outgrows it, and nothing would restart that.
            group.write("memory.high", &text)?;
            ensure!(
                number(&group.directory, "memory.current").is_some_and(|used| used <= limit),
                "the compute is throttled until the kernel has reclaimed its memory above the new limit"
            );
        }
        group.write(hard, &text)?;
        group.write("memory.high", "max")?;
        set_swap(if limit == 0 { "max" } else { "0" })?;
    }
    if limit != 0 && !counts_swap && host_bytes("SwapTotal:") != 0 {
        notices.push(
            "the memory limit does not cover swap, because the kernel's swap accounting is off".to_owned(),
        );
    }
    Ok(notices)
}

fn protect(group: &Group, minimum: u64) -> anyhow::Result<Option<String>> {
    let obstacle = if group.is_v2 {
        group.write("memory.low", minimum)?;
        let mut ancestors = group.directory.ancestors().skip(1);
        let lower =
            ancestors.find(|directory| number(directory, "memory.low").is_some_and(|low| low < minimum));
        lower.map(|directory| {
            format!(
                "{} has a lower memory.low (MemoryLow= in systemd)",
                directory.display()
            )
        })
    } else {
        (minimum != 0).then(|| "that needs cgroup v2".to_owned())
    };
    Ok(obstacle
        .map(|reason| format!("the memory minimum is reserved but not protected from reclaim: {reason}")))
}

/// The memory that cannot be reclaimed, once Postgres has touched all its shared buffers.
pub(super) fn needed(group: &Group) -> anyhow::Result<u64> {
    let stat = fs::read_to_string(group.directory.join("memory.stat")).context("cannot read memory.stat")?;
    let sampled = members(&group.directory).into_iter().take(SAMPLED_PROCESSES);
    let maps = sampled.filter_map(maps_of);
    let mapped = maps.filter_map(|maps| shared_bytes(&maps)).max();
    let mapped = mapped.context(
        "cannot measure the shared memory of Postgres, so a lower limit applies at the next start",
    )?;
    let private: &[&str] = match group.is_v2 {
        true => &["anon", "kernel_stack", "pagetables", "slab_unreclaimable", "sock"],
        false => &["rss", "swap"],
    };
    let private: u64 = private.iter().filter_map(|key| field(&stat, key)).sum();
    let other = ["memory.swap.current", "memory.kmem.usage_in_bytes"].iter();
    let other: u64 = other.filter_map(|file| number(&group.directory, file)).sum();
    Ok(private + other + mapped.max(field(&stat, "shmem").unwrap_or(0)))
}

/// Without `CAP_SYS_PTRACE`, which the agent's unit lacks, only a process's own user can read its mappings.
fn maps_of(pid: u32) -> Option<String> {
    let path = format!("/proc/{pid}/maps");
    let read = || fs::read_to_string(&path).ok();
    read().or_else(|| {
        let file = fs::metadata(&path).ok()?;
        crate::computes::as_user(Some((file.uid(), file.gid())), read).ok()?
    })
}

/// The size of the anonymous and System V shared mappings in `/proc/PID/maps`, if there are any.
fn shared_bytes(maps: &str) -> Option<u64> {
    let shared = maps
        .lines()
        .filter(|line| line.contains(" /dev/zero") || line.contains(" /SYSV"));
    let sizes = shared.filter_map(|line| {
        let (start, end) = line.split_once(' ')?.0.split_once('-')?;
        u64::from_str_radix(end, 16)
            .ok()?
            .checked_sub(u64::from_str_radix(start, 16).ok()?)
    });
    sizes.reduce(|sum, size| sum + size)
}

#[cfg(test)]
mod tests {
    use lakebed_proto::resources::Resources;

    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn under_version_2_the_hard_limit_of_a_running_compute_falls_only_after_reclaim() {
        let root = tempfile::tempdir().unwrap();
        let group = Group::find(root.path(), "0::/dev", "memory").unwrap();
        fs::create_dir(&group.directory).unwrap();
        group.write("memory.swap.max", "max").unwrap();
        let limits = |gib| Limits {
            minimum: Resources::new(500, GIB),
            maximum: Resources::new(1500, gib * GIB),
        };
        let resize = |gib| set_memory(&group, limits(gib), Some(|_| Ok(GIB)));
        let files = || {
            ["max", "high", "swap.max"]
                .map(|file| number(&group.directory, &format!("memory.{file}")).map(|bytes| bytes / GIB))
        };

        assert!(set_memory(&group, limits(4), None).unwrap().is_empty());
        assert!(resize(1).unwrap_err().to_string().contains("needs 1.31 GiB"));
        assert_eq!(files(), [Some(4), None, Some(0)]);
        group.write("memory.current", 3 * GIB).unwrap();
        assert!(resize(2).unwrap_err().to_string().contains("throttled"));
        assert_eq!(files(), [Some(4), Some(2), Some(0)]);
        // A compute that is short of memory must be able to get more.
        set_memory(&group, limits(3), Some(|_| Ok(3 * GIB))).unwrap();
        assert_eq!(files(), [Some(3), None, Some(0)]);
        assert!(resize(5).unwrap().is_empty());
        assert_eq!(files(), [Some(5), None, Some(0)]);
        fs::write(root.path().join("memory.low"), "0\n").unwrap();
        assert!(resize(0).unwrap()[0].contains("MemoryLow"));
        assert_eq!(files(), [None; 3]);

        set_cpu(&group, limits(0)).unwrap();
        let read = |file| fs::read_to_string(group.directory.join(file)).unwrap();
        assert_eq!(
            ["cpu.max", "cpu.weight", "memory.low"].map(read),
            ["150000 100000", "150", "1073741824"]
        );
    }

    #[test]
    fn mappings_are_read_without_the_right_to_trace() {
        use std::io::Read;
        use std::os::unix::process::CommandExt;
        use std::process::{Command, Stdio};

        use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

        let mut shell = Command::new("/bin/sh");
        if rustix::process::geteuid().is_root() {
            shell.uid(65534).gid(65534);
        }
        shell
            .args(["-c", "echo; read line"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut shell = shell.spawn().unwrap();
        shell.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let pid = shell.id();
        let maps = std::thread::spawn(move || {
            let mut sets = capabilities(None).unwrap();
            sets.effective &= CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::DAC_OVERRIDE;
            set_capabilities(None, sets).unwrap();
            maps_of(pid)
        })
        .join();
        shell.wait().unwrap();
        assert!(maps.unwrap().unwrap().contains("[stack]"));
    }
}
