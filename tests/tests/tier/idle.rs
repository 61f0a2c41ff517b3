//! An idle compute stops reading its files, and still notices changes.

use std::fs;
use std::time::{Duration, Instant};

use lakebed_pgtest::wait_until;
use lakebed_tests::{Shape, Tier};

fn field(path: &str, name: &str) -> u64 {
    let text = fs::read_to_string(path).unwrap();
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
        .unwrap()
}

#[test]
fn an_idle_sidecar_reads_no_configuration_until_it_changes() {
    let tier = Tier::start(&Shape::default());
    let compute = tier.compute("main", "first");
    let file = compute.data_dir().join("postgresql.conf");
    let text = fs::read_to_string(&file).unwrap();
    let sidecar = field(&format!("/proc/{}/status", compute.postmaster()), "PPid:");
    let bytes_read = || field(&format!("/proc/{sidecar}/io"), "rchar:");
    let (mut before, mut since) = (bytes_read(), Instant::now());
    wait_until("several polls without a read of the file", || {
        if bytes_read() - before >= text.len() as u64 {
            (before, since) = (bytes_read(), Instant::now());
        }
        since.elapsed() > Duration::from_secs(3)
    });

    fs::write(&file, text + "work_mem = 77MB\n").unwrap();
    wait_until("the change to be stored", || {
        compute.sidecar.log().contains("stored a configuration change")
    });
    compute.kill();
    assert_eq!(tier.compute("main", "second").sql(&["show work_mem"]), "77MB");
}
