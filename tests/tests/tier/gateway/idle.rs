//! Rounds before a suspension: blockers, the three policies, and races with clients.

use std::path::Path;
use std::process::Command;

use bytes::BytesMut;
use lakebed_pgtest::{Installation, Stop, run, wait_until};
use lakebed_pgwire::frontend;
use lakebed_proto::v1::IdlePolicy;
use lakebed_proto::v1::gateway_message::Message as ToAgent;
use serde_json::json;

use super::rig::{Raw, Rig, Running, assert_has};

const TRUST: &str = "host all all 127.0.0.1/32 trust";
const SUSPENDED: &str = "[57P01 terminating connection because endpoint \"dev\" is being suspended]";

/// Objects that would be found before the catalog's, if the probe did not qualify its names.
const HOSTILE: &str = "
    create view pg_locks as select 'none'::text locktype, 0 pid;
    create view pg_cursors as select false is_holdable;
    create function pg_my_temp_schema() returns oid return 0;
    create function pg_backend_pid() returns int return 0;
    create function never(text, text) returns bool return false;
    create function never(int, int) returns bool return false;
    create function never(oid, oid) returns bool return false;
    create operator = (leftarg = text, rightarg = text, function = never);
    create operator = (leftarg = int, rightarg = int, function = never);
    create operator = (leftarg = oid, rightarg = oid, function = never);
    set search_path = public, pg_catalog";

#[test]
fn session_state_blocks_a_suspension_and_is_named() {
    for installation in Installation::default_15().or_all_majors() {
        let rig = Rig::start_with(&installation, TRUST);
        let (script, gateway) = (&rig.script, rig.gateway(json!({"trust_loopback": true})));
        let mut raw = Raw::log_in(&gateway, "app");
        let pid = rig
            .cluster
            .sql("select pid from pg_stat_activity where usename = 'app'");
        assert_eq!(raw.query(HOSTILE), "C ".repeat(11) + "Z");
        for (take, reason, release) in [
            ("begin", "an open transaction", "rollback"),
            (
                "select pg_advisory_lock(1)",
                "an advisory lock",
                "select pg_advisory_unlock(1)",
            ),
            ("create temp table t ()", "temporary objects", "drop table t"),
            (
                "select pg_create_physical_replication_slot('own', false, true)",
                "a temporary replication slot",
                "select pg_drop_replication_slot('own')",
            ),
            ("listen news", "LISTEN", "unlisten news"),
            (
                "declare c cursor with hold for select",
                "a held cursor",
                "close c",
            ),
        ] {
            raw.query(take);
            assert_eq!(
                script.quiesce().blockers,
                [format!("{reason} (role app, pid {pid})")]
            );
            raw.query(release);
            let quiesced = script.quiesce();
            assert_eq!(
                (quiesced.blockers, quiesced.backend_pids),
                (vec![], vec![pid.parse().unwrap()])
            );
            script.resume();
        }

        // The probe is invisible, is cached, and leaves the unnamed statement.
        raw.query("set client_min_messages = debug5; set debug_print_parse = on; listen news");
        raw.send(b'P', b"\0select 42\0\0\0");
        raw.send(b'S', &[]);
        raw.responses();
        let probes = gateway.metric("probes_total");
        (0..3).for_each(|_| assert_has(&script.quiesce().blockers[0], "LISTEN"));
        assert_eq!(gateway.metric("probes_total"), probes + 1);
        raw.send(b'S', &[]);
        assert_eq!(raw.responses(), "Z");
        assert_has(&raw.execute(""), "(42)");
        raw.query("discard all");
        assert_eq!(
            raw.query("select count(*) from pg_prepared_statements"),
            "T (0) C Z"
        );

        raw.send(b'P', b"\0select\0\0\0");
        raw.send(b'H', &[]);
        assert_eq!(raw.byte(), b'1');
        assert_has(&script.quiesce().blockers[0], "a running statement");
        drop(raw);
        let mut packet = BytesMut::new();
        frontend::startup(
            &mut packet,
            &[("user", "app"), ("database", "@dev"), ("replication", "true")],
        );
        let mut sender = Raw::open(gateway.port, &packet);
        assert_eq!(sender.responses(), "R K Z");
        wait_until("the first session to end", || gateway.metric("sessions") == 1);
        assert_has(&script.quiesce().blockers[0], "a replication connection");
    }
}

#[test]
fn idle_sessions_are_closed_or_keep_the_endpoint_awake() {
    let rig = Rig::start();
    let (script, gateway) = (&rig.script, rig.gateway(json!({"trust_loopback": true})));
    script.configure(|options| options.pool_size = 1);
    let mut raw = Raw::log_in(&gateway, "app");
    raw.query("create table t (); set work_mem = '7MB'");
    raw.prepare("named", "select");
    // The script's pooler is Postgres itself, so a probe would find this lock.
    let mut pooled = Raw::open(gateway.port, &Raw::startup(0, "app", "postgres@dev-pooler"));
    pooled.responses();
    assert_eq!(
        script.state().verifier_requests,
        1,
        "it refreshes the pooler's passwords"
    );
    pooled.query("select pg_advisory_lock(1)");
    script.configure(|options| options.set_idle_policy(IdlePolicy::Keep));
    let blockers = script.quiesce().blockers;
    assert!(
        blockers.len() == 2
            && blockers
                .iter()
                .all(|blocker| blocker.contains("idle policy keep")),
        "{blockers:?}"
    );
    script.configure(|options| options.set_idle_policy(IdlePolicy::Close));

    // A statement during a round waits for its end.
    let quiesced = script.quiesce();
    assert_eq!((quiesced.blockers.len(), quiesced.backend_pids.len()), (0, 1));
    raw.begin("insert into t default values");
    assert_eq!(script.receive(), ToAgent::Busy(quiesced.round));
    assert_eq!(rig.cluster.sql("select count(*) from t"), "0");
    script.resume();
    assert_eq!(raw.responses(), "C Z");

    // If the agent has already decided, the statement fails without having run, and a new client wakes the endpoint.
    let round = script.quiesce().round;
    let mut late = Raw::open(gateway.port, &Raw::startup(0, "app", "postgres@dev"));
    assert_eq!(script.receive(), ToAgent::Busy(round));
    raw.begin("insert into t default values");
    script.finish();
    assert_eq!(
        (raw.responses(), pooled.responses()),
        (SUSPENDED.to_owned(), SUSPENDED.to_owned())
    );
    assert_eq!(late.responses(), "R K Z");
    assert_eq!(late.query("select count(*) from t"), "T (1) C Z");
    assert_eq!(script.state().attaches, 2);
}

#[test]
fn parked_sessions_resume_with_their_settings_and_statements() {
    for installation in Installation::newest().or_all_majors() {
        let rig = Rig::start_with(
            &installation,
            &format!("host all app 127.0.0.1/32 scram-sha-256\n{TRUST}"),
        );
        let (script, gateway) = (&rig.script, rig.gateway(json!({"trust_loopback": true})));
        script.configure(|options| options.set_idle_policy(IdlePolicy::Park));
        let mut client = gateway.connect("").unwrap();
        client
            .batch_execute("create table t (a int); set app.tenant = 'o''hara'; set work_mem = '7MB'")
            .unwrap();
        let query =
            "select concat_ws(' ', $1::int8 + 1, current_setting('app.tenant'), current_setting('work_mem'))";
        let statement = client.prepare(query).unwrap();
        let mut raw = Raw::log_in(&gateway, "postgres");
        raw.query("select set_config('app' || '.hidden', 'h', false); set statement_timeout = '1min'");
        raw.query(
            "set application_name = 'x'; set app.tenant = 'é'; set client_encoding = latin1; set role app",
        );
        raw.prepare("named", "select current_user, session_user, current_setting('app.tenant'), current_setting('app.unset', true)");
        raw.prepare("", "select 42");
        for _ in 0..2 {
            script.suspend();
            wait_until("the backends to end", || {
                rig.cluster
                    .sql("select count(*) from pg_stat_activity where client_addr is not null")
                    == "0"
            });
            assert_eq!(gateway.metric("parked_sessions"), 2);
            assert_eq!(
                client.query_one(&statement, &[&1_i64]).unwrap().get::<_, &str>(0),
                "2 o'hara 7MB"
            );
            assert_eq!(raw.execute("named"), r"2 (app,postgres,\xe9) C Z");
            assert_eq!(raw.execute(""), "2 (42) C Z");
        }

        let kept = raw.query("select current_setting('app.hidden'), current_setting('statement_timeout')");
        assert_eq!(kept, "T (h,1min) C Z");

        // A statement that loses the race with a suspension runs once, after the wake.
        let round = script.quiesce().round;
        raw.begin("insert into t values (1); select count(*) from t");
        assert_eq!(script.receive(), ToAgent::Busy(round));
        script.finish();
        assert_eq!(raw.responses(), "C T (1) C Z");
        raw.query("prepare p as select");
        assert_has(&script.quiesce().blockers[0], "a statement prepared with PREPARE");
        raw.query("deallocate p");

        // The key of the first backend cancels in the current one.
        raw.begin("select pg_sleep(600)");
        wait_until("the statement to run", || {
            rig.cluster
                .sql("select count(*) from pg_stat_activity where wait_event = 'PgSleep'")
                == "1"
        });
        raw.cancel(gateway.port);
        assert_has(&raw.responses(), "57014");

        for (statement, reason) in [
            ("do $$ begin perform setseed(0.5); end $$", "a seed for random()"),
            ("begin; set local seed = 0.5; commit", "a seed for random()"),
            ("select set_config('seed', '0.5', false)", "a seed for random()"),
            ("select set_config('seed', '0.5', true)", "a seed for random()"),
            ("select pg_backup_start('b', true)", "a running backup"),
            (
                "set dynamic_library_path = ''; set role app",
                "cannot be examined",
            ),
        ] {
            let mut holder = Raw::log_in(&gateway, "postgres");
            holder.query(statement);
            assert_has(&script.quiesce().blockers.concat(), reason);
            drop(holder);
            wait_until("the session to end", || gateway.metric("sessions") == 2);
        }

        check_literals(&rig, &gateway, installation.major);
        wait_until("the sessions to end", || gateway.metric("sessions") == 2);

        // A client that leaves wakes nothing.
        script.suspend();
        let attaches = script.state().attaches;
        client.close().unwrap();
        drop(raw);
        wait_until("the sessions to end", || gateway.metric("sessions") == 0);
        assert_eq!(script.state().attaches, attaches);
    }
}

/// A statement keeps its meaning, keeps the endpoint awake, or fails.
fn check_literals(rig: &Rig, gateway: &Running, major: u16) {
    let mut raw = Raw::log_in(gateway, "postgres");
    raw.query("create table u (a int); create procedure p(inout timestamptz) language sql as 'select $1'");
    for (statement, change, error) in [
        (r"select E'n\x6fw'::timestamptz", "select", None),
        ("call p('now')", "select", None),
        (
            "explain verbose with w as (select (select 'now'::time)) table w",
            "select",
            None,
        ),
        (
            "select extract(epoch from timestamptz '2000-01-01')",
            "set timezone = 'Asia/Tokyo'",
            None,
        ),
        (
            "select null = null",
            "set transform_null_equals = on",
            Some("[0A000"),
        ),
        ("select '{NULL}'::text[]", "set array_nulls = off", Some("[0A000")),
        (
            r"set app.path = 'a\b'",
            "set standard_conforming_strings = off",
            // Since 19, that is refused.
            (major < 19).then_some("[0A000"),
        ),
        ("select '01/13/2020'::date", "set datestyle = dmy", Some("[22008")),
    ] {
        raw.prepare("s", statement);
        let before = raw.execute("s");
        raw.query(change);
        rig.script.suspend();
        assert_has(&raw.execute("s"), error.unwrap_or(&before));
        raw.query("discard all");
    }
    for (name, statement, change) in [
        ("", "select '01/13/2020'::date", "set datestyle = dmy"),
        ("", "select $$Now$$::timestamp", "select"),
    ] {
        raw.prepare(name, statement);
        raw.prepare("change", change);
        raw.execute("change");
        assert_has(&rig.script.quiesce().blockers.concat(), "literal");
        raw.query("discard all");
    }
    raw.query("create role first");
    raw.prepare("literal", "select 'first'::regrole");
    raw.prepare("typed", "table u");
    raw.prepare(
        "kept",
        "insert into u values (1) returning 'now', '{1}'::int[], '[1.5]'::jsonb",
    );
    raw.prepare("", "select 'first'::regrole");
    let kept = raw.execute("kept");
    rig.script.suspend();
    rig.cluster
        .sql("alter role first rename to second; create role first; alter table u add b int default 2");
    assert_has(&raw.execute(""), "[26000");
    // An empty statement is not analyzed, and must not inherit the literals of the last one.
    raw.prepare("", "");
    rig.script.suspend();
    for name in ["literal", "typed"] {
        assert_eq!(
            raw.execute(name),
            "[0A000 cached plan must not change result type] Z"
        );
    }
    assert_eq!(raw.execute("kept"), kept);

    // An invalid statement fails only while it is invalid.
    raw.query("alter table u rename to v");
    rig.script.suspend();
    for response in [raw.execute("kept"), raw.query("execute kept")] {
        assert_eq!(response, "[42P01 relation \"u\" does not exist] Z");
    }
    assert_eq!(raw.query("alter table v rename to u; deallocate typed"), "C C Z");
    assert_eq!(raw.execute("kept"), kept);
    assert_has(&raw.execute("typed"), "[26000");
}

#[test]
fn a_parked_session_that_cannot_be_restored_is_closed() {
    let rig = Rig::start();
    let (script, gateway) = (&rig.script, rig.gateway(json!({"trust_loopback": true})));
    script.configure(|options| options.set_idle_policy(IdlePolicy::Park));
    rig.cluster.sql("create table t (a int)");
    let mut loader = Raw::log_in(&gateway, "postgres");
    loader.query("load 'auto_explain'");
    assert_has(
        &script.quiesce().blockers.concat(),
        "the memory of library auto_explain",
    );
    rig.cluster
        .sql("alter system set lakebed.stateless_libraries = 'other, auto_explain'");
    rig.cluster.sql("select pg_reload_conf()");
    wait_until("the reload", || {
        loader.query("show lakebed.session_holds") == "T () C Z"
    });
    let changes: [(&dyn Fn(), &str); 3] = [
        (
            &|| drop(rig.cluster.sql("alter role postgres set app.tenant = 1")),
            "a default of the database",
        ),
        (
            &|| {
                drop(
                    rig.cluster
                        .sql("alter database postgres set timezone = 'Asia/Tokyo'"),
                )
            },
            "a default of the database",
        ),
        (&|| script.state().info.id += 1, "the endpoint was replaced"),
    ];
    for (change, expected) in changes {
        let mut raw = Raw::log_in(&gateway, "postgres");
        raw.prepare("named", "select a from t");
        script.suspend();
        change();
        let responses = raw.execute("named");
        assert_has(
            &responses,
            "[57P01 terminating connection because its parked session cannot be restored",
        );
        assert_has(&responses, expected);
    }

    gateway.stopping.cancel();
    wait_until("the gateway to detach", || script.state().stream.is_none());
    let mut raw = Raw::log_in(&rig.gateway(json!({})), "app");
    script.suspend();
    rig.cluster.sql("alter role app password 'changed'");
    assert_has(
        &raw.query("select"),
        "cannot be restored: password authentication failed",
    );
}

#[test]
fn a_request_that_is_cancelled_while_it_is_held_back_never_runs() {
    let rig = Rig::start();
    let (script, gateway) = (&rig.script, rig.gateway(json!({"trust_loopback": true})));
    script.configure(|options| options.set_idle_policy(IdlePolicy::Park));
    rig.cluster.sql("create table t ()");
    let [mut held, mut waking, mut idle] = [(); 3].map(|()| Raw::log_in(&gateway, "postgres"));
    let round = script.quiesce().round;
    held.begin("insert into t default values");
    assert_eq!(script.receive(), ToAgent::Busy(round));
    held.cancel(gateway.port);
    script.finish();
    assert_has(&held.responses(), "its request was cancelled");

    script.state().refusal = Some(tonic::Status::unavailable("still starting"));
    waking.begin("insert into t default values");
    wait_until("the wake to begin", || script.state().attaches > 1);
    waking.cancel(gateway.port);
    idle.cancel(gateway.port);
    script.state().refusal = None;
    assert_has(&waking.responses(), "its request was cancelled");
    assert_eq!(idle.query("select count(*) from t"), "T (0) C Z");
}

#[test]
fn a_login_trigger_does_not_change_a_parked_session() {
    let rig = Rig::start_with(&Installation::newest(), TRUST);
    let (script, gateway) = (&rig.script, rig.gateway(json!({"trust_loopback": true})));
    script.configure(|options| options.set_idle_policy(IdlePolicy::Park));
    rig.cluster.sql(
        "create function enter() returns event_trigger language plpgsql as $$ begin set search_path = own; end $$;
         create event trigger enter on login execute function enter()",
    );
    let [mut kept, mut reset] = [(); 2].map(|()| Raw::log_in(&gateway, "app"));
    reset.query("reset search_path");
    script.suspend();
    assert_eq!(kept.query("show search_path"), "T (own) C Z");
    assert_has(
        &reset.query("show search_path"),
        "has added the setting search_path",
    );
}

#[test]
fn a_parked_session_keeps_the_settings_of_its_libraries() {
    let rig = Rig::start_with(&Installation::newest(), TRUST);
    let (script, gateway) = (&rig.script, rig.gateway(json!({"trust_loopback": true})));
    script.configure(|options| options.set_idle_policy(IdlePolicy::Park));
    let [mut loaded, mut other] = [(); 2].map(|()| Raw::log_in(&gateway, "app"));
    loaded.query("do $$ begin end $$; set plpgsql.extra_errors = 'all'");
    let read = "select current_setting('plpgsql.check_asserts', true), current_setting('plpgsql.extra_errors', true)";
    for _ in 0..2 {
        script.suspend();
        assert_eq!(loaded.query(read), "T (on,all) C Z");
        assert_eq!(other.query(read), "T () C Z");
    }
}

#[test]
fn sessions_on_a_hot_standby_are_examined_and_parked() {
    let mut rig = Rig::start();
    rig.cluster.stop(Stop::Clean);
    std::fs::write(rig.cluster.data_dir().join("standby.signal"), "").unwrap();
    rig.cluster
        .start_on(rig.script.state().port, &["wal_level=logical"]);
    let (script, gateway) = (&rig.script, rig.gateway(json!({"trust_loopback": true})));
    script.configure(|options| options.set_idle_policy(IdlePolicy::Park));
    let mut raw = Raw::log_in(&gateway, "app");
    raw.query("set work_mem = '7MB'; begin read only; select pg_advisory_lock(1); commit");
    assert_has(&script.quiesce().blockers[0], "an advisory lock");
    raw.query("select pg_advisory_unlock(1)");
    script.suspend();
    assert_eq!(
        raw.query("select pg_is_in_recovery(), current_setting('work_mem')"),
        "T (t,7MB) C Z"
    );
}

/// Restarts the rig's server, whose sessions must be parked.
fn restart(rig: &mut Rig, setting: &str) {
    rig.cluster.stop(Stop::Clean);
    rig.cluster.start_on(
        rig.script.state().port,
        &["wal_level=logical", "fsync=off", setting],
    );
}

#[test]
fn state_that_a_new_session_could_not_create_keeps_its_backend() {
    let mut rig = Rig::start();
    restart(
        &mut rig,
        "shared_preload_libraries=isn,pg_stat_statements,auto_explain",
    );
    let (script, gateway) = (&rig.script, rig.gateway(json!({"trust_loopback": true})));
    script.configure(|options| options.set_idle_policy(IdlePolicy::Park));
    rig.cluster.sql(
        "create extension isn; create extension pg_stat_statements;
         create role web role app; alter role app noinherit; create sequence s; grant usage on s to web;
         grant set on parameter log_duration to web; grant set on parameter log_statement to app;
         create sequence chunks; grant select on chunks to public; alter extension isn add sequence chunks;
         create function chunk() returns int8 security definer return nextval('chunks');
         create function assign(text, text) returns text security definer return set_config($1, $2, false)",
    );
    for (statement, reason) in [
        ("select isn_weak(true)", "the memory of library isn"),
        (
            "select assign('session_replication_role', 'replica')",
            "repeat: session_replication_role",
        ),
        (
            "select assign('plpgsql.variable_conflict', 'use_column')",
            "repeat: plpgsql.variable_conflict",
        ),
        ("set role web; set log_duration = on", "repeat: log_duration"),
        ("set role web; select nextval('s')", "currval()"),
    ] {
        let mut holder = Raw::log_in(&gateway, "app");
        assert_has(&holder.query(statement), "C Z");
        assert_has(&script.quiesce().blockers.concat(), reason);
        drop(holder);
        wait_until("the session to end", || gateway.metric("sessions") == 0);
    }
    let mut raw = Raw::log_in(&gateway, "app");
    raw.query("select chunk(), count(*), assign('app.tenant', '1') from pg_stat_statements; set log_statement = ddl; set role web");
    let padded = |bytes| format!("select 1 --{}", "x".repeat(bytes));
    raw.prepare("huge", &padded(1 << 20));
    assert_has(&script.quiesce().blockers.concat(), "one of more than 1 MiB");
    assert_eq!(raw.query("execute huge; deallocate huge"), "T (1) C C Z");
    for name in ["a", "é"] {
        raw.prepare(name, &padded(900 << 10));
    }
    script.suspend();
    assert_eq!(raw.execute("é"), "2 (1) C Z");
    assert_eq!(
        raw.query("show app.tenant; show log_statement"),
        "T (1) C T (ddl) C Z"
    );
}

#[test]
#[ignore = "builds an earlier release: run ./test --full"]
fn statements_move_to_and_from_a_compute_of_the_previous_release() {
    let built = run(Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/released-build")).arg("4170961"));
    let mut rig = Rig::start();
    let gateway = rig.gateway(json!({"trust_loopback": true}));
    rig.script
        .configure(|options| options.set_idle_policy(IdlePolicy::Park));
    let mut raw = Raw::log_in(&gateway, "app");
    raw.query("create table t ()");
    for (name, statement) in [
        ("kept", "select 'a'"),
        ("gone", "table t"),
        ("time", "select 'now'::timestamp"),
    ] {
        raw.prepare(name, statement);
    }
    raw.query("drop table t");
    let current = lakebed_tests::build_dir();
    for directory in [Path::new(built.trim()), &current, &current] {
        rig.script.suspend();
        rig.cluster.preload(&directory.join("liblakebed_compute_shim.so"));
        restart(&mut rig, "log_connections=on");
        assert_eq!(raw.execute("kept"), "2 (a) C Z");
        for name in ["gone", "time"] {
            assert_has(&raw.execute(name), "[0A000");
        }
    }
}
