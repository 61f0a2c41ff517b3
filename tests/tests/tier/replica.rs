//! Read replicas: at a fixed LSN, and following the branch through open transactions, restarts and failures.

mod feedback;

use std::process::Stdio;

use lakebed_pgtest::{Installation, is_full_run, temp_dir, wait_until};
use lakebed_tests::followers::Followers;
use lakebed_tests::{Compute, Tier};
use lakebed_types::Lsn;
use postgres::Client;
use postgres::error::SqlState;
use serde_json::json;

use crate::differential::observe::{connect, execute};
use crate::followers::{import, small_segments};

const FOLLOW: &[&str] = &["--replica"];
const PREPARED: &[&str] = &["--set=max_prepared_transactions=2", "--set=autovacuum=off"];
/// The locks that replay holds.
pub(crate) const LOCKS: &str = "select distinct database, relation from pg_locks \
                                where mode = 'AccessExclusiveLock' and locktype = 'relation' order by 1, 2";

fn tier_of(postgres: &Installation) -> Tier {
    import(&small_segments(postgres))
}

/// Recovery differs between major versions, so even a default run includes those between the oldest and the newest.
fn on_every_major(test: impl Fn(&Installation) + Sync) {
    Installation::each(&test);
    if !is_full_run() {
        for postgres in [(16, 16), (17, 10), (18, 7)].map(|(major, minor)| Installation::need(major, minor)) {
            println!("Postgres {postgres}");
            test(&postgres);
        }
    }
}

fn replay_lsn(replica: &Compute) -> Lsn {
    let status = replica.status();
    status["replica"]["replay_lsn"]
        .as_str()
        .expect("an LSN")
        .parse()
        .expect("an LSN")
}

/// Waits until a replica shows everything that the primary has flushed.
pub(crate) fn catch_up(replica: &Compute, primary: &Compute) {
    let end = primary.sql(&["select pg_logical_emit_message(true, 'replica', '')"]);
    let end: Lsn = end.parse().expect("an LSN");
    wait_until(&format!("the replica to replay {end}"), || {
        replay_lsn(replica) >= end
    });
}

fn assert_follows(replica: &Compute, primary: &Compute, query: &str) {
    catch_up(replica, primary);
    assert_eq!(replica.sql(&[query]), primary.sql(&[query]), "{query}");
}

fn refusal(session: &mut Client, sql: &str) -> postgres::error::DbError {
    let error = session.batch_execute(sql).expect_err(sql);
    error
        .as_db_error()
        .unwrap_or_else(|| panic!("{sql}: {error}"))
        .clone()
}

fn assert_stays_read_only(replica: &Compute) {
    let mut session = replica.connection();
    for sql in [
        "insert into t values (0)",
        "create temp table scratch ()",
        "select txid_current()",
    ] {
        let error = refusal(&mut session, sql);
        assert!(
            ["read-only", "recovery"]
                .iter()
                .any(|why| error.message().contains(why)),
            "{error}"
        );
    }
    for sql in ["select pg_promote()", "alter system set work_mem = '1GB'"] {
        let error = refusal(&mut session, sql);
        assert!(error.message().contains("Read-only file system"), "{error}");
    }
    let promote = || {
        let mut pg_ctl = replica.program("pg_ctl");
        pg_ctl
            .args(["promote", "--no-wait", "-D"])
            .arg(replica.data_dir());
        pg_ctl.output().expect("pg_ctl").status.success()
    };
    assert!(!promote());
    // Without the link, pg_ctl creates the file and signals the postmaster, which must not see it.
    std::fs::remove_file(replica.data_dir().join("promote")).expect("the link");
    assert!(promote());
    assert_eq!(
        replica.sql(&["select pg_is_in_recovery() from pg_sleep(0.3)"]),
        "t"
    );
    assert!(!replica.postgres_log().contains("promote request"));
}

#[test]
fn a_fixed_replica_shows_one_lsn_or_time_and_cannot_write() {
    Installation::need(16, 16).or_each(|postgres| {
        const SUM: &str = "select count(*), sum(i) from t";
        let tier = tier_of(postgres);
        let primary = tier.compute_with("main", "primary", PREPARED);
        primary.sql(&["create table t as select generate_series(1, 1000) i"]);
        let time = primary.sql(&["select clock_timestamp()"]);
        let mut open = primary.connection();
        execute(&mut open, "begin; delete from t where i > 500");
        primary.sql(&[
            "begin; insert into t values (7); prepare transaction 'p'",
            "insert into t values (1)",
        ]);
        let (lsn, expected) = (primary.position(), primary.sql(&[SUM]));
        execute(&mut open, "commit");
        primary.sql(&["commit prepared 'p'"]);
        tier.client(&["branch", "create", "child"]);

        // Before the child's own history, and inside a record.
        let replica = tier.compute_with("child", "fixed", &[&format!("--at-lsn={}", Lsn(lsn.0 + 9))]);
        assert_eq!(replica.sql(&[SUM]), expected);
        assert_eq!(
            replica.sql(&["select pg_last_wal_replay_lsn()"]).parse().ok(),
            Some(lsn)
        );
        let status =
            json!({"mode": "fixed", "replay_lsn": lsn.to_string(), "lag_bytes": null, "lag_seconds": null});
        assert_eq!(replica.status()["replica"], status);
        assert_stays_read_only(&replica);
        replica.stop();

        let replica = tier.compute_with("child", "fixed", &[&format!("--at-time={time}")]);
        assert_eq!(replica.sql(&[SUM]), "1000|500500");
        replica.stop();
        // The last record spans several WAL segments.
        let lsn = primary.sql(&["select pg_logical_emit_message(true, '', repeat('x', 3000000))"]);
        let replica = tier.compute_with("main", "fixed", &[&format!("--at-lsn={lsn}")]);
        assert_eq!(replica.sql(&[SUM]), primary.sql(&[SUM]));
        replica.stop();
        for (arguments, expected) in [
            (&["--at-lsn=FF/0"][..], "is after the committed WAL"),
            (&["--at-lsn=0/8"], "is before the history"),
            (&["--at-time=2001-01-01 00:00:00+00"], "is before the history"),
            (&["--at-lsn=0/8", "--replica"], "only one of"),
        ] {
            let error = Compute::try_start(
                postgres,
                &tier.connect("main"),
                &tier.home().join("refused"),
                arguments,
            );
            let error = error.expect_err("no replica");
            let reported = error.lines().rfind(|line| line.contains("error: "));
            assert!(reported.is_some_and(|line| line.contains(expected)), "{error}");
        }
        primary.sql(&["insert into t values (2)"]);
        assert_eq!(primary.status()["term"], 1);
    });
}

#[test]
fn a_replica_starts_amid_open_transactions_as_a_stock_standby_sees_them() {
    on_every_major(|postgres| {
        const ROWS: &str = "select count(*), sum(i) from t";
        let tier = tier_of(postgres);
        let primary = tier.compute_with("main", "primary", PREPARED);
        primary.sql(&[
            "create table t (i int); create table early (); create table late (); create table prepared ()",
            "alter system set max_prepared_transactions = 2",
        ]);
        let followers = Followers::attach(postgres, &primary, true);
        let (mut old, mut young) = (primary.connection(), primary.connection());
        // More than a standby has room for, every tenth of them aborted.
        execute(
            &mut old,
            "begin; alter table early add i int; do $$ begin for n in 1..10000 loop \
             begin insert into t values (n); perform 1 / (n % 10); exception when division_by_zero then end; end loop; end $$",
        );
        primary.sql(&[
            "begin; savepoint a; insert into t values (-1); alter table prepared add i int; prepare transaction 'p'",
            "checkpoint",
            "insert into t select 0 from generate_series(1, 100)",
            "select pg_logical_emit_message(true, '', repeat('x', 1000000))",
            "checkpoint",
        ]);
        execute(
            &mut young,
            "begin; savepoint a; lock late; insert into t values (-5)",
        );
        // A row lock and an update by different transactions make multixacts.
        execute(&mut young, "select from t where i = 0 for key share");
        execute(&mut old, "update t set i = 2 where i = 0");
        followers.catch_up(&primary);
        primary.sql(&["select pg_switch_wal()"]);

        let replica = tier.compute_with("main", "replica", FOLLOW);
        let compare = |replica: &Compute, locks: usize| {
            for query in [ROWS, LOCKS] {
                let stock = execute(&mut connect(&followers.standby), query);
                assert_eq!(execute(&mut replica.connection(), query), stock, "{query}");
            }
            assert_eq!(replica.sql(&[LOCKS]).lines().count(), locks);
        };
        compare(&replica, 3);
        let blocked = refusal(&mut replica.connection(), "set lock_timeout = 20; table early");
        assert_eq!(blocked.code(), &SqlState::LOCK_NOT_AVAILABLE);
        let mut reader = replica.connection();
        execute(&mut reader, "begin isolation level repeatable read");
        let before = execute(&mut reader, ROWS);
        execute(&mut old, "savepoint b; insert into t values (1); commit");
        execute(&mut young, "rollback");
        followers.catch_up(&primary);
        catch_up(&replica, &primary);
        compare(&replica, 1);
        assert_eq!(execute(&mut reader, ROWS), before);
        drop(reader);
        assert_stays_read_only(&replica);
        let mut receiver = replica.program("pg_receivewal");
        let archive = temp_dir();
        let received = receiver
            .args(["--no-loop", "-D"])
            .arg(archive.path())
            .output()
            .expect("pg_receivewal");
        assert!(
            String::from_utf8_lossy(&received.stderr).contains("Read-only file system"),
            "{received:?}"
        );

        // Only the prepared transaction survives a stop.
        primary.stop();
        let second = tier.compute_with("main", "second", FOLLOW);
        compare(&second, 1);
        let primary = tier.compute_with("main", "primary", PREPARED);
        primary.sql(&["commit prepared 'p'"]);
        for replica in [replica, second] {
            assert_follows(&replica, &primary, ROWS);
            assert_eq!(replica.sql(&[LOCKS]), "");
            replica.stop();
        }
    });
}

#[test]
fn a_replica_follows_through_restarts_and_safekeeper_failures() {
    const ROWS: &str = "select count(*), sum(i) from t";
    const INSERT: &str = "insert into t select generate_series(1, 3000)";
    let mut tier = tier_of(&Installation::newest());
    let primary = tier.compute("main", "primary");
    primary.sql(&[
        "create table t (i int)",
        INSERT,
        "create unlogged table u as table t",
    ]);
    let mut open = primary.connection();
    execute(&mut open, "begin; delete from t; lock t");
    primary.sql(&["checkpoint"]);
    tier.client(&["branch", "create", "child"]);
    primary.kill();

    // The child has never had a compute, and the parent's open transaction is not its own.
    let mut replica = tier.compute_with("child", "replica", FOLLOW);
    assert_eq!(replica.sql(&[ROWS]), "3000|4501500");
    let files = std::fs::read_dir(replica.data_dir().join("base/1")).expect("template1");
    assert!(files.count() < 10, "the start listed every relation");
    let primary = tier.compute("child", "primary");
    primary.sql(&[INSERT, "insert into u table t"]);
    primary.stop();
    let primary = tier.compute("child", "primary");
    let mut open = primary.connection();
    execute(&mut open, "begin; truncate t");
    catch_up(&replica, &primary);
    primary.kill();
    let primary = tier.compute_with("child", "primary", &["--prewarm=on"]);
    assert_follows(&replica, &primary, ROWS);

    for name in tier.names("safekeeper") {
        tier.pause_role(&name);
        primary.sql(&[INSERT]);
        assert_follows(&replica, &primary, ROWS);
        tier.resume_role(&name);
        tier.kill_role(&name);
        primary.sql(&[INSERT]);
        assert_follows(&replica, &primary, ROWS);
        tier.start_role(&name);
    }
    let walreceiver = replica.sql(&["select pid from pg_stat_wal_receiver"]);
    let pid =
        rustix::process::Pid::from_raw(walreceiver.parse().expect("a process ID")).expect("a process ID");
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("a signal");
    primary.sql(&[INSERT]);
    assert_follows(&replica, &primary, ROWS);

    replica.sql(&["select pg_wal_replay_pause()"]);
    primary.sql(&[INSERT]);
    let lag = |name: &str| replica.status()["replica"][name].as_f64().expect("a number");
    wait_until("the lag to show", || {
        lag("lag_bytes") > 100_000.0 && lag("lag_seconds") > 0.2
    });
    assert!(
        replica
            .sidecar
            .metrics()
            .contains("\nlakebed_compute_replica_lag_seconds ")
    );
    replica.sql(&["select pg_wal_replay_resume()"]);
    wait_until("the lag to end", || {
        lag("lag_bytes") == 0.0 && lag("lag_seconds") == 0.0
    });

    primary.sql(&["alter system set work_mem = '7MB'"]);
    wait_until("the setting to arrive", || {
        replica.sql(&["show work_mem"]) == "7MB"
    });
    primary.stop();
    let primary = tier.compute_with("child", "primary", &["--set=max_connections=150"]);
    primary.sql(&[INSERT]);
    assert_eq!(replica.sidecar.wait().code(), Some(75));
    assert!(
        replica
            .sidecar
            .log()
            .contains("the primary raised max_connections to 150")
    );
    let mut replica = tier.compute_with("child", "replica", &["--replica", "--prewarm=on"]);
    wait_until("prewarming to end", || {
        replica.status()["prewarm"]["state"] == "done"
    });
    assert!(replica.status()["prewarm"]["pages_fetched"].as_u64() > Some(0));
    assert_follows(&replica, &primary, ROWS);
    assert_eq!(replica.sql(&["show max_connections"]), "150");
    primary.stop();
    tier.client(&["branch", "delete", "child"]);
    assert_eq!(replica.sidecar.wait().code(), Some(75));
}

#[test]
fn a_replica_keeps_copied_databases_and_tablespaces_in_its_own_directory() {
    for postgres in &Installation::newest().or_all_majors() {
        let tier = tier_of(postgres);
        let primary = tier.compute("main", "primary");
        primary.sql(&["create database source"]);
        execute(
            &mut primary.connection_to("source"),
            "create table t as select generate_series(1, 5000) i",
        );
        let first = tier.compute_with("main", "first", FOLLOW);
        let location = temp_dir();
        primary.sql(&[
            &format!(
                "create tablespace elsewhere location '{}'",
                location.path().display()
            ),
            "create database copy template source strategy file_copy tablespace elsewhere",
            "drop database source",
        ]);
        let second = tier.compute_with("main", "second", FOLLOW);
        execute(
            &mut primary.connection_to("copy"),
            "delete from t where i > 4000; checkpoint",
        );
        for replica in [&first, &second] {
            catch_up(replica, &primary);
            assert_eq!(
                execute(&mut replica.connection_to("copy"), "select count(*) from t")[0],
                "4000"
            );
            let mut spaces = std::fs::read_dir(replica.data_dir().join("pg_tblspc")).expect("pg_tblspc");
            let space = spaces.next().expect("a tablespace").expect("an entry").path();
            assert!(
                space
                    .canonicalize()
                    .expect("its location")
                    .starts_with(replica.directory())
            );
        }
        primary.sql(&["drop database copy", "drop tablespace elsewhere"]);
        for replica in [&first, &second] {
            assert_follows(replica, &primary, "select count(*) from pg_tablespace");
        }
    }
}

#[test]
fn a_replica_with_a_small_cache_is_consistent_under_pgbench() {
    const BALANCED: &str = "select (select sum(abalance) from pgbench_accounts) = all (array[\
                            (select sum(tbalance) from pgbench_tellers), (select sum(bbalance) from pgbench_branches), \
                            (select coalesce(sum(delta), 0) from pgbench_history)])";
    const DIGEST: &str = "select sum(hashtext(a::text)) from pgbench_accounts a";
    let tier = tier_of(&Installation::default_15());
    let primary = tier.compute("main", "primary");
    primary.run("pgbench", &["-iq"]);
    primary.sql(&["create extension amcheck"]);
    let mut pgbench = primary.program("pgbench");
    pgbench
        .args(["-n", "-c3", "-R200", "-T600"])
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut pgbench = pgbench.spawn().expect("pgbench");
    wait_until("pgbench to run", || {
        primary.sql(&["select count(*) > 50 from pgbench_history"]) == "t"
    });
    let small = [
        "--local-cache=2MiB",
        "--set=shared_buffers=1MB",
        "--set=max_standby_streaming_delay=-1",
    ];
    let replica = tier.compute_with("main", "replica", &[FOLLOW, &small].concat());
    let (at, digest) = {
        let mut session = primary.connection();
        let found = execute(
            &mut session,
            &format!(
                "begin; lock pgbench_accounts in share mode; select pg_current_wal_flush_lsn(); {DIGEST}; commit"
            ),
        );
        let mut rows = found.into_iter().filter(|line| !line.starts_with('('));
        (rows.next().expect("an LSN"), rows.next().expect("a digest"))
    };
    let fixed = tier.compute_with(
        "main",
        "fixed",
        &[&[&*format!("--at-lsn={at}")], &small[..]].concat(),
    );
    let cache =
        |replica: &Compute, name: &str| replica.status()["local_cache"][name].as_u64().expect("a number");
    // The table has 1,640 pages, and replay writes all over it.
    wait_until("the table to be evicted several times", || {
        assert_eq!(replica.sql(&[BALANCED]), "t");
        assert_eq!(fixed.sql(&[DIGEST]), digest);
        cache(&replica, "pages_evicted") > 3500 && cache(&fixed, "pages_evicted") > 2000
    });
    primary
        .sql(&["select pg_terminate_backend(pid) from pg_stat_activity where application_name = 'pgbench'"]);
    pgbench.wait().expect("its end");
    primary.sql(&[
        "update pgbench_accounts set filler = 'x' where aid % 20 = 0",
        "vacuum pgbench_accounts",
    ]);
    catch_up(&replica, &primary);
    wait_until("the cache to shrink", || {
        cache(&replica, "bytes") <= (2 << 20) + cache(&replica, "bytes_that_stay")
    });
    assert_follows(&replica, &primary, DIGEST);
    replica.sql(&["select bt_index_check('pgbench_accounts_pkey', true)"]);
}
