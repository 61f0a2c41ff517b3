//! Ranges of sizes. Samples come ten times a second, so a size falls after 6 s, and buffers are due after 18 s.

use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::{Deployment, Settings};
use serde_json::Value;

use super::resize::{groups, limit};
use super::{Hosted, value};

const MAIN: &str = "acme-main";
const PID: &str = "select pg_backend_pid()";
const RANGE: &str = "--size=0.25x256MiB..1x1GiB";
const SETTINGS: &str =
    "select current_setting('shared_buffers') || ' ' || current_setting('effective_cache_size')";

/// Ends the load also when an assertion fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

#[test]
fn a_compute_grows_moves_and_shrinks_under_one_session() {
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1\nsettle_s = 1".to_owned(),
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "p101", "g1"]);
    for (agent, cpu_millis) in [("a1", "500"), ("a2", "1000")] {
        cluster.set_variable(agent, "LAKEBED_CPU_REQUEST", cpu_millis);
        cluster.set_variable(agent, "LAKEBED_TEST_SIZING_MS", "100");
        // The load of this machine must not matter.
        cluster.set_variable(agent, "LAKEBED_HOST_ROOT", "/nonexistent");
    }
    cluster.add(&["a1"]);
    let mut cluster = Hosted::on(cluster);
    cluster.update(MAIN, &["--size=1x1GiB"]);
    cluster.run(&["endpoint", "restart", MAIN]);
    let mut client = cluster.client(MAIN);
    assert_eq!(value(&mut client, SETTINGS), "256MB 768MB");
    value(&mut client, "set my.mark = 'kept'");
    // Empty on a machine that does not delegate control groups.
    let inodes = |pid: String| Vec::from_iter(groups(&pid).iter().map(|it| it.metadata().unwrap().ino()));
    let first_groups = inodes(value(&mut client, PID));
    cluster.refuses(
        &["endpoint", "update", MAIN, "--size=1..1024"],
        "no agent can hold the top",
    );
    cluster.0.add(&["a2"]);
    cluster.update(MAIN, &[RANGE, "--set=work_mem=9MB"]);
    for option in ["--cpus=none", "--min-memory=1MiB"] {
        cluster.refuses(
            &["endpoint", "update", MAIN, option],
            "needs both minimums and both limits",
        );
    }

    let notice =
        |text: &str| cluster.wait_for_endpoint(MAIN, text, |it| it["notices"].to_string().contains(text));
    notice("an automatic handover would also apply changed settings");
    cluster.update(MAIN, &["--unset=work_mem"]);
    wait_until("smaller buffers", || {
        cluster.run(&["audit"]).contains("ResizeBuffers")
    });
    assert_eq!(value(&mut client, SETTINGS), "64MB 768MB");
    assert_eq!(inodes(value(&mut client, PID)), first_groups);
    let size = |shown: &Value, field: &str| shown["current_size"][field].as_f64().unwrap_or_default();
    value(
        &mut client,
        "create table t with (fillfactor = 10) as select repeat('x', 700) from generate_series(1, 12800)",
    );
    value(
        &mut client,
        "select count(*) from t; select count(*) from t; select count(*) from t",
    );
    cluster.wait_for_endpoint(MAIN, "the working set", |it| size(it, "working_set_bytes") > 25e6);

    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = Stop(&is_over);
        scope.spawn(|| {
            while !is_over.load(Relaxed) {
                value(&mut client, "select count(*) from generate_series(1, 200000)");
            }
        });
        notice("for which agent a1 has no room");
        notice("--auto-move on");
        wait_until("the reason in words", || {
            let shown = cluster.0.command(&["endpoint", "show", MAIN]).output().unwrap();
            String::from_utf8_lossy(&shown.stderr).contains("has no room")
        });
        let hour = (std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600 + 12) % 24;
        cluster.update(
            MAIN,
            &[
                "--auto-move=on",
                &format!("--maintenance-window={hour}:00-{hour}:30"),
            ],
        );
        notice("waits for its maintenance window");
        cluster.update(MAIN, &["--maintenance-window=none"]);
        cluster.wait_for_endpoint(MAIN, "the top", |it| {
            it["agent"] == "a2" && size(it, "cpus") == 1.0
        });
    });
    cluster.wait_for_endpoint(MAIN, "the bottom", |it| size(it, "cpus") == 0.25);
    let pid = value(&mut client, PID);
    wait_until("the weight of the bottom", || {
        first_groups.is_empty() || matches!(limit(&pid, &["cpu.shares", "cpu.weight"]), Some(1280 | 125))
    });
    assert_eq!(value(&mut client, "show my.mark"), "kept");
    let usage: Value = serde_json::from_str(&cluster.run(&["usage", "--tenant=acme", "--json"])).unwrap();
    assert!(usage.to_string().contains("\"size_hours\":0.00"), "{usage}");

    cluster.run(&["tenant", "limits", "acme", RANGE]);
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster.run(&[
        "endpoint",
        "create",
        "own",
        "--branch=acme/dev",
        "--replica",
        "--cpus=1",
    ]);
    assert_eq!(cluster.show("acme-dev")["size"], "0.25x256MiB..1x1GiB");
    assert!(cluster.show("own")["size"].is_null());
    assert!(cluster.update("acme-dev", &["--size=2"])["min_cpus"].is_null());
    cluster.run(&["endpoint", "suspend", MAIN, "--force"]);
}
