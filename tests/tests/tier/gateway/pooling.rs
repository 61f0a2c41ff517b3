//! The pool, with a real agent and compute.

use bytes::BytesMut;
use lakebed_pgtest::{Installation, wait_until};
use lakebed_pgwire::frontend;
use lakebed_proto::v1::{self, agent_client::AgentClient, agent_message, gateway_message};
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_transport::frame;
use lakebed_transport::stream::TUNNEL;
use postgres::{Client, NoTls};

use super::rig::{Raw, assert_has, described};
use crate::endpoints::{Hosted, PASSWORD};

pub const DIRECT: &str = "acme-main";
pub const POOLED: &str = "acme-main-pooler";
pub const ROLE: &str = "create role app login superuser password 'secret'";

/// A cluster with [`ROLE`], whose gateway has a default endpoint.
pub fn hosted(installation: &Installation) -> Hosted {
    let bin = installation.bin_dir.display();
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        agent: format!("pg_bin = '{bin}'"),
        gateway: format!("default_endpoint = '{DIRECT}'\ntrust_loopback = true"),
        ..Settings::default()
    };
    let cluster = Hosted(Deployment::start(settings, &["s1", "p101", "g1", "a1"]));
    cluster.run(&[
        "tenant",
        "create",
        "acme",
        "--shards=1",
        &format!("--pg-bin={bin}"),
    ]);
    cluster.sql(
        DIRECT,
        &format!("alter role postgres password '{PASSWORD}'; {ROLE}"),
    );
    cluster
}

pub fn port(cluster: &Hosted) -> u16 {
    port_of(cluster, "g1")
}

pub fn port_of(cluster: &Hosted, node: &str) -> u16 {
    cluster.address(node).rsplit_once(':').unwrap().1.parse().unwrap()
}

pub fn log_in(port: u16, database: &str) -> Raw {
    let mut raw = Raw::open(port, &Raw::startup(0, "app", database));
    assert_eq!(raw.responses(), "R K Z");
    raw
}

#[test]
fn clients_of_one_backend_keep_their_own_state() {
    let cluster = hosted(&Installation::default_15());
    cluster.update(DIRECT, &["--pool-size=1"]);
    let connect = || log_in(port(&cluster), &format!("postgres@{POOLED}"));
    let (mut alice, mut bob) = (connect(), connect());
    for (client, name) in [(&mut alice, "alice"), (&mut bob, "bob")] {
        client.query(&format!("set app.tenant = {name}"));
        client.prepare("s1", &format!("select '{name}', current_setting('app.tenant')"));
        client.prepare("", &format!("select '{name}'"));
    }
    for (client, name) in [(&mut alice, "alice"), (&mut bob, "bob")] {
        assert_eq!(client.execute(""), format!("2 ({name}) C Z"));
        assert_eq!(client.execute("s1"), format!("2 ({name},{name}) C Z"));
    }

    // A custom setting exists only for the client that defined it, without pinning or replacing the backend.
    let backend = connect().query("select pg_backend_pid()");
    for _ in 0..2 {
        let mut client = connect();
        assert_has(&client.query("show app.local"), "[42704");
        client.query("begin; set local app.local = 1; commit");
    }
    assert_eq!(connect().query("select pg_backend_pid()"), backend);

    // A cancel request reaches only its own client's statement.
    bob.begin("select pg_sleep(600)");
    let sleeps = || {
        cluster.sql(
            DIRECT,
            "select count(*) from pg_stat_activity where wait_event = 'PgSleep'",
        ) == "1"
    };
    wait_until("the statement to run", sleeps);
    let cancel = format!("select pg_cancel_backend({})", alice.process());
    assert_has(&log_in(port(&cluster), "postgres").query(&cancel), "[0A000");
    alice.cancel(port(&cluster));
    assert!(sleeps());
    bob.cancel(port(&cluster));
    assert_has(&bob.responses(), "57014");

    // A migration's lock and a listener last as long as their session.
    alice.query("select pg_advisory_lock(1); listen news");
    cluster.refuses(&["endpoint", "suspend", DIRECT], "LISTEN");
    assert_eq!(
        cluster.sql(DIRECT, "notify news; select pg_try_advisory_lock(1)"),
        "f"
    );
    assert_eq!(alice.byte(), b'A');
    drop(alice);
    assert_eq!(
        bob.query("select pg_advisory_xact_lock(1), count(*) from pg_listening_channels()"),
        "T (,0) C Z"
    );

    // No reset closes a connection of dblink.
    let link = "create extension dblink; \
        select dblink_connect('own', 'host=127.0.0.1 user=postgres port=' || current_setting('port'))";
    assert_has(&connect().query(link), "(OK)");
    assert_eq!(connect().query("select dblink_get_connections()"), "T () C Z");

    // No statement frees a backend, and one that a timeout keeps from being examined ends with its client.
    let mut careless = connect();
    assert_has(&careless.query("set lakebed.pool = release"), "cannot be changed");
    careless.query("set app.secret = 1; set statement_timeout = 1");
    drop(careless);
    assert_eq!(
        connect().query("select current_setting('app.secret', true)"),
        "T () C Z"
    );

    // Test runners copy and drop databases that the pool has served.
    cluster.sql(DIRECT, "create database scratch");
    log_in(port(&cluster), &format!("scratch@{POOLED}")).query("select");
    cluster.sql(DIRECT, "drop database scratch");

    let with = |setting| Client::connect(&format!("{}%20-c{setting}", cluster.url_at("g1", POOLED)), NoTls);
    let zone = with("timezone%3DAsia/Tokyo")
        .unwrap()
        .query_one("show timezone", &[])
        .unwrap();
    assert_eq!(zone.get::<_, &str>(0), "Asia/Tokyo");
    assert_has(
        &described(with("work_mem%3Dmuch").err().unwrap()),
        "invalid value for parameter",
    );

    let updated = cluster.update(DIRECT, &["--set=lakebed.pool_reset=off"]);
    assert_has(&updated["notices"].to_string(), "can see each other's");
    cluster.run(&["endpoint", "restart", DIRECT]);
    wait_until("a setting to reach another client", || {
        connect().query("set app.shared = 1");
        connect().query("show app.shared") == "T (1) C Z"
    });
}

#[test]
fn a_reset_returns_to_the_startup_settings() {
    let cluster = hosted(&Installation::default_15());
    cluster.update(DIRECT, &["--pool-size=1"]);
    let mut clients = [
        &[
            ("TimeZone", "Asia/Tokyo"),
            ("application_name", "own"),
            ("DateStyle", "SQL, DMY"),
            ("client_encoding", "LATIN1"),
            ("extra_float_digits", "3"),
        ][..],
        &[],
    ]
    .map(|settings| {
        [DIRECT, POOLED].map(|endpoint| {
            let (mut packet, database) = (BytesMut::new(), format!("postgres@{endpoint}"));
            frontend::startup(
                &mut packet,
                &[&[("user", "app"), ("database", &database[..])][..], settings].concat(),
            );
            let mut raw = Raw::open(port(&cluster), &packet);
            assert_eq!(raw.responses(), "R K Z");
            raw
        })
    });
    let observe =
        "select to_timestamp(0), current_setting('application_name'), chr(233), pi(), interval '1 day'";
    for sql in [
        &format!("reset all; {observe}")[..],
        "SET TimeZone='Europe/Paris';",
        "reset timezone",
        "set application_name = other; set client_encoding = win1250; set datestyle = german",
        "select set_config('application_name', null, false)",
        "discard all",
    ] {
        for request in [sql, observe] {
            for [direct, pooled] in &mut clients {
                assert_eq!(pooled.query(request), direct.query(request), "after {sql}");
            }
        }
    }

    // A reload changes only the settings that a client did not send, also while its backend is pinned.
    for (is_pinned, name, value) in [
        (false, "timezone", "America/Lima"),
        (false, "extra_float_digits", "-3"),
        (false, "intervalstyle", "iso_8601"),
        (true, "timezone", "Asia/Dubai"),
    ] {
        let [direct, pooled] = &mut clients[1];
        if is_pinned {
            pooled.query("listen news");
        }
        let before = direct.query(observe);
        direct.query(&format!("alter system set {name} = '{value}'"));
        direct.query("select pg_reload_conf()");
        wait_until("the reload", || {
            let after = direct.query(observe);
            after != before && pooled.query(observe) == after
        });
        // The postmaster accepts a connection only after it has signalled every backend.
        cluster.sql(DIRECT, "select 1");
        pooled.query("discard all");
        for [direct, pooled] in &mut clients {
            assert_eq!(pooled.query(observe), direct.query(observe), "{name}");
        }
    }

    // Every session keeps the name of a custom setting that a reload has removed.
    let read = "select quote_nullable(current_setting('app.gone', true))";
    for (change, expected) in [("set app.gone = 1", "'1'"), ("reset app.gone", "''")] {
        for sql in [
            "set app.gone = 0",
            &format!("alter system {change}"),
            "select pg_reload_conf()",
        ] {
            clients[0][0].query(sql);
        }
        wait_until("the reload", || cluster.sql(DIRECT, read) == expected);
    }
    for _ in 0..3 {
        assert_eq!(cluster.sql(POOLED, read), "''");
    }
}

#[test]
fn a_moved_session_continues_or_gets_an_error() {
    let cluster = hosted(&Installation::default_15());
    cluster.sql(
        DIRECT,
        "create table t as select 1 as a; create domain slow as int check (pg_sleep(0.1) is not null)",
    );
    cluster.update(DIRECT, &["--pool-size=1"]);
    let [mut typed, mut slow, mut other] =
        [(); 3].map(|()| log_in(port(&cluster), &format!("postgres@{POOLED}")));
    typed.prepare("s", "table t");
    other.query("alter table t alter a type float4");
    for _ in 0..2 {
        assert_eq!(typed.query("table t"), "T (1) C Z");
        assert_eq!(
            typed.execute("s"),
            "[0A000 cached plan must not change result type] Z"
        );
        typed.send(b'D', b"Ss\0");
        typed.send(b'S', &[]);
        assert_eq!(
            typed.responses(),
            "t [0A000 cached plan must not change result type] Z"
        );
        other.query("select");
    }

    // The settings of a library remain when a reload has replaced the backend that loaded it.
    other.query("do $$ begin end $$");
    let backend = other.query("select pg_backend_pid()");
    cluster.sql(DIRECT, "select pg_reload_conf()");
    wait_until("another backend", || {
        other.query("select pg_backend_pid()") != backend
    });
    assert_eq!(other.query("show plpgsql.check_asserts"), "T (on) C Z");
    for file in ["dblink.so", "plpgsql.d/../dblink.so"] {
        assert_has(
            &other.query(&format!("set lakebed.libraries = '{file}'")),
            "does not restore",
        );
    }

    // Parsing this again takes longer than a session's turn.
    slow.query("set app.tenant = 1");
    slow.prepare("", "select '{1}'::slow[]");
    other.query("select");
    assert_eq!(slow.execute(""), "2 ({1}) C Z");
}

#[test]
fn a_request_that_is_cancelled_in_the_queue_never_runs() {
    let cluster = hosted(&Installation::default_15());
    cluster.sql(DIRECT, "create table t (a int)");
    cluster.update(DIRECT, &["--pool-size=1"]);
    let [mut waiting, mut other] = [(); 2].map(|()| log_in(port(&cluster), &format!("postgres@{POOLED}")));
    for state in ["select", "set app.tenant = 1"] {
        waiting.query(state);
        other.query("begin");
        for is_simple in [true, false] {
            if is_simple {
                waiting.begin("insert into t values (1)");
            } else {
                waiting.send(b'P', b"\0insert into t values (1)\0\0\0");
                waiting.send(b'B', &[0; 8]);
                waiting.send(b'E', &[0; 5]);
            }
            // A cancel request that overtakes its statement has no effect, as in Postgres.
            wait_until("the cancellation", || {
                waiting.cancel(port(&cluster));
                waiting.has_response()
            });
            if !is_simple {
                waiting.send(b'S', &[]);
            }
            assert_eq!(
                waiting.responses(),
                "[57014 canceling statement due to user request] Z"
            );
        }
        other.query("commit");
        for client in [&mut other, &mut waiting] {
            assert_eq!(client.query("select count(*) from t"), "T (0) C Z");
        }
    }
    assert_eq!(waiting.query("show app.tenant"), "T (1) C Z");

    // Each request of a pipeline gets a backend, also around a copy.
    let mut pipeline = BytesMut::new();
    frontend::query(&mut pipeline, "select 1");
    frontend::query(&mut pipeline, "copy t from stdin");
    frontend::copy_data(&mut pipeline, b"2\n");
    frontend::copy_done(&mut pipeline);
    frontend::query(&mut pipeline, "table t");
    other.write(&pipeline);
    for expected in ["T (1) C Z", "G C Z", "T (2) C Z"] {
        assert_eq!(other.responses(), expected);
    }
}

#[test]
fn a_new_client_gets_current_defaults_and_privileges() {
    let cluster = hosted(&Installation::default_15());
    cluster.sql(
        DIRECT,
        "alter role app nosuperuser; alter role app set app.tenant = 1",
    );
    cluster.update(DIRECT, &["--pool-size=1", "--set=app.region=east"]);
    cluster.run(&["endpoint", "restart", DIRECT]);
    let (port, database) = (port(&cluster), format!("postgres@{POOLED}"));
    let observe = "select current_setting('app.region'), quote_nullable(current_setting('app.late', true)),
        current_setting('app.tenant'), to_timestamp(0), interval '1 day', current_setting('application_name')";
    let mut old = log_in(port, &database);
    let before = old.query(observe);
    for change in [
        "timezone = 'Asia/Tokyo'",
        "intervalstyle = iso_8601",
        r"application_name = 'a\''b'",
        "app.tenant = 2",
        "app.late = 3",
        "app.region = west",
        "log_min_duration_statement = '1min'",
    ] {
        assert_eq!(old.query(observe), before);
        cluster.sql(DIRECT, &format!("alter role app set {change}"));
        let (mut new, mut direct) = (log_in(port, &database), log_in(port, "postgres"));
        for request in [observe, "reset all", observe] {
            assert_eq!(new.query(request), direct.query(request), "{change}");
        }
    }
    assert_eq!(old.query(observe), before);
    let reset = "set app.late = 4; set app.region = north; reset all; set local force_parallel_mode = on;
        select quote_nullable(current_setting('app.late')) = quote_literal(''), current_setting('app.region')";
    assert_has(&old.query(reset), "(t,east)");
    for (name, value) in [
        ("session_replication_role", "replica"),
        ("dynamic_library_path", "'$libdir:/none'"),
    ] {
        let mut old = log_in(port, &database);
        cluster.sql(DIRECT, &format!("alter role app set {name} = {value}"));
        log_in(port, &database).query("select");
        assert_has(
            &old.query("select"),
            &format!("the default of {name} has changed"),
        );
    }
    for (change, code) in [
        ("alter role app connection limit 0", "53300"),
        (
            "alter role app connection limit -1; revoke connect on database postgres from public",
            "42501",
        ),
    ] {
        cluster.sql(DIRECT, change);
        assert_has(
            &Raw::open(port, &Raw::startup(0, "app", &database)).responses(),
            code,
        );
    }
}

#[test]
fn a_statement_moves_only_if_it_keeps_its_meaning() {
    let cluster = hosted(&Installation::default_15());
    cluster.update(DIRECT, &["--pool-size=1"]);
    let connect = |endpoint| log_in(port(&cluster), &format!("postgres@{endpoint}"));
    let mut client = connect(POOLED);
    client.prepare("before", "select '2020-01-01'::timestamptz");
    let before = client.execute("before");
    client.query("begin; set local timezone = 'Asia/Tokyo'");
    client.prepare("within", "select 1, 'a', now(), 'b'");
    client.query("commit");
    assert_eq!(connect(POOLED).query("select 1"), "T (1) C Z");
    assert_eq!(client.execute("before"), before);
}

#[test]
fn an_older_gateway_bypasses_the_pool() {
    let cluster = hosted(&Installation::default_15());
    cluster.update(DIRECT, &["--pool-size=1"]);
    log_in(port(&cluster), &format!("postgres@{POOLED}"));
    let first = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let address = format!("http://{}", cluster.address("a1"));
        let channel = tonic::transport::Endpoint::new(address).unwrap().connect_lazy();
        let open = v1::GatewayMessage {
            message: Some(gateway_message::Message::Open(DIRECT.to_owned())),
        };
        let attached = AgentClient::new(channel).attach(tokio_stream::once(open)).await;
        attached.unwrap().into_inner().message().await.unwrap()
    });
    let Some(agent_message::Message::Awake(awake)) = first.and_then(|first| first.message) else {
        panic!("the compute is not awake");
    };
    assert_eq!(awake.pooler_port, awake.port);

    let mut request = BytesMut::from(&TUNNEL.bytes()[..]);
    let tunnel = v1::Tunnel {
        endpoint: DIRECT.to_owned(),
        ticket: awake.ticket,
        pooler: true,
        lake: None,
    };
    frame::put(&tunnel, &mut request).unwrap();
    let mut raw = Raw::open(port_of(&cluster, "a1"), &request);
    assert_eq!(raw.byte(), 0);
    raw.write(&Raw::startup(0, "app", "postgres"));
    assert_eq!(raw.responses(), "R K Z");
    assert_eq!((&raw.query("set app.tenant = 1")[..], raw.status), ("C Z", b'I'));
}

#[test]
fn every_client_gets_the_effects_of_a_login_trigger() {
    let cluster = hosted(&Installation::newest());
    cluster.sql(
        DIRECT,
        "create sequence logins;
         create function enter() returns event_trigger language plpgsql as $$ begin
             set app.tenant = own;
             perform nextval('public.logins') where session_user = 'app';
         end $$;
         create event trigger enter on login execute function enter()",
    );
    cluster.update(DIRECT, &["--pool-size=1"]);
    for first in ["set application_name = unpinned", "select", "select"] {
        let mut client = log_in(port(&cluster), &format!("postgres@{POOLED}"));
        client.query(first);
        assert_eq!(client.query("show app.tenant"), "T (own) C Z");
        client.query("discard all");
    }
    assert_eq!(cluster.sql(DIRECT, "select last_value from logins"), "3");
    cluster.sql(DIRECT, "create database listening");
    log_in(port(&cluster), "listening").query(
        "create function enter() returns event_trigger language plpgsql as $$ begin listen news; end $$;
         create event trigger enter on login execute function enter()",
    );
    for _ in 0..2 {
        let mut client = log_in(port(&cluster), &format!("listening@{POOLED}"));
        assert_eq!(client.query("select pg_listening_channels()"), "T (news) C Z");
    }
}
