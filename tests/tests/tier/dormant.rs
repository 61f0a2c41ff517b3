//! Idle branches use no feeds, requests or files, and wake when they are needed.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use lakebed_pgtest::{temp_dir, wait_until};
use lakebed_tests::{Compute, Shape, Tier};
use lakebed_types::Lsn;
use serde_json::Value;
use tempfile::TempDir;

/// Longer than every period of the tier below: feed heartbeats, uploads, sweeps and idle checks.
const QUIET: Duration = Duration::from_secs(4);
const ROWS: &str = "select count(*), sum(n) from t";

/// A tier whose branches become dormant after a second and then close, and its object storage.
fn start() -> (Tier, TempDir) {
    let objects = temp_dir();
    let shape = Shape {
        store: Some((format!("file://{}", objects.path().display()), 200)),
        lease_s: 3,
        ..Shape::default()
    };
    let mut tier = Tier::without_tenant(&shape);
    for name in tier.names("pageserver") {
        let path = tier.home().join(format!("{name}.toml"));
        let text = fs::read_to_string(&path).expect("a configuration");
        let text = text.replace(
            "[pageserver]\n",
            "[pageserver]\nidle_s = 1\nflush_interval_s = 1\nopen_idle_timelines = 0\n",
        );
        fs::write(path, text).expect("a configuration");
        tier.kill_role(&name);
        tier.start_role(&name);
    }
    tier.create_tenant("test", &shape, None);
    (tier, objects)
}

fn timelines(tier: &Tier) -> Vec<Value> {
    let of = |name: &String| {
        tier.status(name)["timelines"]
            .as_array()
            .cloned()
            .expect("timelines")
    };
    tier.names("pageserver").iter().flat_map(of).collect()
}

/// The sum of a metric over its labels and over the roles with this prefix.
fn metric(tier: &Tier, roles: &str, name: &str) -> u64 {
    let text: String = tier.names(roles).iter().map(|role| tier.metrics(role)).collect();
    let lines = text.lines().filter(|line| line.starts_with(name));
    let values: Vec<u64> = lines
        .filter_map(|line| line.rsplit(' ').next()?.parse().ok())
        .collect();
    assert!(!values.is_empty(), "no metric {name}");
    values.iter().sum()
}

/// Files of timelines that the nodes have open.
fn open_files(tier: &Tier) -> Vec<PathBuf> {
    let config = format!("--config={}", tier.home().display());
    let processes = fs::read_dir("/proc")
        .expect("/proc")
        .flatten()
        .map(|entry| entry.path());
    let nodes = processes
        .filter(|path| fs::read_to_string(path.join("cmdline")).is_ok_and(|line| line.contains(&config)));
    let descriptors = nodes.flat_map(|node| fs::read_dir(node.join("fd")).into_iter().flatten().flatten());
    let files = descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok());
    let of_timeline = |file: &PathBuf| file.iter().any(|part| part == "timelines" || part == "shards");
    files.filter(of_timeline).collect()
}

/// Waits until so many timelines of shards are dormant and flushed, and there are no others.
fn wait_dormant(tier: &Tier, count: usize) {
    wait_until("all timelines to be dormant", || {
        let all = timelines(tier);
        let rests =
            |one: &Value| one["dormant"] == true && one["last_record_lsn"] == one["disk_consistent_lsn"];
        all.len() == count && all.iter().all(rests)
    });
}

/// Waits for a period without any feed, open file or request to object storage.
fn wait_silent(tier: &Tier, count: usize) {
    wait_dormant(tier, count);
    let (mut since, mut before) = (Instant::now(), 0);
    wait_until("a period without any activity", || {
        std::thread::sleep(Duration::from_millis(200));
        let requests =
            ["pageserver", "safekeeper"].map(|roles| metric(tier, roles, "blobstore_attempts_total"));
        let requests = requests.iter().sum();
        let busy = metric(tier, "safekeeper", "safekeeper_feeds ") > 0 || !open_files(tier).is_empty();
        if std::mem::replace(&mut before, requests) != requests || busy {
            since = Instant::now();
        }
        since.elapsed() >= QUIET
    });
    wait_until("all timelines to be closed and watched", || {
        timelines(tier).iter().all(|one| one["closed"] == true)
            && metric(tier, "pageserver", "lakebed_pageserver_closed_timelines") == count as u64
            && metric(tier, "safekeeper", "safekeeper_watches ") == 3 * count as u64
    });
}

/// Commits, and waits until every shard has ingested that. No read depends on it, so only a watch can wake the shards.
fn write(tier: &Tier, compute: &Compute) {
    compute.sql(&["insert into t select generate_series(1, 1000)"]);
    let flushed = compute.sql(&["select pg_current_wal_flush_lsn()"]);
    let flushed: Lsn = flushed.parse().expect("an LSN");
    wait_until("the shards to ingest a commit", || {
        let reached =
            |one: &Value| one["last_record_lsn"].as_str().and_then(|lsn| lsn.parse().ok()) >= Some(flushed);
        timelines(tier).iter().all(reached)
    });
}

#[test]
fn dormant_branches_cost_nothing_and_still_serve_everything() {
    let (mut tier, _objects) = start();
    let compute = tier.compute("main", "first");
    compute.sql(&["create table t as select generate_series(1, 1000) as n"]);
    let (early, lsn) = (compute.sql(&[ROWS]), compute.position().to_string());
    let time = "select to_char(clock_timestamp() at time zone 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')";
    let time = compute.sql(&[time]);
    write(&tier, &compute);
    let late = compute.sql(&[ROWS]);
    assert!(!open_files(&tier).is_empty());
    compute.stop();
    wait_silent(&tier, 2);

    tier.client(&["branch", "create", "head"]);
    tier.client(&["branch", "create", "by-lsn", "--at-lsn", &lsn]);
    tier.client(&["branch", "create", "by-time", "--at-time", &time]);
    tier.client(&["branch", "detach", "by-lsn"]);
    let scrubbed = tier.scrub("safekeeper-1");
    let all = scrubbed["timelines"].as_array().expect("timelines");
    assert!(
        all.iter()
            .all(|one| one["scrub"]["checked_lsn"] == one["flush_lsn"]),
        "{scrubbed}"
    );
    tier.client(&["tenant", "split", "test", "4"]);
    wait_dormant(&tier, 16);

    // The controller asks for horizons every second from now on.
    tier.client(&["tenant", "set", "test", "--window", "1s"]);
    let main = tier.branches()["main"]["timeline"].clone();
    wait_until("the history of a dormant branch to expire", || {
        let all = timelines(&tier).into_iter();
        let mut shards = all.filter(|one| one["timeline"] == main);
        shards.all(|one| one["horizon_lsn"] != one["start_lsn"])
    });
    for name in ["safekeeper-2", "pageserver-1"] {
        tier.kill_role(name);
        tier.start_role(name);
    }
    wait_silent(&tier, 16);
    for (branch, rows) in [
        ("main", &late),
        ("head", &late),
        ("by-lsn", &early),
        ("by-time", &early),
    ] {
        let compute = tier.compute(branch, &format!("on-{branch}"));
        assert_eq!(&compute.sql(&[ROWS]), rows, "{branch}");
        compute.stop();
    }
}

#[test]
fn new_wal_wakes_a_branch_whatever_happened_to_its_safekeepers() {
    let (mut tier, _objects) = start();
    let compute = tier.compute("main", "first");
    compute.sql(&["create table t (n int) with (autovacuum_enabled = false)"]);
    wait_dormant(&tier, 2);
    write(&tier, &compute);

    // Their watches are lost, and the WAL is committed before the pageservers can send them again.
    wait_dormant(&tier, 2);
    tier.names("pageserver")
        .iter()
        .for_each(|name| tier.pause_role(name));
    for name in tier.names("safekeeper") {
        tier.kill_role(&name);
        tier.start_role(&name);
    }
    compute.sql(&["insert into t values (1)"]);
    tier.names("pageserver")
        .iter()
        .for_each(|name| tier.resume_role(name));
    write(&tier, &compute);

    for name in tier.names("safekeeper") {
        wait_dormant(&tier, 2);
        tier.pause_role(&name);
        // Background WAL may have opened a feed from it just before it froze.
        wait_dormant(&tier, 2);
        let errors = metric(&tier, "pageserver", "pageserver_feed_errors_total");
        write(&tier, &compute);
        let tried = metric(&tier, "pageserver", "pageserver_feed_errors_total") - errors;
        assert_eq!(tried, 0, "no feed waits for the frozen {name}");
        tier.resume_role(&name);
    }

    // None of the former members is left to fire a watch.
    tier.add_safekeeper(4);
    tier.client(&["safekeepers", "change", "test", "main", "--to=4", "--wait=60"]);
    (1..=3).for_each(|number| tier.kill_role(&format!("safekeeper-{number}")));
    wait_dormant(&tier, 2);
    write(&tier, &compute);
    let rows = compute.sql(&[ROWS]);
    compute.kill();
    assert_eq!(tier.compute("main", "second").sql(&[ROWS]), rows);
}

#[test]
fn a_new_owner_does_not_wait_for_a_frozen_safekeeper() {
    let (mut tier, _objects) = start();
    let compute = tier.compute("main", "first");
    compute.sql(&["create table t (n int) with (autovacuum_enabled = false)"]);
    // From now on an insert needs no page from a pageserver.
    write(&tier, &compute);
    for frozen in tier.names("safekeeper") {
        wait_dormant(&tier, 2);
        tier.kill_role("pageserver-1");
        fs::remove_dir_all(tier.home().join("pageserver-1")).expect("its directory");
        tier.pause_role(&frozen);
        compute.sql(&["insert into t values (1)"]);
        let began = Instant::now();
        tier.start_role("pageserver-1");
        wait_until("both shards to be attached", || timelines(&tier).len() == 2);
        write(&tier, &compute);
        println!("caught up after {:?} without {frozen}", began.elapsed());
        assert_eq!(metric(&tier, "pageserver-1", "pageserver_feed_errors_total"), 0);
        tier.resume_role(&frozen);
    }
}
