//! A standby's warmer, on isolated agents with TLS and an encrypted tenant with data checksums.

use std::collections::BTreeMap;
use std::fs;

use lakebed_pgtest::{Cluster, InitOptions, Installation, wait_until};
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::lakebed;
use lakebed_tests::recorder::{Recorder, TABLE};
use postgres::{Client, NoTls};
use rustix::process::{Pid, Signal, kill_process};

use crate::endpoints::{Hosted, PASSWORD, value};
use crate::security::neighbours::in_sandbox;
use crate::security::node_status;

const MAIN: &str = "acme-main";
/// Of the table `unchanged`, which only the primary's list leads to.
const PAGES: u64 = 2000;
/// The logged files of `work` and `copy`. They are read from another database, so that no query changes them.
/// `pd_prune_xid` is a hint that depends on when a page was fetched, and the checksum covers it.
const DIGESTS: &str = r"
    with files as materialized (
        select directory || name as path, pg_read_binary_file(directory || name) as content
        from unnest(array['base/50000/', 'base/50001/']) directory, pg_ls_dir(directory) name
        where name || '_init' not in (select pg_ls_dir(directory)) and name ~ '^\d+$')
    select path || ':' || block, md5(substr(content, block * 8192 + 1, 8) || substr(content, block * 8192 + 11, 10)
        || substr(content, block * 8192 + 25, 8168))
    from files, generate_series(0, length(content) / 8192 - 1) block";

fn start(postgres: Installation, first_user: u32) -> Hosted {
    let settings = Settings {
        controllers: 1,
        tls: Some("require"),
        postgres: postgres.clone(),
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "s2", "s3", "p101", "g1"]);
    for (agent, first) in [("a1", first_user), ("a2", first_user + 8)] {
        cluster.settings.agent = format!(
            "pg_bin = '{}'\nmax_computes = 7\nkept_files_bytes = '1GiB'\nsettings = ['autovacuum=off', 'work_mem=128MB', 'jit=off']\n\
             [agent.isolation]\nfirst_user_id = {first}\nuser_ids = 8",
            postgres.bin_dir.display()
        );
        // Other tests compete for the processors.
        cluster.set_variable(agent, "LAKEBED_STANDBY_WAIT", "20s");
        cluster.add(&[agent]);
    }
    let source = Cluster::init_with(
        &postgres,
        &InitOptions {
            data_checksums: true,
            ..InitOptions::default()
        },
    );
    let key = lakebed(&["key", "generate", cluster.path("key").to_str().unwrap()]);
    cluster.import_tenant(
        "acme",
        &source.data_dir(),
        &["--shards=2", &format!("--encryption-key={key}")],
    );
    let generated = cluster.json(&["endpoint", "password", MAIN]).remove(0);
    let mut client = Client::connect(generated["connection"].as_str().unwrap(), NoTls).unwrap();
    value(&mut client, &format!("alter role postgres password '{PASSWORD}'"));
    Hosted(cluster)
}

fn url(cluster: &Hosted, database: &str) -> String {
    cluster
        .url_at("g1", MAIN)
        .replace("/postgres?", &format!("/{database}?"))
}

/// Runs each statement in a transaction of its own, and returns the last result.
fn run(cluster: &Hosted, database: &str, statements: &str) -> String {
    let mut client = Client::connect(&url(cluster, database), NoTls).unwrap();
    statements
        .split(';')
        .fold(String::new(), |_, statement| value(&mut client, statement))
}

/// Returns the standby's agent.
fn wait_until_warm(cluster: &Hosted) -> String {
    wait_until("a warm standby", || {
        let endpoint = cluster.show(MAIN);
        let standby = &endpoint["standby_status"];
        standby["state"] == "warm"
            && standby["agent"] != endpoint["agent"]
            && standby["cached_bytes"].as_u64() > Some(PAGES * 8192)
    });
    cluster.show(MAIN)["standby_status"]["agent"]
        .as_str()
        .unwrap()
        .to_owned()
}

/// The only child of an agent.
fn warmer(cluster: &Hosted, agent: &str) -> Pid {
    let threads = fs::read_dir(format!("/proc/{}/task", cluster.process(agent).id()))
        .unwrap()
        .flatten();
    let children: String = threads
        .filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok())
        .collect();
    Pid::from_raw(children.trim().parse().unwrap()).unwrap()
}

fn field(text: &str, name: &str) -> String {
    let found = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
    found.unwrap_or_else(|| panic!("no {name} in {text}")).to_owned()
}

fn process_status(process: Pid, name: &str) -> String {
    field(
        &fs::read_to_string(format!("/proc/{}/status", process.as_raw_nonzero())).unwrap(),
        name,
    )
}

fn metric(cluster: &Hosted, endpoint: &str, name: &str) -> u64 {
    gauge(cluster, endpoint, &format!("{name}_total"))
}

fn gauge(cluster: &Hosted, endpoint: &str, name: &str) -> u64 {
    let socket = cluster
        .sql(endpoint, "show data_directory")
        .replace("/data", "/admin.sock");
    let text = lakebed_pgtest::run(std::process::Command::new("curl").args([
        "-sf",
        "--unix-socket",
        &socket,
        "localhost/metrics",
    ]));
    field(&text, &format!("lakebed_compute_{name} ")).parse().unwrap()
}

/// Compares every page of both databases with a new branch's, which come from the pageserver.
fn check_pages(cluster: &Hosted, agent: &str, branch: &str) {
    assert_eq!(cluster.show(MAIN)["agent"], agent);
    let read = |endpoint: &str| {
        let rows = cluster.client(endpoint).query(DIGESTS, &[]).unwrap();
        let digests: BTreeMap<String, String> = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
        (digests, metric(cluster, endpoint, "pages_received"))
    };
    let (adopted, warm) = read(MAIN);
    cluster.run(&["branch", "create", &format!("acme/{branch}")]);
    let (served, cold) = read(&format!("acme-{branch}"));
    cluster.run(&["branch", "delete", &format!("acme/{branch}"), "--yes"]);
    let log = fs::read_to_string(cluster.path(agent).join("log/compute-acme@main.log")).unwrap();
    log.lines()
        .filter(|line| line.contains("standby"))
        .for_each(|line| println!("{line}"));
    println!(
        "{branch}: {} pages compared; {warm} fetched, and {cold} without a standby",
        served.len()
    );
    let differing = Vec::from_iter(
        served
            .keys()
            .filter(|page| adopted.get(*page) != served.get(*page)),
    );
    assert!(
        differing.is_empty() && adopted.len() == served.len(),
        "{differing:?}"
    );
    assert!(warm < cold / 2 && metric(cluster, MAIN, "pages_adopted") > PAGES);
    assert_eq!(metric(cluster, MAIN, "kept_pages_differing"), 0);
    // Postgres verifies the checksums. A build without contrib reads only the tables.
    let available = "select count(*) from pg_available_extensions where name = 'pg_prewarm'";
    let read_all = if run(cluster, "work", available) == "1" {
        "create extension if not exists pg_prewarm;
         select sum(pg_prewarm(oid)) from pg_class where relkind in ('r', 'i', 'S', 't')"
    } else {
        "analyze"
    };
    run(cluster, "work", read_all);
}

fn change(cluster: &Hosted) {
    run(cluster, "work", "update t set n = n + 1 where id % 7 = 0; delete from t where id > 3000; vacuum t;
         insert into t select id, id from generate_series(3001, 5000) id;
         drop table if exists other; create table other (id serial primary key, n int);
         begin; insert into other (n) select n from t; rollback; truncate other; insert into other (n) select n from t;
         vacuum full other; vacuum freeze other; insert into unlogged select n from t");
    // The files of the new database have the same names.
    run(
        cluster,
        "postgres",
        "drop database if exists copy; create database copy oid 50001 strategy file_copy",
    );
    run(
        cluster,
        "copy",
        "create table t as select generate_series(1, 1000); analyze pg_class",
    );
}

fn fail_over_and_back(postgres: Installation, first_user: u32) {
    let cluster = start(postgres, first_user);
    run(&cluster, "postgres", "create database work oid 50000");
    let schema = format!(
        "{TABLE}; create unlogged table unlogged (n int);
         create table unchanged with (fillfactor = 10) as select repeat('x', 900) from generate_series(1, {PAGES});
         create table t as select id, id n from generate_series(1, 5000) id;
         create index on t (id); create index on t using hash (n); create index on t using gin ((array[n]))"
    );
    run(&cluster, "work", &schema);
    let recorder = Recorder::start(&url(&cluster, "work"), 1, 0);
    change(&cluster);
    cluster.sql(MAIN, "alter system set shared_preload_libraries = absent");
    cluster.update(MAIN, &["--standby", "on"]);
    wait_until("the check of the standby's host", || {
        let standby = &cluster.show(MAIN)["standby_status"];
        standby["state"] == "failed" && standby["message"].to_string().contains("is not installed")
    });
    cluster.sql(MAIN, "alter system reset shared_preload_libraries");
    let second = wait_until_warm(&cluster);
    let first = cluster.show(MAIN)["agent"].as_str().unwrap().to_owned();
    let warmer = warmer(&cluster, &second);
    let replay_limits = || {
        node_status(&cluster, "p101")["replay_limits"]
            .as_array()
            .unwrap()
            .len()
    };
    wait_until("the pageserver to flush early", || replay_limits() == 1);

    // One of them is the warmer's source.
    for safekeeper in ["s1", "s2", "s3"] {
        cluster.process(safekeeper).pause();
        let cached = || {
            cluster.show(MAIN)["standby_status"]["cached_bytes"]
                .as_u64()
                .unwrap()
        };
        let before = cached();
        run(
            &cluster,
            "work",
            &format!("create table {safekeeper} with (fillfactor = 10) as table unchanged limit 200"),
        );
        wait_until("the replay", || cached() >= before + 200 * 8192);
        cluster.process(safekeeper).resume();
    }
    kill_process(warmer, Signal::STOP).unwrap();
    wait_until("the report of a frozen warmer", || {
        let standby = &cluster.show(MAIN)["standby_status"];
        standby["state"] == "warming" && standby["message"] == "the warmer is slow to respond"
    });
    kill_process(warmer, Signal::CONT).unwrap();
    cluster.refuses(&["endpoint", "suspend", MAIN], "--idle-timeout 5m --standby off");
    change(&cluster);
    wait_until_warm(&cluster);
    let peak_kib: u64 = process_status(warmer, "VmHWM:").parse().unwrap();
    println!("the warmer's peak memory: {peak_kib} KiB");
    assert!(peak_kib < 128 << 10);

    // The warmer misses the last changes, and delays none of them.
    kill_process(warmer, Signal::STOP).unwrap();
    run(
        &cluster,
        "work",
        "update t set n = 0 where id < 500; delete from t where id > 4500; vacuum t; drop table s1",
    );
    cluster.process(&first).signal_host(Signal::STOP);
    cluster.process("s1").pause();
    wait_until("the signal to take over", || {
        !process_status(warmer, "ShdPnd:").trim_matches('0').is_empty()
    });
    kill_process(warmer, Signal::CONT).unwrap();
    wait_until("the failover", || cluster.try_client(MAIN).is_ok());
    cluster.process("s1").resume();
    cluster.process(&first).signal_host(Signal::CONT);
    let record = recorder.stop();
    check_pages(&cluster, &second, "failover");
    let stored = run(&cluster, "work", "select count(*) from recorded")
        .parse()
        .unwrap();
    assert!(
        stored > 0 && (record.acknowledged..=record.attempted).contains(&stored),
        "{stored} of {record:?}"
    );

    assert_eq!(wait_until_warm(&cluster), first);
    change(&cluster);
    cluster.run(&["endpoint", "restart", MAIN, "--handover", "--to-agent", &first]);
    assert_eq!(cluster.sql(MAIN, "select 1"), "1");
    check_pages(&cluster, &first, "handover");
    assert_eq!(run(&cluster, "work", "select count(*) from unlogged"), "5000");

    let files = cluster
        .path(&wait_until_warm(&cluster))
        .join("computes/acme@main/standby");
    assert!(files.exists());
    cluster.update(MAIN, &["--standby", "off"]);
    wait_until("the deletion of the standby's files", || !files.exists());
    wait_until("the usual flushes", || replay_limits() == 0);

    // Without a standby, a move warms a cache that is large enough.
    run(
        &cluster,
        "postgres",
        "create table large with (fillfactor = 10) as select repeat('x', 900) from generate_series(1, 8200); checkpoint",
    );
    wait_until("a large cache", || {
        gauge(&cluster, MAIN, "local_cache_bytes") > 64 << 20
    });
    cluster.run(&["endpoint", "restart", MAIN, "--handover", "--to-agent", &second]);
    assert_eq!(cluster.sql(MAIN, "select count(*) from large"), "8200");
    assert!(metric(&cluster, MAIN, "pages_adopted") > 0);
    assert_eq!(metric(&cluster, MAIN, "kept_pages_differing"), 0);
}

#[test]
fn a_primary_adopts_the_pages_of_its_standby() {
    in_sandbox(|first_user| {
        for postgres in Installation::newest().or_all_majors() {
            fail_over_and_back(postgres, first_user);
        }
    });
}
