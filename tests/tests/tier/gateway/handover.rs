//! Restarts and moves that keep connections.

use std::os::unix::fs::symlink;
use std::process::Stdio;
use std::time::Duration;

use lakebed_pgtest::{Installation, program, run, temp_dir, wait_until};
use lakebed_proto::round::Kind;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::pooling::{DIRECT, POOLED, hosted, log_in, port, port_of};
use super::rig::{Raw, Rig, assert_has};
use crate::endpoints::Hosted;
use crate::http_api::Api;

pub(super) const PATIENT: &[&str] = &["--wait=20s", "--retry-for=2m"];

pub(super) fn handover<'a>(options: &[&[&'a str]]) -> Vec<&'a str> {
    [
        &["endpoint", "restart", DIRECT, "--handover"][..],
        &options.concat(),
    ]
    .concat()
}

/// Checks that the compute was replaced and that no session was ended.
#[track_caller]
fn hand_over(cluster: &Hosted, options: &[&str]) -> Value {
    let before = cluster.show(DIRECT);
    // `started` has whole seconds.
    let second = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let shown = second();
    wait_until("the next second", || second() > shown);
    let after = cluster.json(&handover(&[PATIENT, options])).remove(0);
    assert_eq!(
        (&after["state"], &after["ended"]),
        (&json!("running"), &json!([]))
    );
    assert_ne!(after["started"], before["started"]);
    after
}

pub(super) fn session(cluster: &Hosted, endpoint: &str, setup: &str) -> Raw {
    let mut session = log_in(port(cluster), &format!("postgres@{endpoint}"));
    let responses = session.query(setup);
    assert!(!responses.contains('['), "{setup}: {responses}");
    session
}

#[test]
fn pgbench_and_idle_connections_pass_through_restarts_and_a_drain() {
    let (restarts, connections, rate) = if lakebed_pgtest::is_full_run() {
        (10, 200, "-R100")
    } else {
        (2, 40, "-R50")
    };
    let mut cluster = hosted(&Installation::default_15());
    cluster.update(DIRECT, &["--pool-size=4", "--set=max_connections=250"]);
    cluster.run(&["endpoint", "restart", DIRECT]);
    cluster.0.add(&["a2"]);
    run(program("pgbench")
        .current_dir("/")
        .args(["-i", &cluster.url_at("g1", DIRECT)]));
    let mut idle: Vec<_> = (0..connections)
        .map(|index| {
            session(
                &cluster,
                [DIRECT, POOLED][index % 2],
                &format!("set app.index = {index}"),
            )
        })
        .collect();
    // Without the gateway, which ends with the cluster, pgbench exits.
    let loads = [DIRECT, POOLED].map(|endpoint| {
        let mut pgbench = program("pgbench");
        pgbench.args([
            "-n",
            "-c8",
            "-j8",
            "-T3600",
            rate,
            "-Mprepared",
            &cluster.url_at("g1", endpoint),
        ]);
        pgbench.current_dir("/").stdout(Stdio::piped()).spawn().unwrap()
    });
    let committed = || {
        cluster
            .sql(DIRECT, "select count(*) from pgbench_history")
            .parse::<u64>()
            .unwrap()
    };
    let progress = || {
        let before = committed();
        wait_until("more transactions", || committed() > before + 32);
    };
    for (round, session) in (10..10 + restarts).zip(&mut idle[10..]) {
        progress();
        cluster.update(DIRECT, &[&format!("--set=shared_buffers={round}MB")]);
        hand_over(&cluster, &[]);
        assert_has(&session.query("show shared_buffers"), &format!("({round}MB)"));
    }
    progress();
    cluster.run(&["node", "drain", "a1", "--wait=3m"]);
    assert_eq!(cluster.show(DIRECT)["agent"], "a2");
    progress();

    let counted = loads.map(|pgbench| {
        // It takes this for the end of its time.
        kill_process(Pid::from_child(&pgbench), Signal::ALARM).unwrap();
        let output = pgbench.wait_with_output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{report}");
        assert_has(&report, "number of failed transactions: 0 ");
        let count = report
            .lines()
            .find_map(|line| line.strip_prefix("number of transactions actually processed: "));
        count.unwrap().parse::<u64>().unwrap()
    });
    assert_eq!(committed(), counted[0] + counted[1]);
    for (index, session) in idle.iter_mut().enumerate() {
        assert_has(&session.query("show app.index"), &format!("({index})"));
    }
}

#[test]
fn a_hold_waits_for_transactions_but_not_for_ever() {
    let rig = Rig::start_with(&Installation::default_15(), "host all all 127.0.0.1/32 trust");
    let (script, gateway) = (&rig.script, rig.gateway(json!({ "trust_loopback": true })));
    let (mut open, mut other) = (Raw::log_in(&gateway, "app"), Raw::log_in(&gateway, "app"));
    open.query("begin");

    // The application commits only after its other connection has answered.
    script.begin_handover(Kind::Hold, Duration::from_millis(200));
    assert_has(&script.answer().blockers.concat(), "an open transaction");
    assert_has(&other.query("select 1"), "(1)");

    let probes = gateway.metric("probes_total");
    script.begin_handover(Kind::Hold, Duration::from_secs(60));
    wait_until("the idle session to stop", || {
        gateway.metric("probes_total") > probes
    });
    other.begin("select 2");
    assert_eq!(open.query("commit"), "C Z");
    assert_eq!(script.answer().blockers, [""; 0]);
    assert!(!other.has_response());
    script.finish();
    assert_has(&other.responses(), "(2)");
    assert_eq!(gateway.metric("resumes_total{outcome=\"ok\"}"), 1);

    // A failure during the hold is no handover.
    script.begin_handover(Kind::Hold, Duration::from_secs(60));
    script.answer();
    script.state().stream = None;
    assert_has(&other.responses(), "has stopped");
}

#[test]
fn blockers_are_named_and_force_ends_only_them() {
    let cluster = hosted(&Installation::default_15());
    cluster.update(DIRECT, &["--pool-size=4"]);
    cluster.sql(DIRECT, "create table t (a int); create table gone ()");
    let mut blockers = [
        (DIRECT, "listen jobs", "LISTEN"),
        (POOLED, "select pg_advisory_lock(1)", "an advisory lock"),
        (DIRECT, "create temp table scratch ()", "temporary objects"),
        (DIRECT, "declare c cursor with hold for select 1", "a held cursor"),
        (
            DIRECT,
            "prepare p as select 1",
            "a statement prepared with PREPARE",
        ),
        (POOLED, "begin; insert into t values (1)", "an open transaction"),
        (
            POOLED,
            "select pg_create_physical_replication_slot('own', false, true)",
            "a temporary replication slot",
        ),
    ]
    .map(|(endpoint, setup, reason)| (session(&cluster, endpoint, setup), reason));
    cluster.sql(DIRECT, "create role rotated login password 'secret'");
    let mut rotated = Raw::open(
        port(&cluster),
        &Raw::startup(0, "rotated", &format!("postgres@{POOLED}")),
    );
    rotated.responses();
    assert_eq!(rotated.query("alter role rotated password 'new'"), "C Z");
    let mut startup = bytes::BytesMut::new();
    lakebed_pgwire::frontend::startup(
        &mut startup,
        &[
            ("user", "app"),
            ("database", "postgres"),
            ("replication", "database"),
        ],
    );
    let mut replication = Raw::open(port(&cluster), &startup);
    assert_eq!(replication.responses(), "R K Z");
    let own_port = cluster.sql(DIRECT, "show port");
    let outsider = log_in(own_port.parse().unwrap(), "postgres");
    let outsider_reason = format!("a direct connection (role app, pid {})", outsider.process());
    let mut healthy = [DIRECT, POOLED].map(|endpoint| session(&cluster, endpoint, "set work_mem = '7MB'"));
    healthy
        .iter_mut()
        .for_each(|session| session.prepare("s", "table gone"));
    cluster.sql(DIRECT, "drop table gone");
    let notices = || cluster.show(DIRECT)["notices"].to_string();
    wait_until("the pins to be shown", || {
        notices().contains(
            "2 pooled backends are pinned: 1 by a temporary replication slot; 1 by an advisory lock",
        )
    });
    blockers[1].0.query("select pg_advisory_unlock(1)");
    wait_until("a pin to end", || {
        notices().contains("1 pooled backend is pinned")
    });
    blockers[1].0.query("select pg_advisory_lock(1)");

    let started = cluster.show(DIRECT)["started"].clone();
    wait_until("a refusal that names all blockers", || {
        let refusal = cluster.refusal(&handover(&[&["--wait=50ms", "--retry-for=1ms"]]));
        assert!(!refusal.contains("replication connection"), "{refusal}");
        refusal.contains(&outsider_reason)
            && refusal.contains("role rotated")
            && blockers
                .iter()
                .all(|(_, reason)| refusal.contains(&format!("{reason} (role app")))
    });
    assert_eq!(cluster.show(DIRECT)["started"], started);
    for (session, _) in &mut blockers {
        assert_has(&session.query("select 1"), "(1)");
    }

    let api = Api(cluster.process("c1").admin.clone());
    let route = format!("POST /v1/endpoints/{DIRECT}/handover");
    api.expect(422, &route, json!({ "wait_ms": 20_001 }));
    api.expect(409, &route, json!({ "to_agent": "nowhere", "force": true }));
    let ended = api.expect(
        200,
        &route,
        json!({ "force": true, "wait_ms": 50, "timeout_ms": 120_000 }),
    )["ended"]
        .to_string();
    assert_has(&ended, &outsider_reason);
    assert_has(&ended, "password is no longer valid (role rotated");
    assert_has(&ended, "a replication connection (role app");
    assert_has(&replication.responses(), "[57P01");
    for (session, reason) in &mut blockers {
        assert_has(&ended, reason);
        assert_has(&session.responses(), &format!("cannot carry over {reason}"));
    }
    for session in &mut healthy {
        assert_has(&session.execute("s"), "[42P01");
        assert_has(
            &session.query("select current_setting('work_mem'), count(*) from t"),
            "(7MB,0)",
        );
    }

    // A session does not silently get a namesake of its role, or the defaults of a new login.
    cluster.sql(DIRECT, "create role w");
    let workers = [DIRECT, POOLED].map(|endpoint| session(&cluster, endpoint, "set role w"));
    cluster.sql(DIRECT, "alter role w rename to old");
    cluster.refuses(
        &handover(&[&["--wait=20s", "--retry-for=1ms"]]),
        "a role that was renamed",
    );
    cluster.sql(DIRECT, "alter role old rename to w");
    hand_over(&cluster, &[]);
    cluster.sql(DIRECT, "alter role w rename to old; create role w");
    for mut session in workers {
        assert_has(&session.query("select 1"), "another role now has the name");
    }
    cluster.sql(DIRECT, "alter role app set timezone = 'Asia/Tokyo'");
    let [direct, pooled] = &mut healthy;
    assert_has(
        &direct.query("show timezone"),
        "a default of the database or role",
    );
    assert_eq!(
        pooled.query("select current_setting('timezone') = 'Asia/Tokyo', current_setting('work_mem')"),
        "T (f,7MB) C Z"
    );
}

#[test]
fn each_attempt_names_what_has_changed_behind_a_second_gateway() {
    let mut cluster = hosted(&Installation::default_15());
    cluster.0.add(&["g2", "a2"]);
    for node in ["g2", "a2"] {
        wait_until(node, || cluster.process(node).health().0 == 200);
    }
    let mut admin = cluster.client(DIRECT);
    let defaults = "alter role app reset all; alter role app set timezone = 'utc'; alter role app set work_mem = 8192;
        alter role app in database postgres set search_path = public, 'a=b'; alter role app set search_path = other;
        alter role app set app.tenant = 1; alter role app set statement_timeout = '1h'; create table if not exists t ()";
    admin.batch_execute(defaults).unwrap();
    let mut idle = log_in(port_of(&cluster, "g2"), "postgres");
    idle.prepare("s", "select current_setting('work_mem'), count(*) from t");
    for (change, blocker) in [
        ("alter role app set work_mem = '9MB'", "default of work_mem"),
        ("alter role app reset timezone", "default of TimeZone"),
        ("alter role app set enable_sort = on", "default of enable_sort"),
        ("alter role app set app.other = 1", "default of app.other"),
    ] {
        admin.batch_execute(change).unwrap();
        cluster.refuses(&handover(&[&["--wait=20s", "--retry-for=1ms"]]), blocker);
        admin.batch_execute(defaults).unwrap();
    }
    for options in [&[][..], &["--to-agent=a2"]] {
        hand_over(&cluster, options);
        assert_eq!(idle.execute("s"), "2 (8MB,0) C Z");
        admin.batch_execute("table t").unwrap();
    }
}

#[test]
fn sessions_outlast_the_leader_but_not_a_crash() {
    let mut cluster = hosted(&Installation::default_15());
    let mut kept = session(&cluster, DIRECT, "create unlogged table t as select 7");
    // An idle session is examined at once, and the open transaction then delays the handover.
    let mut open = session(&cluster, DIRECT, "begin");
    cluster.update(DIRECT, &["--set=shared_preload_libraries=/dev/null"]);
    let mut command = cluster.command(&handover(&[PATIENT])).spawn().unwrap();
    let has = |cluster: &Hosted, sample: &str| cluster.process("g1").metrics().contains(sample);
    wait_until("the survey", || !has(&cluster, "gateway_probes_total 0\n"));
    cluster.0.take("c1").kill();
    cluster.0.up("c1");
    open.query("commit");
    wait_until("the stop", || has(&cluster, "gateway_parked_sessions 2\n"));
    assert_has(&kept.query("table t"), "(7)");

    assert!(!command.wait().unwrap().success());
    wait_until("the rollback", || cluster.show(DIRECT)["settings"] == json!({}));
    kept.query("copy (select) to program 'kill -9 $PPID'");
    wait_until("the next compute", || {
        let client = cluster.try_client(DIRECT);
        client.is_ok_and(|mut client| client.query("table t", &[]).is_ok_and(|rows| rows.is_empty()))
    });
    assert_has(&open.query("table t"), "did not stop cleanly");
}

#[test]
fn the_next_leader_rolls_back_a_move_whose_reply_was_lost() {
    let mut cluster = hosted(&Installation::default_15());
    let mut kept = session(&cluster, DIRECT, "set app.tenant = acme");
    let mut open = session(&cluster, DIRECT, "begin");
    cluster.0.add(&["a2"]);
    wait_until("a2", || cluster.process("a2").health().0 == 200);
    cluster.update(DIRECT, &["--set=shared_preload_libraries=/dev/null"]);
    let mut command = cluster.command(&handover(&[PATIENT, &["--to-agent=a2"]]));
    let mut client = command.spawn().unwrap();
    let has = |cluster: &Hosted, sample: &str| cluster.process("g1").metrics().contains(sample);
    wait_until("the survey", || !has(&cluster, "gateway_probes_total 0\n"));
    client.kill().unwrap();
    client.wait().unwrap();
    cluster.0.take("c1").kill();
    open.query("commit");
    wait_until("the stop", || has(&cluster, "gateway_parked_sessions 2\n"));
    cluster.0.up("c1");

    let operation = || cluster.json(&["operation", "list"]).remove(0);
    wait_until("the rollback", || operation()["state"] != "running");
    let outcome = "runs again on agent a1 with the previous shared_preload_libraries";
    assert_has(&operation().to_string(), outcome);
    assert_eq!(cluster.show(DIRECT)["settings"], json!({}));
    assert_has(&kept.query("show app.tenant"), "(acme)");

    let api = Api(cluster.process("c1").admin.clone());
    let route = format!("POST /v1/endpoints/{DIRECT}/handover");
    for _ in 0..2 {
        let (status, body) = api.send(
            &route,
            &[("idempotency-key", "once")],
            r#"{"timeout_ms": 120000}"#,
        );
        assert_eq!(status, 200, "{body}");
    }
    assert_eq!(cluster.json(&["operation", "list"]).len(), 2);

    // The agent takes one request at a time, so the second is answered only if it has dropped the first.
    kept.query("listen jobs");
    let mut blocked = cluster
        .command(&handover(&[&["--retry-for=10m"]]))
        .spawn()
        .unwrap();
    wait_until("the handover", || operation()["state"] == "running");
    cluster.run(&["operation", "cancel", operation()["id"].as_str().unwrap()]);
    assert!(!blocked.wait().unwrap().success());
    cluster.refuses(&handover(&[&["--wait=20s", "--retry-for=1ms"]]), "LISTEN");
}

#[test]
fn sessions_survive_a_minor_upgrade_and_computes_that_fail_to_start() {
    let (old, new, directory) = (Installation::need(18, 6), Installation::need(18, 7), temp_dir());
    assert_ne!(old.minor, new.minor);
    let link = directory.path().join("postgres");
    symlink(old.bin_dir.parent().unwrap(), &link).unwrap();
    let mut cluster = hosted(&Installation {
        bin_dir: link.join("bin"),
        ..old
    });
    cluster.update(DIRECT, &["--pool-size=1", "--set=work_mem=7MB"]);
    let mut sessions = [DIRECT, POOLED].map(|endpoint| session(&cluster, endpoint, "set app.tenant = acme"));
    for session in &mut sessions {
        session.prepare("s", "select current_setting('app.tenant'), current_setting('work_mem'), current_setting('server_version_num')");
    }
    let expected = format!("2 (acme,7MB,18{:04}) C Z", new.minor);
    let mut check = || {
        for session in &mut sessions {
            assert_eq!(session.execute("s"), expected);
        }
    };
    std::fs::remove_file(&link).unwrap();
    cluster.refuses(&handover(&[PATIENT]), "cannot hand over");
    symlink(new.bin_dir.parent().unwrap(), &link).unwrap();
    hand_over(&cluster, &[]);
    check();

    // The clients keep sending requests while the start fails.
    let mut fail = |cluster: &Hosted, options: &[&str], text: &str| {
        let mut command = cluster.command(&handover(&[PATIENT, options]));
        let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
        wait_until("the handover to fail", || {
            check();
            child.try_wait().unwrap().is_some()
        });
        assert_has(
            &String::from_utf8_lossy(&child.wait_with_output().unwrap().stderr),
            text,
        );
        check();
    };
    cluster.update(
        DIRECT,
        &["--set=shared_preload_libraries=/dev/null", "--set=work_mem=8MB"],
    );
    fail(
        &cluster,
        &[],
        "runs again on agent a1 with the previous shared_preload_libraries, work_mem",
    );
    assert_eq!(cluster.show(DIRECT)["settings"], json!({ "work_mem": "7MB" }));

    cluster.0.add(&["a2"]);
    wait_until("the agent to register", || {
        cluster.process("a2").health().0 == 200
    });
    // A file is where the other agent needs the compute's directory.
    let data = cluster.sql(DIRECT, "show data_directory").replace("/a1/", "/a2/");
    let home = std::path::Path::new(&data).parent().unwrap();
    std::fs::create_dir_all(home.parent().unwrap()).unwrap();
    std::fs::write(home, "").unwrap();
    cluster.update(DIRECT, &["--set=temp_buffers=9MB"]);
    fail(&cluster, &["--to-agent=a2"], "runs again on agent a1");
    assert_eq!(cluster.show(DIRECT)["settings"]["temp_buffers"], "9MB");
}

#[test]
fn currval_and_lastval_are_carried_over_or_block() {
    Installation::newest().or_each(|installation| {
        let cluster = hosted(installation);
        cluster.sql(DIRECT, "create sequence a; create sequence b increment 5 cache 2; create sequence c; create sequence d;
            create sequence secret; create role plain login;
            create function draw() returns int8 security definer return nextval('secret') + currval('secret')");
        let undefined = "[55000";
        let mut cases = [
            // Both values are 1, so only a change shows which sequence `lastval()` reads.
            (
                "select nextval('a'), nextval('b')",
                "select currval('a'), currval('b'), setval('a', 70), lastval(), nextval('b'), nextval('b')",
                "(1,1,70,1,11,16)",
            ),
            (
                "select nextval('c'); set default_transaction_read_only = on",
                "select lastval()",
                "(1)",
            ),
            (
                "select setval('c', 40)",
                "select currval('c'); select lastval()",
                "(40) C T [55000",
            ),
            (
                "select nextval('c'), nextval('d'); drop sequence d",
                "select currval('c'); select lastval()",
                "(41) C T [55000",
            ),
            (
                "select nextval('c'); set role plain",
                "reset role; select lastval()",
                "(42)",
            ),
            (
                "select nextval('c'); discard sequences",
                "select currval('c')",
                undefined,
            ),
            // The new entry gets the memory of one that was advanced.
            (
                "create sequence e; select nextval('e'); discard sequences; select setval('e', 9)",
                "select currval('e'); select lastval()",
                "(9) C T [55000",
            ),
        ]
        .map(|(setup, query, expected)| (session(&cluster, DIRECT, setup), query, expected));

        // A probe that fails while it waits for a lock changes nothing.
        let mut locker = session(&cluster, DIRECT, "begin; alter sequence c cache 1");
        let probe = "set local lock_timeout = 1; show lakebed.sequences";
        assert_has(&cases[1].0.query(probe), "[55P03");
        cases[3].0.query(probe);
        locker.query("rollback");
        assert_has(&cases[3].0.query("select lastval()"), undefined);

        let mut plain = Raw::open(port(&cluster), &Raw::startup(0, "plain", "postgres"));
        plain.responses();
        assert_has(
            &plain.query("select draw(), current_setting('lakebed.sequences')"),
            "(2,)",
        );
        let forged = "select set_config('lakebed.sequences', 'secret'::regclass::oid || '=9', false)";
        assert_has(&plain.query(forged), "permission denied");
        assert_has(&plain.query("set lakebed.sequences = nonsense"), "[22023");
        cluster.refuses(&handover(&[&["--retry-for=1ms"]]), "lacks USAGE (role plain");
        drop(plain);

        // Restored values must be carried on. With an even number of moves, two errors could cancel out.
        for _ in 0..2 {
            hand_over(&cluster, &[]);
            for (session, ..) in &mut cases {
                assert_has(&session.query("select 1"), "(1)");
            }
        }
        hand_over(&cluster, &[]);
        for (session, query, expected) in &mut cases {
            assert_has(&session.query(query), expected);
        }
        assert_eq!(cluster.sql(DIRECT, "select nextval('c')"), "44");
    });
}
