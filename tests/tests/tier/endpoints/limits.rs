//! The limits of tenants, and the local disk of an endpoint.

use std::thread;

use lakebed_pgtest::{Installation, wait_until};
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::http_get;
use postgres::error::SqlState;
use postgres::{Client, NoTls};
use serde_json::{Value, json};

use super::{Hosted, value};
use crate::http_api::Api;

const MAIN: &str = "acme-main";
const MIB: u64 = 1 << 20;
/// Each row takes a page, and little WAL.
const WIDE: &str = "(pad char(500)) with (fillfactor = 10, autovacuum_enabled = off)";

fn fill(table: &str, mebibytes: u64) -> String {
    format!("insert into {table} select '' from generate_series(1, {mebibytes} * 128)")
}

#[track_caller]
fn assert_refused(client: &mut Client, statement: &str, limit: &str) {
    let error = client.batch_execute(statement).expect_err(statement);
    let error = error.as_db_error().expect(statement);
    assert!(
        *error.code() == SqlState::DISK_FULL && error.message().contains(limit),
        "{statement}: {error}"
    );
}

fn set_limits(cluster: &Hosted, flags: &[&str]) -> Value {
    cluster
        .json(&[&["tenant", "limits", "acme"], flags].concat())
        .remove(0)
}

/// Reads a number in the status of the compute that runs now.
fn figures(cluster: &Hosted) -> impl Fn(&str) -> Option<u64> + use<> {
    let admin = cluster.show(MAIN)["admin"].as_str().unwrap().to_owned();
    move |pointer| {
        let status: Value = serde_json::from_str(&http_get(&admin, "/v1/status")).unwrap();
        status.pointer(pointer)?.as_u64()
    }
}

#[test]
fn a_statement_fails_at_a_size_limit_and_waits_for_a_stalled_pageserver() {
    for postgres in Installation::newest().or_all_majors() {
        let controller = "default_safekeepers = 1".to_owned();
        let settings = Settings {
            controllers: 1,
            controller,
            postgres,
            flush_bytes: 64 << 20,
            ..Settings::default()
        };
        let cluster = Hosted::on(Deployment::start(settings, &["s1", "p101", "g1", "a1"]));
        // Autovacuum would change the sizes, and make the load read catalogs from the stalled pageserver.
        cluster.update(MAIN, &["--set", "shared_buffers=4MB", "--set", "autovacuum=off"]);
        // The last step needs eviction while `postgres` cannot log in.
        cluster.sql(MAIN, "create role keeper superuser login");
        cluster.update(MAIN, &["--admin-role", "keeper"]);
        limit_database_size(&cluster);
        limit_local_disk(&cluster);
        retain_wal(&cluster);
        stall_pageserver(&cluster);
    }
}

fn limit_database_size(cluster: &Hosted) {
    const LIMIT: &str = "database size limit of 40 MiB";
    cluster.sql(MAIN, &format!(
        "create table old {WIDE}; create table new {WIDE}; {}; create table emptied (n int primary key);
        create table kept as select array[n] n from generate_series(1, 0) n; create index on kept using gin (n);
        insert into kept select array[n] from generate_series(1, 5000) n;
        create table parent (n int primary key); insert into parent values (1);
        create table child (n int references parent on delete set null); insert into child select 1 from generate_series(1, 3000);
        create table audit {WIDE}; create rule audit as on delete to kept do also insert into audit select '' where old.n[1] < 50",
        fill("old", 8)
    ));
    cluster.run(&["endpoint", "suspend", MAIN, "--force"]);
    set_limits(cluster, &["--database-size", "40MiB"]);

    // The first statement after a wake is limited, and files that were never opened count.
    let client = &mut cluster.client(MAIN);
    assert_refused(client, &fill("new", 16), LIMIT);
    let size = value(
        client,
        "select sum(pg_database_size(oid)) + pg_tablespace_size('pg_global') from pg_database",
    );
    assert!(size.parse::<u64>().unwrap().abs_diff(40 * MIB) < MIB, "{size}");
    for statement in [
        "copy new from program 'seq 1000'",
        "create index on kept (n)",
        "create database copied strategy file_copy",
        "create database copied strategy wal_log",
        &format!("with hidden as ({}) delete from emptied", fill("new", 1)),
    ] {
        assert_refused(client, statement, LIMIT);
    }
    wait_until("the warnings", || {
        let doctor = cluster.command(&["doctor"]).output().unwrap().stdout;
        String::from_utf8_lossy(&doctor).contains("near its limit on database size")
    });
    assert!(
        cluster
            .process("c1")
            .metrics()
            .contains(r#"limit="database_size",endpoint="acme-main""#)
    );
    assert!(
        cluster.show(MAIN)["notices"]
            .to_string()
            .contains("database size limit")
    );
    for statement in [
        "delete from kept where n[1] <= 1000",
        "vacuum analyze kept",
        "vacuum full kept",
        "do 'begin truncate emptied; end'",
        "checkpoint",
        "drop table old",
        &fill("new", 6),
    ] {
        client.batch_execute(statement).expect(statement);
    }
    assert_refused(client, &fill("new", 4), LIMIT);

    // The branch is far over a lowered limit.
    set_limits(cluster, &["--database-size", "16MiB"]);
    let figure = figures(cluster);
    wait_until("the lowered limit", || {
        figure("/limits/database_size/allowed_bytes") == Some(16 * MIB)
    });
    for statement in [
        "cluster parent using parent_pkey",
        "with gone as (delete from parent returning n) select count(*) from gone",
        "do 'begin truncate emptied; drop table child; end'",
    ] {
        client.batch_execute(statement).expect(statement);
    }
    let insert = "insert into emptied values (1)";
    for statement in [
        format!("with gone as (delete from parent) {insert}"),
        format!("with gone as (delete from parent), hidden as ({insert}) select"),
        format!("do 'begin truncate emptied; {insert}; end'"),
        format!("do 'begin drop table missing; exception when others then {insert}; end'"),
    ] {
        assert_refused(client, &statement, "database size limit of 16 MiB");
    }
    set_limits(cluster, &["--database-size", "1GiB"]);
    wait_until("the raised limit", || {
        client.batch_execute(&fill("new", 4)).is_ok()
    });
    assert_eq!(value(client, "select count(*) from kept"), "4000");
}

fn limit_local_disk(cluster: &Hosted) {
    const LIMIT: &str = "local disk limit of 128 MiB";
    let (client, figure) = (&mut cluster.client(MAIN), figures(cluster));
    cluster.update(MAIN, &["--local-disk", "128MiB"]);
    wait_until("the limit", || {
        figure("/limits/local_disk/allowed_bytes").is_some()
    });
    value(
        client,
        &format!("create unlogged table scratch {WIDE}; create temp table own {WIDE}; set work_mem = '64kB'"),
    );
    assert_refused(client, &fill("scratch", 70), LIMIT);
    assert_refused(client, &fill("own", 1), LIMIT);
    assert_refused(
        client,
        "select count(*) from unnest(array_fill(repeat('x', 1000), '{20000}'))",
        LIMIT,
    );
    value(client, "select count(*) from generate_series(1, 100000)");
    value(client, "drop table scratch");
    value(client, &fill("own", 1));
}

/// Another file leaves less room than one segment takes.
fn retain_wal(cluster: &Hosted) {
    let client = &mut cluster.client(MAIN);
    for statement in [
        "select pg_create_physical_replication_slot('lagging', true)",
        "copy new from program 'fallocate -l 113M filler'",
        "select pg_switch_wal()",
        "select pg_logical_emit_message(true, '', ''), pg_switch_wal()",
    ] {
        client.batch_execute(statement).expect(statement);
    }
    let grow = "create table grown as select 1; drop table grown";
    wait_until("the slot to exhaust the disk", || {
        client
            .batch_execute(grow)
            .is_err_and(|error| error.code() == Some(&SqlState::DISK_FULL))
    });
    value(client, "select pg_drop_replication_slot('lagging')");
    wait_until("the removal of its WAL", || client.batch_execute(grow).is_ok());
    value(client, "copy new from program 'rm filler'");
}

/// The table becomes larger than the local disk.
fn stall_pageserver(cluster: &Hosted) {
    let (mut client, figure) = (cluster.client(MAIN), figures(cluster));
    value(
        &mut client,
        &format!("create table big {WIDE}; {}", fill("big", 1)),
    );
    cluster.process("p101").pause();
    let cancel = client.cancel_token();
    let load = thread::spawn(move || client.batch_execute(&fill("big", 150)).unwrap_err());
    let waited = || figure("/local_cache/throttled_ms").unwrap();
    let mut last = (None, waited());
    // A writer that is only slowed down waits for a second at a time.
    wait_until("the load to stand still", || {
        let size = figure("/limits/database_size/used_bytes");
        if size != last.0 {
            last = (size, waited());
        }
        waited() > last.1 + 2500
    });
    assert!(figure("/limits/local_disk/total_bytes").unwrap() <= 128 * MIB);
    cancel.cancel_query(NoTls).unwrap();
    assert_eq!(load.join().unwrap().code(), Some(&SqlState::QUERY_CANCELED));
    cluster.process("p101").resume();
    let client = &mut cluster.client(MAIN);
    value(client, "alter role postgres nologin");
    value(client, &fill("big", 70));
    assert_eq!(value(client, "select count(*) / 128 from big"), "71");
}

#[test]
fn counts_hold_under_concurrent_requests_and_block_no_repair() {
    const PATCH: &str = "PATCH /v1/tenants/acme/limits";
    let mut cluster = Hosted::start(&["a1", "a2"]);
    let api = Api(cluster.process("c1").admin.clone());
    api.expect(422, PATCH, json!({ "branches": 0 }));
    // A compute counts before a heartbeat has reported it.
    let limits = api.expect(200, PATCH, json!({ "branches": 3, "computes": 1 }));
    assert_eq!(limits["running"], json!([MAIN]));
    // Returns the names for which the command has succeeded.
    let race = |command: [&str; 2], names: Vec<String>, refusal: &str| {
        let commands = names
            .into_iter()
            .map(|name| (cluster.command(&[command[0], command[1], &name]), name));
        let threads: Vec<_> = commands
            .map(|(mut it, name)| thread::spawn(move || (it.output().unwrap(), name)))
            .collect();
        let results = threads.into_iter().map(|thread| thread.join().unwrap());
        let passed = results.filter(|(output, _)| {
            assert!(
                output.status.success() || String::from_utf8_lossy(&output.stderr).contains(refusal),
                "{output:?}"
            );
            output.status.success()
        });
        passed.map(|(_, name)| name.replace('/', "-")).collect::<Vec<_>>()
    };
    let names = (0..5).map(|n| format!("acme/b{n}")).collect();
    let created = race(["branch", "create"], names, "limit on branches");
    assert_eq!(created.len(), 2);
    let refusal = cluster.try_client(&created[0]).err().unwrap();
    assert!(
        refusal.contains("limit on running computes") && refusal.contains("53300"),
        "{refusal}"
    );
    cluster.run(&["endpoint", "suspend", MAIN, "--force"]);
    let mut started = Vec::new();
    // Both are refused if the agent is slow to confirm the suspension.
    wait_until("a start", || {
        started = race(
            ["endpoint", "start"],
            created.clone(),
            "limit on running computes",
        );
        !started.is_empty()
    });
    assert_eq!(
        (started.len(), &api.get("/v1/tenants/acme/limits")["running"]),
        (1, &json!(started))
    );

    let endpoint = &started[0];
    let other = if cluster.show(endpoint)["agent"] == "a1" {
        "a2"
    } else {
        "a1"
    };
    cluster.run(&["endpoint", "restart", endpoint, "--handover", "--to-agent", other]);
    cluster.0.take(other).kill();
    wait_until("the failover", || {
        assert!(cluster.try_run(&["endpoint", "start", MAIN]).is_err());
        let now = cluster.show(endpoint);
        now["state"] == "running" && now["agent"] != other
    });
    let lsn = cluster.sql(endpoint, "select pg_current_wal_flush_lsn()");
    cluster.run(&["restore", &endpoint.replace('-', "/"), "--at", &lsn]);
    // The previous state ran only while its passwords were read. The agent may be slow to confirm that.
    let counts_no_backup = || {
        let limits = api.get("/v1/tenants/acme/limits");
        limits["running"]
            .as_array()
            .unwrap()
            .iter()
            .all(|it| it == endpoint)
    };
    assert!((0..3).any(|_| counts_no_backup()));
    assert_eq!(cluster.sql(endpoint, "select 1"), "1");
    // No limit keeps a protected branch from waking, or the past from being read.
    cluster.run(&["branch", "protect", "acme/main"]);
    assert_eq!(cluster.sql(MAIN, "select 1"), "1");
    cluster.run(&[
        "endpoint",
        "create",
        "past",
        "--branch",
        &endpoint.replace('-', "/"),
        "--at",
        &lsn,
    ]);
    assert_eq!(cluster.sql("past", "select 1"), "1");
    let idle = created
        .iter()
        .find(|it| *it != endpoint)
        .unwrap()
        .replace('-', "/");
    cluster.run(&["branch", "delete", &idle]);
    let undeleted = cluster
        .command(&["branch", "undelete", &idle, "--as", "back"])
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&undeleted.stderr).contains("is isolated"),
        "{undeleted:?}"
    );

    let limits = set_limits(&cluster, &["--computes", "none"]);
    assert_eq!(
        limits["usage"],
        json!([{ "limit": "branches", "endpoint": null, "used": 4, "allowed": 3 }])
    );
    cluster.run(&["endpoint", "start", &idle.replace('/', "-")]);

    set_limits(&cluster, &["--branches", "none", "--local-disk", "1GiB"]);
    cluster.run(&["branch", "create", "acme/small"]);
    let limits = [MAIN, "acme-small"].map(|it| cluster.show(it)["local_disk_bytes"].as_u64());
    assert_eq!(limits, [None, Some(1 << 30)]);
}
