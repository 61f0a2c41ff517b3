//! The metrics that every process has.

use std::fs;

use lakebed_proto::v1;
use rustix::process::{Resource, getrlimit};

use super::Samples;

/// The unit of times in `/proc`, which Linux fixes for user space.
const TICKS_PER_SECOND: f64 = 100.0;

/// The standard `process_` metrics. One that cannot be read is left out.
pub(crate) fn add_usage(samples: &mut Samples) {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let (stat, status, system) = (
        read("/proc/self/stat"),
        read("/proc/self/status"),
        read("/proc/stat"),
    );
    // Fields are numbered as in proc_pid_stat(5). The second is the command, which may contain anything.
    let seconds = |field: usize| {
        let ticks = stat.rsplit_once(')')?.1.split_whitespace().nth(field - 3)?;
        Some(ticks.parse::<f64>().ok()? / TICKS_PER_SECOND)
    };
    let number = |text: &str, key: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(key))?;
        line.split_whitespace().next()?.parse::<f64>().ok()
    };
    let sum = |a: Option<f64>, b: Option<f64>| Some(a? + b?);
    let bytes = |key| number(&status, key).map(|kib| kib * 1024.0);
    for (name, value) in [
        ("process_cpu_seconds_total", sum(seconds(14), seconds(15))),
        ("process_resident_memory_bytes", bytes("VmRSS:")),
        ("process_virtual_memory_bytes", bytes("VmSize:")),
        ("process_threads", number(&status, "Threads:")),
        (
            "process_open_fds",
            fs::read_dir("/proc/self/fd").ok().map(|open| open.count() as f64),
        ),
        (
            "process_max_fds",
            getrlimit(Resource::Nofile).current.map(|limit| limit as f64),
        ),
        (
            "process_start_time_seconds",
            sum(number(&system, "btime "), seconds(22)),
        ),
    ] {
        if let Some(value) = value {
            samples.add(name, &[], value);
        }
    }
}

pub(crate) fn add_vitals(samples: &mut Samples, vitals: &v1::Vitals) {
    // `0.1.0 (0123456789)`, or without a commit.
    let (version, commit) = vitals.version.split_once(' ').unwrap_or((&vitals.version, ""));
    let labels = [("version", version), ("commit", commit.trim_matches(['(', ')']))];
    samples.add("lakebed_build_info", &labels, 1.0);
    samples.flag("lakebed_healthy", vitals.problem.is_empty());
    for filesystem in vitals.filesystems.iter().filter(|found| found.error.is_empty()) {
        let labels = [("purpose", filesystem.purpose.as_str())];
        samples.add(
            "lakebed_filesystem_size_bytes",
            &labels,
            filesystem.size_bytes as f64,
        );
        samples.add(
            "lakebed_filesystem_available_bytes",
            &labels,
            filesystem.available_bytes as f64,
        );
    }
    for certificate in vitals.certificates.iter().filter(|found| found.error.is_empty()) {
        let labels = [("certificate", certificate.purpose.as_str())];
        let (start, end) = (certificate.start_unix_s as f64, certificate.end_unix_s as f64);
        samples.add("lakebed_certificate_start_timestamp_seconds", &labels, start);
        samples.add("lakebed_certificate_expiry_timestamp_seconds", &labels, end);
    }
    if let Some(store) = &vitals.store {
        samples.flag("lakebed_store_failing", !store.problem.is_empty());
    }
    if let Some(upload) = &vitals.wal_upload {
        samples.add(
            "lakebed_safekeeper_backup_wait_seconds",
            &[],
            upload.wait_ms as f64 / 1e3,
        );
        samples.add(
            "lakebed_safekeeper_backup_interval_seconds",
            &[],
            upload.interval_ms as f64 / 1e3,
        );
    }
}
