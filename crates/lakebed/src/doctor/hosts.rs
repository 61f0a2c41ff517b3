//! Checks of what nodes measure on their hosts: clocks, disks, shared memory and certificates.

use std::net::SocketAddr;

use indicatif::HumanBytes;
use lakebed_admin::vitals::{DATA, SHARED_MEMORY};
use lakebed_proto::v1::{Filesystem, Inventory, ProcessInfo};

use super::checks::{Clean, measured, some_of, span};
use super::report::Findings;
use super::report::Status::{self, Failed, Skipped, Unknown, Warning};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const DAY_S: u64 = 86_400;
/// A restore to a time is off by the skew of the compute's host.
const SKEW_WARNING_MICROS: u64 = 1_000_000;
/// Beyond this, new tokens and certificates may be refused.
const SKEW_FAILURE_MICROS: u64 = 30_000_000;

pub fn clocks(inventory: &Inventory, own_clock_micros: i64, out: &mut Findings) -> Clean {
    let mut offsets = Vec::new();
    for (process, _) in measured(inventory, &[], out) {
        match process.clock_offset_micros {
            Some(offset) => offsets.push((offset, process.name.as_str())),
            None => out.add(
                Unknown,
                format!("{} reports no time", process.name),
                "upgrade it to this release",
            ),
        }
    }
    offsets.sort_unstable();
    // The median, since the leader's own clock may be the wrong one.
    let usual = offsets.get(offsets.len() / 2).map_or(0, |(offset, _)| *offset);
    let mut judge = |name: &str, offset: i64, worst: Status| {
        let skew = offset.abs_diff(usual);
        if skew > SKEW_WARNING_MICROS {
            let direction = if offset > usual { "ahead of" } else { "behind" };
            out.add(
                if skew > SKEW_FAILURE_MICROS {
                    worst
                } else {
                    Warning
                },
                format!(
                    "the clock of {name} is {:.1} s {direction} the cluster's",
                    skew as f64 / 1e6
                ),
                "synchronise that host's clock with NTP, for example by `timedatectl set-ntp true`",
            );
        }
        skew
    };
    let largest = offsets
        .iter()
        .map(|(offset, name)| judge(name, *offset, Failed))
        .max();
    // It matters only for times such as `5 minutes ago`.
    judge(
        "this host",
        own_clock_micros.saturating_sub(inventory.clock_unix_micros),
        Warning,
    );
    (
        Status::Ok,
        format!(
            "{} clocks agree within {} ms",
            offsets.len(),
            largest.unwrap_or(0).div_ceil(1000)
        ),
    )
}

/// The file systems for `purpose` that were measured. Each other one is a finding.
fn filesystems<'a>(
    inventory: &'a Inventory,
    roles: &[&str],
    purpose: &str,
    out: &mut Findings,
) -> Vec<(&'a ProcessInfo, &'a Filesystem)> {
    let mut all = Vec::new();
    for (process, vitals) in measured(inventory, roles, out) {
        match vitals.filesystems.iter().find(|found| found.purpose == purpose) {
            Some(found) if found.error.is_empty() => all.push((process, found)),
            Some(found) => out.add(
                Unknown,
                format!("{} cannot examine {}: {}", process.name, found.path, found.error),
                "check that it is mounted, and that the node may access it",
            ),
            None => out.add(
                Unknown,
                format!("{} did not measure it", process.name),
                "upgrade it to this release",
            ),
        }
    }
    all
}

fn free_space(process: &ProcessInfo, disk: &Filesystem) -> String {
    format!(
        "{} has {} of {} free in {}",
        process.name,
        HumanBytes(disk.available_bytes),
        HumanBytes(disk.size_bytes),
        disk.path
    )
}

pub fn disks(inventory: &Inventory, out: &mut Findings) -> Clean {
    let disks = filesystems(
        inventory,
        &["controller", "safekeeper", "pageserver", "agent"],
        DATA,
        out,
    );
    for (process, disk) in &disks {
        let (failure, warning) = match disk.reserve_bytes {
            0 => (
                (disk.size_bytes / 50).clamp(256 * MIB, 10 * GIB),
                (disk.size_bytes / 10).clamp(GIB, 100 * GIB),
            ),
            // A cache is meant to fill its disk.
            reserve => (reserve / 4, reserve / 2),
        };
        let action = match process.role.as_str() {
            "safekeeper" => {
                "free space or grow the disk. WAL stays until it is uploaded and ingested, so see the backups check and the lag in `lakebed status`"
            }
            "pageserver" => {
                "free space or grow the disk. Layers cannot be evicted before they are uploaded, so see the store check"
            }
            "agent" => "free space, grow the disk, or set `local_cache_bytes` in table [agent]",
            _ => "free space or grow the disk",
        };
        if disk.read_only {
            out.add(
                Failed,
                format!("{} has a read-only file system in {}", process.name, disk.path),
                "look for disk errors in the kernel's log, remount it and restart the node",
            );
        } else if disk.available_bytes < warning {
            out.add(
                if disk.available_bytes < failure {
                    Failed
                } else {
                    Warning
                },
                free_space(process, disk),
                action,
            );
        }
    }
    let least = disks.iter().map(|(_, disk)| disk.available_bytes).min();
    (
        Status::Ok,
        format!(
            "{} data directories have at least {} free",
            disks.len(),
            HumanBytes(least.unwrap_or(0))
        ),
    )
}

pub fn shared_memory(inventory: &Inventory, out: &mut Findings) -> Clean {
    if !inventory.processes.iter().any(|process| process.role == "agent") {
        out.add(
            Unknown,
            "not checked: there is no agent, and other computes do not report to the controllers",
            "check that `df /dev/shm` shows 256 MiB free on their hosts, and add --skip shared-memory",
        );
    }
    let all = filesystems(inventory, &["agent"], SHARED_MEMORY, out);
    for (process, memory) in &all {
        if memory.available_bytes < 256 * MIB {
            out.add(
                if memory.available_bytes < 32 * MIB { Failed } else { Warning },
                free_space(process, memory),
                "give it 256 MiB or more: `mount -o remount,size=1G /dev/shm`, Docker's --shm-size, or an emptyDir with medium Memory",
            );
        }
    }
    let least = all.iter().map(|(_, memory)| memory.available_bytes).min();
    (
        Status::Ok,
        format!(
            "every agent has at least {} free in /dev/shm",
            HumanBytes(least.unwrap_or(0))
        ),
    )
}

pub fn certificates(inventory: &Inventory, out: &mut Findings) -> Clean {
    let now = (inventory.clock_unix_micros / 1_000_000).max(0).unsigned_abs();
    let (mut exposed, mut soonest) = (Vec::new(), u64::MAX);
    for (process, vitals) in measured(inventory, &[], out) {
        // A lake worker has no address: it only connects to others.
        let is_local = process.address.is_empty()
            || process.address.starts_with("localhost:")
            || process
                .address
                .parse::<SocketAddr>()
                .is_ok_and(|address| address.ip().is_loopback());
        let lacks = |purpose| !is_local && !vitals.certificates.iter().any(|found| found.purpose == purpose);
        if process.role == "gateway" && lacks("postgres") {
            out.add(
                Warning,
                format!("{} offers Postgres clients no TLS", process.name),
                "set `tls_certificate` and `tls_key` in table [gateway]",
            );
        }
        if lacks("node") {
            exposed.push(process.name.as_str());
        }
        for found in &vitals.certificates {
            let which = format!("a certificate of {} in {}", process.name, found.path);
            let action = match found.purpose.as_str() {
                "ca" => {
                    "rotate the CA, or remove it from the file if it is no longer used; see docs/operate/tls.md"
                }
                "node" => "renew it, for example with `lakebed certs`; the node reloads the files",
                _ => "renew it; the gateway reloads the files",
            };
            let (life, left) = (
                found.end_unix_s.saturating_sub(found.start_unix_s),
                found.end_unix_s.saturating_sub(now),
            );
            soonest = soonest.min(left);
            // Relative to the lifetime, because short-lived certificates are renewed when a third of it is left.
            if !found.error.is_empty() {
                out.add(
                    Unknown,
                    format!("{which} was not checked: {}", found.error),
                    "repair the file",
                );
            } else if left == 0 {
                out.add(
                    Failed,
                    format!("{which} expired {} ago", span(now - found.end_unix_s)),
                    action,
                );
            } else if found.start_unix_s > now {
                out.add(
                    Failed,
                    format!("{which} becomes valid only in {}", span(found.start_unix_s - now)),
                    "correct the clocks, or issue it again",
                );
            } else if left < (life / 4).min(30 * DAY_S) {
                let status = if left < (life / 10).min(7 * DAY_S) {
                    Failed
                } else {
                    Warning
                };
                out.add(status, format!("{which} expires in {}", span(left)), action);
            }
        }
    }
    if !exposed.is_empty() {
        out.add(
            Warning,
            format!("no TLS and no authentication on {}", some_of(&exposed)),
            "set `credentials` in table [node]; see docs/operate/tls.md",
        );
    }
    match soonest {
        u64::MAX => (
            Skipped,
            "there are none: all nodes use loopback addresses, without TLS".to_owned(),
        ),
        left => (Status::Ok, format!("the first expires in {}", span(left))),
    }
}
