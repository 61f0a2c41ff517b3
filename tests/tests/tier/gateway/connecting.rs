//! Routing, TLS, the protocol's variants, cancel requests, limits and outages.

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Command;

use bytes::BytesMut;
use lakebed_pgtest::{Installation, run, wait_until};
use lakebed_pgwire::frontend;
use lakebed_pgwire::startup::CancelKey;
use serde_json::json;
use tonic::Status;

use super::rig::{Raw, Rig, assert_has};

const GSS_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x30";

#[test]
fn routes_by_host_name_options_or_database_with_and_without_tls() {
    let rig = Rig::start();
    let ([certificate, key], [next_certificate, next_key]) = (rig.certificate("one"), rig.certificate("two"));
    let gateway = rig.gateway(json!({"domain": "db.test", "tls_certificate": certificate, "tls_key": key}));
    let verified = |root: &str| {
        format!(
            "host=dev.db.test hostaddr=127.0.0.1 dbname=postgres sslmode=verify-full sslrootcert={root} channel_binding=require"
        )
    };
    let options = "dbname=postgres options='-c lakebed.endpoint=dev -c work_mem=7MB'";
    for (more, expected) in [
        (&verified(&certificate)[..], "postgres|4MB|"),
        (options, "postgres|7MB|"),
        ("sslmode=disable dbname=template1@dev", "template1|4MB|"),
    ] {
        let query = "select current_database(), current_setting('work_mem'), current_setting('lakebed.endpoint', true)";
        assert_eq!(gateway.psql(more, query), expected, "{more}");
    }
    for (more, expected) in [
        (
            "host=other.db.test hostaddr=127.0.0.1 sslmode=require options=-clakebed.endpoint=dev",
            "names two endpoints",
        ),
        ("dbname=postgres", "the host name NAME.db.test"),
        ("dbname=postgres@nope", "endpoint \"nope\" does not exist"),
        ("dbname=postgres@dev-pooler", "has no pooler"),
        ("dbname=nope@dev", "database \"nope\" does not exist"),
    ] {
        assert_has(&gateway.psql(more, "select"), expected);
    }
    let mut newest = Installation::newest().program("psql");
    assert_eq!(
        run(newest.args(["-XAtc", "select 1", &gateway.conninfo("min_protocol_version=3.2")])),
        "1\n"
    );
    // Direct TLS. The psql that speaks it is not always built with TLS.
    let packet = rig.cluster.home().join("packet");
    std::fs::write(
        &packet,
        [&Raw::startup(0, "app", "postgres")[..], b"X\0\0\0\x04"].concat(),
    )
    .unwrap();
    for (alpn, expected) in [
        (&["-alpn", "postgresql"][..], "SCRAM-SHA-256-PLUS"),
        (&[], "must negotiate the ALPN"),
    ] {
        let mut openssl = Command::new("openssl");
        openssl.args(["s_client", "-quiet", "-servername", "dev.db.test", "-connect"]);
        openssl.arg(format!("127.0.0.1:{}", gateway.port)).args(alpn);
        let output = openssl.stdin(File::open(&packet).unwrap()).output().unwrap();
        assert_has(&String::from_utf8_lossy(&output.stdout), expected);
    }
    assert_eq!(rig.script.state().attaches, 1);

    // Half of a new pair is reported, and the old pair stays in use.
    std::fs::copy(&next_key, &key).unwrap();
    wait_until("a problem", || gateway.monitor.problem().is_some());
    assert_eq!(gateway.psql(&verified(&certificate), "select 1"), "1");
    std::fs::copy(&next_certificate, &certificate).unwrap();
    wait_until("the reload", || gateway.monitor.problem().is_none());
    assert_eq!(gateway.psql(&verified(&next_certificate), "select 1"), "1");

    let strict = json!({"tls_certificate": certificate, "tls_key": key, "require_tls": true, "default_endpoint": "dev"});
    let strict = rig.gateway(strict);
    assert_has(&strict.refusal(""), "28000 the gateway requires TLS");
    assert_eq!(
        strict
            .psql("dbname=postgres", "select repeat('x', 3000000)")
            .len(),
        3_000_000
    );
    let mut early = BytesMut::new();
    frontend::ssl_request(&mut early);
    early.extend(Raw::startup(0, "app", "postgres"));
    assert_has(
        &Raw::open(strict.port, &early).responses(),
        "08P01 received unencrypted data",
    );
}

#[test]
fn accepts_the_names_and_certificates_that_postgres_does() {
    let rig = Rig::start();
    let (long, gateway) = ("n".repeat(70), rig.gateway(json!({})));
    rig.cluster.sql(&format!(
        "create role {long} login password 'secret'; create role \"é, a=b@c\" login password 'secret'"
    ));
    rig.cluster.sql("create database \"a@b\"");
    for (more, expected) in [
        (
            &format!("user={long}")[..],
            &format!("{}|postgres", &long[..63])[..],
        ),
        ("user='é, a=b@c' dbname=a@b@dev", "é, a=b@c|a@b"),
        ("dbname=a@b options=-clakebed.endpoint=dev", "app|a@b"),
    ] {
        assert_eq!(gateway.psql(more, "select user, current_database()"), expected);
    }

    let home = rig.cluster.home();
    let shell = |script: &str| run(Command::new("sh").current_dir(home).args(["-euc", script]));
    shell("openssl genrsa -traditional -out rsa 2048; openssl ecparam -name secp521r1 -genkey -out ec");
    for (key, signing) in [
        ("rsa", "-x509 -sha256 -sigopt rsa_padding_mode:pss"),
        ("rsa", "-x509 -sha384 -sigopt rsa_padding_mode:pss"),
        ("rsa", "-x509 -sha224"),
        // X.509 version 1.
        ("rsa", "| openssl x509 -req -signkey rsa"),
        ("ec", "-x509 -sha512"),
    ] {
        shell(&format!(
            "openssl req -new -key {key} -subj /CN=localhost {signing} >crt"
        ));
        let gateway = rig.gateway(json!({"tls_certificate": home.join("crt"), "tls_key": home.join(key)}));
        assert_eq!(
            gateway.psql("sslmode=require channel_binding=require", "select 1"),
            "1",
            "{signing}"
        );
    }
}

#[test]
fn carries_replication_and_bulk_data_through_a_tunnel() {
    let rig = Rig::start();
    let gateway = rig.gateway(json!({"direct": false}));
    let mut client = gateway.connect("").unwrap();
    client.batch_execute("create table t (line text)").unwrap();
    let lines: String = (0..200_000)
        .map(|number| format!("line number {number}\n"))
        .collect();
    let mut writer = client.copy_in("copy t from stdin").unwrap();
    writer.write_all(lines.as_bytes()).unwrap();
    assert_eq!(writer.finish().unwrap(), 200_000);
    let mut copied = String::new();
    client
        .copy_out("copy t to stdout")
        .unwrap()
        .read_to_string(&mut copied)
        .unwrap();
    assert!(copied == lines);
    assert_eq!(rig.script.state().tunnels, 1);
    // This driver sends a Sync that Postgres ignores during the copy.
    assert_eq!(rig.script.quiesce().blockers, [""; 0]);
    rig.script.resume();

    assert_has(
        &gateway.psql("replication=database", "IDENTIFY_SYSTEM"),
        "|postgres",
    );
    let (backup, conninfo) = (
        rig.cluster.home().join("backup"),
        gateway.conninfo("options=-clakebed.endpoint=dev"),
    );
    let mut pg_basebackup = rig.cluster.client("pg_basebackup");
    run(pg_basebackup
        .args(["--checkpoint=fast", "--no-sync", "-d", &conninfo, "-D"])
        .arg(&backup));
    run(rig.cluster.client("pg_verifybackup").arg(&backup));
}

#[test]
fn cancel_requests_reach_the_backend_through_any_gateway() {
    let rig = Rig::start();
    let first = rig.gateway(json!({"trust_loopback": true, "direct": false}));
    let second = rig.gateway(json!({"cancels_per_second": 5}));
    let cancel = |port, key: &CancelKey| {
        let mut request = BytesMut::new();
        key.request(&mut request);
        assert_eq!(Raw::open(port, &request).responses(), "");
    };
    // Broadcasts for other gateways' sessions do not use up the second one's allowance.
    let stranger = CancelKey {
        process: 1,
        secret: vec![0; 4],
    };
    let third = rig.gateway(json!({}));
    (0..20).for_each(|_| cancel(third.port, &stranger));
    assert_eq!(second.metric("cancels_total{outcome=\"limited\"}"), 0);
    let mut last = None;
    for (minor, greeting, secret_bytes, port) in [
        (0, "R K Z", 4, second.port),
        (2, "R K Z", 32, first.port),
        (9, "v R K Z", 32, first.port),
    ] {
        let mut raw = Raw::open(first.port, GSS_REQUEST);
        assert_eq!(raw.byte(), b'N');
        raw.write(&Raw::startup(minor, "app", "postgres@dev"));
        assert_eq!(raw.responses(), greeting);
        let key = CancelKey::parse(&raw.key).unwrap();
        assert_eq!(key.secret.len(), secret_bytes);
        assert_eq!(
            raw.query("select pg_backend_pid()"),
            format!("T ({}) C Z", key.process)
        );
        raw.begin("select pg_sleep(600)");
        let sleeping = || {
            rig.cluster
                .sql("select count(*) from pg_stat_activity where wait_event = 'PgSleep'")
                == "1"
        };
        wait_until("the statement to run", sleeping);
        let mut wrong = key.clone();
        wrong.secret[0] ^= 1;
        cancel(first.port, &wrong);
        assert!(sleeping());
        cancel(port, &key);
        assert_has(&raw.responses(), "57014");
        last = Some(key);
    }
    assert_eq!(first.metric("cancels_total{outcome=\"delivered\"}"), 3);
    rig.script.suspend();
    let key = last.unwrap();
    wait_until("the rate limit", || {
        cancel(second.port, &key);
        second.metric("cancels_total{outcome=\"limited\"}") > 0
    });
    assert_eq!(rig.script.state().attaches, 1);
}

#[test]
fn limits_are_enforced_with_clear_errors() {
    let rig = Rig::start();
    let gateway = rig.gateway(json!({"max_connections": 1, "max_starting": 3, "max_startup_bytes": 200, "startup_timeout_ms": 1500}));
    assert_has(
        &Raw::open(gateway.port, b"GET / HTTP/1.1\r\n").responses(),
        "invalid length of startup packet",
    );
    assert_has(
        &gateway.refusal(&format!("application_name={}", "x".repeat(200))),
        "8 to 200 are allowed",
    );
    let quiet = || wait_until("logins to end", || gateway.metric("starting_connections") == 0);
    quiet();
    let mut client = gateway.connect("").unwrap();
    assert_has(
        &gateway.refusal(""),
        "53300 the gateway has reached its limit of 1",
    );
    quiet();
    let silent = [(); 3].map(|()| Raw::open(gateway.port, b""));
    assert_has(
        &Raw::open(gateway.port, b"").responses(),
        "53300 too many clients are logging in",
    );
    for mut raw in silent {
        assert_eq!(raw.responses(), "");
    }
    client.batch_execute("select").unwrap();

    let gateway = rig.gateway(json!({"auth_failures_per_minute": 2, "trust_loopback": true}));
    let refusals = ["a", "b", "c"].map(|name| gateway.refusal(&format!("dbname=postgres@{name}")));
    assert_has(&refusals[1], "08004");
    assert_has(&refusals[2], "53300 too many unknown endpoint names");

    let gateway = rig.gateway(json!({"trust_loopback": true}));
    let mut raw = Raw::log_in(&gateway, "app");
    gateway.stopping.cancel();
    assert_eq!(
        raw.responses(),
        "[57P01 terminating connection because the gateway is stopping]"
    );
}

#[test]
fn serves_without_a_controller_and_follows_an_endpoint_that_moves() {
    let rig = Rig::start();
    let script = &rig.script;
    script.state().controller_is_down = true;
    let impatient = rig.gateway(json!({"wake_timeout_ms": 600}));
    assert_has(&impatient.monitor.problem().unwrap(), "the controller is down");
    assert_has(
        &impatient.refusal(""),
        "57P03 endpoint \"dev\" is not available after 600ms: the controllers cannot place it: the controller is down",
    );
    script.state().controller_is_down = false;
    script.state().refusal = Some(Status::aborted("invalid shared_buffers"));
    wait_until("the start's error", || {
        impatient
            .refusal("")
            .contains("failed to start: invalid shared_buffers")
    });
    (0..10).for_each(|_| assert_has(&impatient.refusal(""), "invalid shared_buffers"));

    // The first agent accepts connections and never answers. The second does not have the endpoint yet.
    let gateway = rig.gateway(json!({}));
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    let working = std::mem::replace(
        &mut script.state().info.agent_address,
        frozen.local_addr().unwrap().to_string(),
    );
    script.state().refusal = Some(Status::failed_precondition("not mine"));
    let attaches = script.state().attaches;
    std::thread::scope(|scope| {
        let waiting = [(); 5].map(|()| scope.spawn(|| gateway.connect("").map(drop)));
        let _accepted = frozen.accept().unwrap();
        let mut state = script.state();
        (state.info.agent_address, state.info.generation) = (working, 2);
        drop(state);
        wait_until("repeated attempts", || script.state().attaches > attaches + 1);
        script.state().refusal = None;
        waiting
            .into_iter()
            .for_each(|client| client.join().unwrap().unwrap());
    });
    assert_eq!(gateway.metric("wakes_total{outcome=\"ok\"}"), 1);

    script.state().controller_is_down = true;
    gateway.connect("").unwrap();
    script.suspend();
    let mut client = gateway.connect("").unwrap();
    // The compute stops without a round.
    script.state().stream = None;
    wait_until("the session to end", || gateway.metric("sessions") == 0);
    assert!(client.batch_execute("select").is_err());
}
