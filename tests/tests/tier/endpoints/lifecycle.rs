//! Wakes, suspensions and what branches do to their endpoints.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Barrier;

use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::http_get;
use postgres::{Client, NoTls};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{Hosted, PASSWORD, value};

fn compute_status(cluster: &Hosted, endpoint: &str) -> Value {
    serde_json::from_str(&http_get(
        cluster.show(endpoint)["admin"].as_str().unwrap(),
        "/v1/status",
    ))
    .unwrap()
}

#[test]
fn a_hundred_connections_share_one_start_and_an_idle_endpoint_stops() {
    let cluster = Hosted::start(&["a1"]);
    cluster.sql(
        "acme-main",
        "create table t as select 1 n; create unlogged table u as select 2 n",
    );
    let created = cluster.json(&["branch", "create", "acme/Dev.1"]).remove(0);
    assert_eq!(created["endpoint"], "acme-dev-1");
    assert_eq!(
        cluster.update("acme-dev-1", &["--set=max_connections=120"])["state"],
        "suspended"
    );
    let url = created["connection"]
        .as_str()
        .unwrap()
        .replace("postgres@", &format!("postgres:{PASSWORD}@"));
    let together = Barrier::new(100);
    std::thread::scope(|scope| {
        for _ in 0..100 {
            scope.spawn(|| {
                together.wait();
                assert_eq!(value(&mut Client::connect(&url, NoTls).unwrap(), "table t"), "1");
            });
        }
    });
    assert_eq!(cluster.show("acme-dev-1")["starts"], 1);

    let mut psql = cluster.command(&[
        "psql",
        "acme/Dev.1",
        "--",
        "-XAt",
        "-d",
        "template1",
        "-c",
        "select current_database()",
    ]);
    assert_eq!(
        lakebed_pgtest::run(psql.env("PGPASSWORD", PASSWORD)),
        "template1\n"
    );

    // A connection past the gateway may hold any state.
    let port = &compute_status(&cluster, "acme-main")["postgres"]["port"];
    let direct = Client::connect(&format!("host=127.0.0.1 port={port} user=postgres"), NoTls).unwrap();
    cluster.update("acme-main", &["--idle-timeout=1s"]);
    cluster.wait_for_endpoint("acme-main", "a reason", |row| {
        row["awake_because"].to_string().contains("a direct connection")
    });
    cluster.refuses(
        &["endpoint", "suspend", "acme-main"],
        "kept awake by a direct connection",
    );
    drop(direct);
    cluster.wait_until_suspended("acme-main");
    assert_eq!(cluster.sql("acme-main", "table u"), "2");
    assert_eq!(cluster.show("acme-dev-1")["state"], "running");
}

#[test]
fn a_crashed_compute_is_restarted_and_one_started_by_hand_is_never_fenced() {
    let cluster = Hosted::start(&["a1"]);
    cluster.sql("acme-main", "create table t as select 1 n");
    let pid = compute_status(&cluster, "acme-main")["postgres"]["pid"]
        .as_i64()
        .unwrap();
    kill_process(Pid::from_raw(pid as i32).unwrap(), Signal::KILL).unwrap();
    cluster.wait_for_endpoint("acme-main", "a restart", |row| {
        row["starts"] == 2 && row["state"] == "running"
    });
    assert_eq!(cluster.sql("acme-main", "table t"), "1");

    let by_hand = cluster.compute("acme/main");
    cluster.wait_for_endpoint("acme-main", "the fence", |row| row["state"] == "failed");
    let refused = cluster.try_client("acme-main").err().unwrap();
    assert!(refused.contains("in use by a compute or wal-client"), "{refused}");
    by_hand.sql(&["update t set n = 2"]);
    by_hand.kill();
    assert_eq!(cluster.sql("acme-main", "table t"), "2");
}

#[test]
fn a_late_start_after_a_takeover_fences_the_former_agents_compute_and_no_other() {
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        faults: true,
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "p101"]);
    cluster.settings.faults = false;
    cluster.add(&["g1", "a1"]);
    let mut cluster = Hosted::on(cluster);
    cluster.update("acme-main", &["--idle-timeout=none"]);
    cluster.sql("acme-main", "create table t as select 1 n");
    cluster.0.add(&["a2"]);
    // Without this directory, a2 starts no compute.
    let (logs, aside) = (cluster.path("a2/log"), cluster.path("aside"));
    std::fs::rename(&logs, &aside).unwrap();
    std::fs::write(&logs, "").unwrap();
    // Its compute keeps running.
    cluster.process("a1").pause();
    cluster.wait_for_endpoint("acme-main", "a failed start", |row| row["state"] == "failed");

    cluster.faults("c1").set_clock_wrong(3600);
    std::fs::remove_file(&logs).unwrap();
    std::fs::rename(aside, logs).unwrap();
    wait_until("the start", || cluster.try_client("acme-main").is_ok());
    assert_eq!(cluster.sql("acme-main", "table t"), "1");

    let by_hand = cluster.compute("acme/main");
    cluster.wait_for_endpoint("acme-main", "the fence", |row| row["state"] == "failed");
    let refused = cluster.try_client("acme-main").err().unwrap();
    assert!(refused.contains("in use by a compute or wal-client"), "{refused}");
    by_hand.sql(&["update t set n = 2"]);
    cluster.process("a1").resume();
}

/// The command with which an agent has started its only compute, but for the directory `late`.
fn command_of_compute(cluster: &Hosted, agent: &str) -> Command {
    let directory = format!("--dir={}/", cluster.path(agent).display());
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let mut processes = std::fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .map(|entry| entry.path());
    let process = processes
        .find(|process| read(process.join("cmdline")).contains(&directory))
        .unwrap();
    let (arguments, variables) = (read(process.join("cmdline")), read(process.join("environ")));
    let mut arguments = arguments.split_terminator('\0');
    let variables = variables.split('\0').filter_map(|pair| pair.split_once('='));
    let mut command = Command::new(arguments.next().unwrap());
    command
        .args(arguments.filter(|argument| !argument.starts_with(&directory)))
        .arg(format!("--dir={}", cluster.path("late").display()))
        .envs(variables.filter(|(name, _)| ["LAKEBED_ASSIGNMENT", "LAKEBED_EXIT_REPORT"].contains(name)))
        .stdout(Stdio::piped());
    command
}

#[test]
fn a_compute_whose_endpoint_moves_before_its_election_does_not_serve() {
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        ..Settings::default()
    };
    let mut cluster = Hosted::on(Deployment::start(settings, &["s1", "p101", "g1", "a1"]));
    cluster.sql("acme-main", "create table t as select 1 n");
    let mut command = command_of_compute(&cluster, "a1");
    let assert_refused = |mut compute: std::process::Child| {
        let line = BufReader::new(compute.stdout.take().unwrap()).lines().next();
        assert_eq!(
            line.unwrap().unwrap(),
            r#"{"exit_reason":"REASON_ENDPOINT_MOVED"}"#
        );
        assert!(!compute.wait().unwrap().success());
    };
    cluster.run(&["endpoint", "suspend", "acme-main", "--force"]);

    cluster.process("s1").pause();
    let late = command.spawn().unwrap();
    wait_until("the compute to pass its first check", || {
        cluster.path("late/shim.so").exists()
    });
    cluster.0.take("a1").stop();
    cluster.0.add(&["a2"]);
    cluster.process("s1").resume();
    assert_refused(late);

    // One that starts even later does not fence the successor.
    let mut session = cluster.client("acme-main");
    assert_refused(command.spawn().unwrap());
    session.batch_execute("update t set n = 2").unwrap();
}

#[test]
fn reset_restore_and_undelete_keep_the_connection_string() {
    let cluster = Hosted::start(&["a1"]);
    cluster.sql("acme-main", "create table t as select 'old' v");
    let created = cluster
        .json(&["branch", "create", "acme/ci", "--ttl=1d"])
        .remove(0);
    cluster.update("acme-ci", &["--set=work_mem=7MB"]);
    let mut open = cluster.client("acme-ci");
    open.batch_execute("update t set v = 'mine'; begin; delete from t")
        .unwrap();
    cluster.sql("acme-main", "update t set v = 'new'");
    // A request that cannot succeed ends no session.
    cluster.refuses(&["branch", "reset", "acme/ci", "--keep-as=main"], "already");
    assert_eq!(value(&mut open, "select count(*) from t"), "0");
    for _ in 0..2 {
        let reset = cluster.json(&["branch", "reset", "acme/ci"]).remove(0);
        assert_eq!(
            (&reset["connection"], &reset["expires"]),
            (&created["connection"], &created["expires"])
        );
        assert_eq!(
            cluster.sql("acme-ci", "select v || current_setting('work_mem') from t"),
            "new7MB"
        );
    }
    assert!(open.simple_query("commit").is_err());
    assert_eq!(cluster.json(&["endpoint", "list"]).len(), 2);
    cluster.refuses(&["branch", "reset", "acme/main"], "has no parent");

    let before = cluster.sql("acme-ci", "select pg_current_wal_flush_lsn()");
    cluster.sql("acme-ci", "update t set v = 'mistake'");
    cluster.run(&["restore", "acme/ci", &format!("--at={before}"), "--keep-as=oops"]);
    assert_eq!(
        (
            cluster.sql("acme-ci", "table t"),
            cluster.sql("acme-oops", "table t")
        ),
        ("new".to_owned(), "mistake".to_owned())
    );

    cluster.run(&["branch", "delete", "acme/ci"]);
    cluster.run(&["branch", "create", "acme/ci", "--from=oops"]);
    assert_eq!(cluster.sql("acme-ci", "table t"), "mistake");
    cluster.run(&["branch", "delete", "acme/ci", "--purge"]);
    assert!(cluster.try_client("acme-ci").is_err());
    cluster.run(&["branch", "undelete", "acme/ci"]);
    wait_until("the endpoint to be back", || {
        cluster.try_client("acme-ci").is_ok()
    });
    assert_eq!(cluster.sql("acme-ci", "show work_mem"), "7MB");
}

#[test]
fn a_login_waits_while_the_agent_is_slow_to_read_passwords() {
    let cluster = Hosted::start(&["a1"]);
    let mut locker = cluster.client("acme-main");
    locker.batch_execute("begin; lock pg_authid").unwrap();
    std::thread::scope(|scope| {
        // Longer than the timeouts of the two lookups in a login.
        scope.spawn(|| locker.batch_execute("select pg_sleep(8); commit").unwrap());
        assert_eq!(cluster.try_client("acme-main").err(), None);
    });
}
