//! One read-only connection string for the readers of a branch.

use std::collections::BTreeSet;

use lakebed_pgtest::wait_until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::{Hosted, value};
use crate::http_api::Api;

const READ_ONLY: &str = "acme-main-ro";
const POOLED: &str = "acme-main-ro-pooler";
const POSTMASTER: &str = "select split_part(pg_read_file('postmaster.pid'), E'\\n', 1)";

/// The postmasters that four concurrent sessions reach.
fn reached(cluster: &Hosted, name: &str) -> BTreeSet<String> {
    let mut sessions = [name; 4].map(|name| cluster.client(name));
    sessions
        .iter_mut()
        .map(|session| value(session, POSTMASTER))
        .collect()
}

struct Paused(Pid);

impl Drop for Paused {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}

#[test]
fn sessions_are_spread_and_avoid_readers_that_lag_are_paused_or_are_dead() {
    let mut cluster = Hosted::start(&["a1"]);
    cluster.sql("acme-main", "create table t as select 1 as n");
    cluster.update(
        "acme-main",
        &[
            "--readers=3",
            "--max-lag=1s",
            "--pool-size=2",
            "--hang-timeout=none",
        ],
    );
    wait_until("the load to wake all readers", || {
        reached(&cluster, READ_ONLY).len() == 3
    });
    cluster.0.add(&["a2"]);
    let [first, second, third] = ["acme-main-ro-1", "acme-main-ro-2", "acme-main-ro-3"];
    wait_until("the move", || {
        cluster
            .try_run(&["endpoint", "restart", third, "--handover", "--to-agent=a2"])
            .is_ok()
    });
    let pids = [first, second, third].map(|name| cluster.sql(name, POSTMASTER));
    wait_until("the pools to be used", || {
        reached(&cluster, POOLED) == pids.clone().into()
    });

    let mut pooled = cluster.client(POOLED);
    let own = value(&mut pooled, POSTMASTER);
    let error = pooled.batch_execute("insert into t values (0)").unwrap_err();
    assert_eq!(error.code().unwrap().code(), "25006");
    cluster.sql(second, "select pg_wal_replay_pause()");
    wait_until("lag", || {
        cluster.sql("acme-main", "insert into t values (2)");
        cluster.show(second)["lag_seconds"].as_f64() > Some(1.5)
    });
    assert!(!reached(&cluster, READ_ONLY).contains(&pids[1]));
    for _ in 0..6 {
        assert_eq!(value(&mut pooled, POSTMASTER), own);
    }
    drop(pooled);
    cluster.sql(second, "select pg_wal_replay_resume()");
    wait_until("its return", || reached(&cluster, READ_ONLY).contains(&pids[1]));

    // Without a controller nothing is repaired, and the gateway has only its cache.
    cluster.0.stop("c1");
    let pid = |text: &str| Pid::from_raw(text.parse().unwrap()).unwrap();
    let paused = Paused(pid(&pids[1]));
    kill_process(paused.0, Signal::STOP).unwrap();
    cluster.process("a2").signal_host(Signal::KILL);
    for name in [READ_ONLY, POOLED] {
        assert_eq!(reached(&cluster, name), [pids[0].clone()].into());
    }
}

#[test]
fn the_read_only_name_follows_its_branch_and_its_access_rules() {
    let mut cluster = Hosted::start(&["a1"]);
    let api = Api(cluster.process("c1").admin.clone());
    let (name, string) = ("acme-dev-ro", ["connection-string", "acme/dev", "--read-only"]);
    let is_refused =
        |cluster: &Hosted, text: &str| cluster.try_client(name).is_err_and(|error| error.contains(text));
    cluster.sql("acme-main", "create table t as select 1 as n");
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster.sql("acme-dev", "update t set n = 2");
    cluster.refuses(&string, "has no readers");
    assert!(is_refused(&cluster, "does not exist"));

    let shown = api.expect(
        200,
        "PATCH /v1/endpoints/acme-dev",
        json!({ "readers": 1, "idle_policy": "park", "pool_size": 1 }),
    );
    let connection = &shown["read_only_connection"];
    assert!(connection.as_str().unwrap().ends_with(name), "{shown}");
    assert_eq!(cluster.json(&string)[0]["connection"], *connection);
    assert_eq!(
        api.get("/v1/endpoints/acme-dev/connection-string?read_only=true")["connection"],
        *connection
    );
    assert_eq!(cluster.show("acme-dev-ro-1")["reader_of"], "acme-dev");
    cluster.refuses(&["endpoint", "delete", "acme-dev-ro-1"], "is a reader of");
    cluster.refuses(
        &["endpoint", "update", "acme-dev-ro-1", "--allow=10.0.0.0/8"],
        "is a reader of",
    );
    cluster.refuses(
        &["endpoint", "create", name, "--branch=acme/main", "--replica"],
        "already exists",
    );

    let mut sessions = [name, "acme-dev-ro-pooler"].map(|name| cluster.client(name));
    wait_until("the update", || value(&mut sessions[0], "table t") == "2");
    cluster.run(&["endpoint", "restart", "acme-dev-ro-1", "--handover"]);
    for session in &mut sessions {
        assert_eq!(value(session, "table t"), "2");
    }
    let [mut parked, _pooled] = sessions;
    let mut moved = cluster.client(name);
    cluster.run(&["endpoint", "suspend", "acme-dev-ro-1"]);
    assert_eq!(value(&mut parked, "table t"), "2");
    cluster.run(&["endpoint", "suspend", "acme-dev-ro-1"]);
    let crashed = cluster.sql(name, POSTMASTER);
    let starts = || cluster.show("acme-dev-ro-1")["starts"].as_u64();
    let before = starts();
    kill_process(Pid::from_raw(crashed.parse().unwrap()).unwrap(), Signal::KILL).unwrap();
    wait_until("the next compute", || starts() > before);
    let mut survivor = cluster.client(name);
    assert!(parked.batch_execute("table t").is_err(), "it missed the crash");
    cluster.run(&["endpoint", "restart", "acme-dev-ro-1", "--handover"]);
    assert_eq!(value(&mut survivor, "table t"), "2");
    cluster.0.add(&["a2"]);
    for to in ["--to-agent=a2", "--to-agent=a1"] {
        wait_until("the move", || {
            cluster
                .try_run(&["endpoint", "restart", "acme-dev-ro-1", "--handover", to])
                .is_ok()
        });
    }
    assert!(moved.batch_execute("table t").is_err(), "a move hid the crash");
    assert_eq!(value(&mut survivor, "table t"), "2");
    cluster.run(&["branch", "reset", "acme/dev"]);
    assert!(survivor.batch_execute("table t").is_err());
    cluster.run(&["branch", "rename", "acme/dev", "staging"]);
    assert_eq!(cluster.sql(name, "table t"), "1");

    cluster.update("acme-dev", &["--allow=10.0.0.0/8"]);
    wait_until("the new rule", || {
        is_refused(&cluster, "does not allow connections")
    });
    assert_eq!(
        cluster.update("acme-dev", &["--readers=0"])["read_only_connection"],
        Value::Null
    );
    wait_until("the end of the name", || is_refused(&cluster, "does not exist"));
    assert_eq!(cluster.json(&["endpoint", "list"]).len(), 2);
}
