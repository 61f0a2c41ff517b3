//! The pool, with a real agent, compute and PgBouncer.

use std::process::Command;

use lakebed_pgtest::{Installation, run, wait_until};
use lakebed_tests::deployment::{Deployment, Settings};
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
    cluster.address("g1").rsplit_once(':').unwrap().1.parse().unwrap()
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

    // A cancel request reaches only its own client's statement.
    bob.begin("select pg_sleep(600)");
    let sleeps = || {
        cluster.sql(
            DIRECT,
            "select count(*) from pg_stat_activity where wait_event = 'PgSleep'",
        ) == "1"
    };
    wait_until("the statement to run", sleeps);
    assert_eq!(
        cluster.sql(DIRECT, &format!("select pg_cancel_backend({})", alice.process())),
        "f"
    );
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

    // The timeout cancels the reset, which has these tables to drop.
    let failing = "do $$ begin for i in 1..300 loop execute format('create temp table t%s ()', i); end loop; end $$; \
        set app.secret = 1; set lakebed.pool = release; set statement_timeout = 1";
    let mut careless = connect();
    careless.query(failing);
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
        &described(with("search_path%3Dapp").err().unwrap()),
        "a pooled connection cannot have the startup setting \"search_path\"",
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
fn every_client_gets_the_settings_of_a_login_trigger() {
    let cluster = hosted(&Installation::newest());
    cluster.sql(
        DIRECT,
        "create function enter() returns event_trigger language plpgsql as $$ begin set app.tenant = own; end $$;
         create event trigger enter on login execute function enter()",
    );
    cluster.update(DIRECT, &["--pool-size=1"]);
    for first in ["set application_name = unpinned", "select", "select"] {
        let mut client = log_in(port(&cluster), &format!("postgres@{POOLED}"));
        client.query(first);
        assert_eq!(client.query("show app.tenant"), "T (own) C Z");
        client.query("discard all");
    }
}

#[test]
#[ignore = "compiles PgBouncer: run ./test --full"]
fn the_same_holds_with_a_pgbouncer_that_tracks_prepared_statements() {
    let directory = run(&mut Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/drivers/pgbouncer"
    )));
    let path = format!("{}:{}", directory.trim(), std::env::var("PATH").unwrap());
    let mut tests = Command::new(std::env::current_exe().unwrap());
    tests.env("PATH", path).args([
        "--test-threads=1",
        "gateway::pooling::",
        "gateway::differential::",
    ]);
    assert_has(&run(&mut tests), " 3 passed");
}
