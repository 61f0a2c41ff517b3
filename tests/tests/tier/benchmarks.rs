//! Every `lakebed bench` command runs on the oldest and the newest Postgres. Nothing here depends on a measured time.
//! The options shorten the runs and select few cases.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use lakebed_pgtest::{Installation, wait_until};
use lakebed_tests::{build_dir, lakebed};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;

fn reports_results(name: &str, options: &str) {
    for postgres in [Installation::default_15(), Installation::newest()] {
        let program = build_dir().join("lakebed");
        let mut command;
        if name == "links" {
            command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../benches/links"));
            command.env("LAKEBED", program);
        } else {
            command = Command::new(program);
            command.args(["--json", "bench", name]);
        }
        command.args(options.split(' '));
        command.arg("--pg-bin").arg(&postgres.bin_dir);
        let output = command.stderr(Stdio::inherit()).output().unwrap();
        assert!(output.status.success(), "{command:?}: {}", output.status);
        assert!(!output.stdout.is_empty(), "{command:?} has no result");
        for line in String::from_utf8(output.stdout).unwrap().lines() {
            assert_eq!(serde_json::from_str::<Value>(line).unwrap()["bench"], name);
        }
    }
}

macro_rules! benchmarks {
    ($($name:ident: $options:literal,)*) => {
        const NAMES: &[&str] = &[$(stringify!($name)),*];
        $(
            #[test]
            #[ignore = "a benchmark: run ./test --full"]
            fn $name() {
                reports_results(&stringify!($name).replace('_', "-"), $options);
            }
        )*
    };
}

benchmarks! {
    branch: "--runs=1 --relations=1,1000 --gib=0,1",
    cold_start: "--runs=1 --scale=1 --seconds=1 --relations=1000",
    commit: "--rounds=1 --seconds=1 --warm-up-seconds=1 --clients=2",
    gateway: "--runs=1 --rounds=1 --seconds=1 --clients=1 --connections=20",
    getpage: "--seconds=1 --scale=1 --transactions=400",
    idle: "--branches=3 --seconds=1",
    idle_timelines: "--timelines=10",
    images: "--scale=1 --transactions=2000 --deltas=8 --updates=2000 --reads=100",
    ingest: "--scale=1 --transactions=2000 --shard-counts=2",
    isolation: "--rounds=1 --seconds=1 --scale=1 --transactions=400 --flush-bytes=1MiB",
    lake: "--rounds=1 --seconds=2 --scale=1 --clients=1",
    links: "--seconds=1 --scale=1 --mbits=100",
    redo: "--rounds=1 --milliseconds=1 --load-seconds=3 --callers=1",
    replica: "--runs=1 --rounds=1 --seconds=1 --scale=1 --relations=1000 --rate=50",
    security: "--rounds=1 --seconds=1 --scale=1 --clients=1 --transactions=400",
    soak: "--intervals=2 --seconds=1 --scale=4",
    space: "--scale=1 --transactions=2000 --windows=100,0",
    sql: "--rounds=1 --seconds=1 --scale=1 --large-scale=2 --warehouses=1 --table-size=4MiB --tables=10 --selects=100 \
          --settle-seconds=1",
    tpcc: "--rounds=1 --seconds=1 --warehouses=1 --clients=2",
    wal_volume: "--seconds=1 --scale=1 --warehouses=1 --index-rows=10000 --clients=1 --ways=auto",
}

#[test]
fn every_benchmark_is_listed() {
    let help = lakebed(&["bench", "-h"]);
    let commands = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let names = commands.map_while(|line| line.split_whitespace().next());
    assert_eq!(
        BTreeSet::from_iter(
            names
                .filter(|name| *name != "help")
                .map(|name| name.replace('-', "_"))
        ),
        NAMES.iter().map(ToString::to_string).collect()
    );
}

#[test]
fn a_benchmark_needs_rounds_and_clients() {
    for option in ["--rounds=0", "--clients=1,0"] {
        let mut command = Command::new(build_dir().join("lakebed"));
        let output = command
            .args(["bench", "commit", "--pg-bin=/missing", option])
            .output()
            .unwrap();
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("0 is not in 1.."),
            "{output:?}"
        );
    }
}

#[test]
fn an_interrupted_benchmark_names_the_signal() {
    let mut command = Command::new(build_dir().join("lakebed"));
    command.args(["bench", "wal-volume", "--pg-bin"]);
    command.arg(&Installation::default_15().bin_dir);
    let mut child = command.process_group(0).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap())
        .lines()
        .map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("loading")));
    wait_until("pgbench to start", || {
        let found = Command::new("pgrep")
            .args(["-x", "pgbench", "-P", &child.id().to_string()])
            .output();
        found.unwrap().status.success()
    });
    kill_process_group(Pid::from_child(&child), Signal::INT).unwrap();
    let rest = Vec::from_iter(lines);
    assert!(!child.wait().unwrap().success());
    assert!(
        rest.iter().any(|line| line == "error: stopped by a signal"),
        "{rest:?}"
    );
}
