//! Sessions across reloads of a gateway and stops of an agent, and clients behind a load balancer.

use std::fs;

use bytes::BytesMut;
use lakebed_pgtest::wait_until;
use lakebed_pgwire::startup::CancelKey;
use lakebed_tests::Process;

use super::rig::{Raw, assert_has};
use crate::endpoints::Hosted;

const HEADER: &[u8] = b"PROXY TCP4 192.0.2.7 10.0.0.1 4711 5432\r\n";
const STOPPING: &str = "[57P01 terminating connection because the gateway is stopping]";

fn port(cluster: &Hosted, gateway: &str) -> u16 {
    cluster
        .address(gateway)
        .rsplit_once(':')
        .unwrap()
        .1
        .parse()
        .unwrap()
}

fn open(cluster: &Hosted, header: &[u8], endpoint: &str) -> Raw {
    let startup = Raw::startup(0, "app", &format!("postgres@{endpoint}"));
    Raw::open(port(cluster, "g1"), &[header, &startup].concat())
}

fn log_in(cluster: &Hosted, header: &[u8], endpoint: &str) -> Raw {
    let mut session = open(cluster, header, endpoint);
    assert_eq!(session.responses(), "R K Z");
    session.prepare("one", "select 1");
    session
}

#[track_caller]
fn check(sessions: &mut [Raw]) {
    for session in sessions {
        assert_eq!(session.execute("one"), "2 (1) C Z");
    }
}

/// The arguments for a successor of `g1` with further lines of configuration.
fn arguments(cluster: &Hosted, flag: &str, lines: &str) -> Vec<String> {
    let (config, directory) = (cluster.path("next.toml"), cluster.path("run"));
    fs::write(
        &config,
        fs::read_to_string(cluster.path("g1.toml")).unwrap() + lines,
    )
    .unwrap();
    let (config, directory) = (config.display(), directory.display());
    vec![
        "gateway".into(),
        flag.into(),
        "--drain-on-stop=5m".into(),
        "--stop-notice=1s".into(),
        format!("--config={config}"),
        format!("--runtime-dir={directory}"),
    ]
}

fn take_over(cluster: &Hosted, name: &str, lines: &str) -> Process {
    Process::start(
        name,
        &arguments(cluster, "--take-over", lines),
        &cluster.path(name),
    )
}

fn refuse_reload(cluster: &Hosted, lines: &str, expected: &str) {
    let arguments = arguments(cluster, "--reload", lines);
    let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
    let output = cluster.command(&arguments).output().unwrap();
    assert!(!output.status.success());
    assert_has(&String::from_utf8_lossy(&output.stderr), expected);
}

fn cancel_at(cluster: &Hosted, gateway: &str, header: &[u8], session: &mut Raw, observer: &mut Raw) {
    session.begin("select pg_sleep(600)");
    wait_until("the statement", || {
        observer.query("select count(*) from pg_stat_activity where wait_event = 'PgSleep'") == "T (1) C Z"
    });
    let mut request = BytesMut::new();
    CancelKey::parse(&session.key).unwrap().request(&mut request);
    assert_eq!(
        Raw::open(port(cluster, gateway), &[header, &request].concat()).responses(),
        ""
    );
    assert_has(&session.responses(), "[57014");
}

fn check_client_addresses(cluster: &Hosted, gateway: &Process) {
    for endpoint in ["acme-main", "acme-main-pooler"] {
        let mut session = log_in(cluster, HEADER, endpoint);
        let mut pid = session.query("begin; select pg_backend_pid()");
        pid.retain(|character| character.is_ascii_digit());
        let found = cluster.json(&["endpoint", "sessions", "acme-main", "--pid", &pid]);
        assert!(
            matches!(&found[..], [one] if one["client_address"] == "192.0.2.7" && one["client_port"] == 4711),
            "{found:?}"
        );
    }
    assert_has(&gateway.log(), "192.0.2.7");
    let login = |header| open(cluster, header, "acme-main").responses();
    assert_has(&login(b""), "requires a PROXY protocol header");
    assert_has(
        &login(b"PROXY TCP4 nonsense\r\n"),
        "invalid PROXY protocol header",
    );
    let other = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x08\x0a\0\0\x01\0\x07\0\x01";
    wait_until("--allow", || {
        login(other).contains("does not allow connections from 192.0.2.8")
    });
    let mut names = (0..).map(|number| format!("absent{number}"));
    wait_until("the rate limit", || {
        let refusal = open(cluster, other, &names.next().unwrap()).responses();
        refusal.contains("too many unknown endpoint names from 192.0.2.8")
    });
    assert_has(&open(cluster, HEADER, "absent").responses(), "does not exist");
}

#[test]
fn sessions_outlast_reloads_and_their_agent() {
    let mut cluster = Hosted::start(&["a1"]);
    cluster.sql("acme-main", "create role app login password 'secret'");
    cluster.update(
        "acme-main",
        &[
            "--pool-size=1",
            "--idle-policy=park",
            "--allow=127.0.0.1/32,192.0.2.7/32",
        ],
    );
    refuse_reload(&cluster, "", "no gateway responds");
    let directory = cluster.path("run");
    cluster
        .0
        .set_variable("g1", "LAKEBED_RUNTIME_DIR", directory.to_str().unwrap());
    cluster.0.set_variable("a1", "LAKEBED_DRAIN_ON_STOP", "5m");
    for node in ["g1", "a1"] {
        cluster.0.stop(node);
        cluster.0.up(node);
    }
    let mut sessions = vec![
        log_in(&cluster, b"", "acme-main"),
        log_in(&cluster, b"", "acme-main-pooler"),
    ];
    cluster.0.add(&["a2", "g2"]);
    assert_has(
        &open(&cluster, HEADER, "acme-main").responses(),
        "accepts no PROXY protocol header",
    );
    refuse_reload(
        &cluster,
        "trusted_proxies = ['nonsense']",
        "must list IP addresses",
    );
    // This one fails when it has the sockets.
    refuse_reload(&cluster, "threads = 0", "`threads` must be");
    log_in(&cluster, b"", "acme-main");

    let mut second = take_over(&cluster, "second", "drain_timeout_s = 1");
    // Both accept connections for a moment.
    wait_until("the first process to retire", || {
        let log = cluster.0.process("g1").log();
        log.contains("another process accepts new connections")
    });
    let (mut idle, mut busy) = (
        log_in(&cluster, b"", "acme-main"),
        log_in(&cluster, b"", "acme-main-pooler"),
    );
    busy.query("begin");
    let third = take_over(
        &cluster,
        "third",
        "trusted_proxies = ['127.0.0.0/8']\nauth_failures_per_minute = 2",
    );
    assert_eq!(
        fs::read_to_string(directory.join("gateway.pid")).unwrap(),
        format!("{}\n", third.id())
    );
    assert_eq!((&third.admin, third.readiness().0), (&second.admin, 200));
    assert_eq!(idle.responses(), STOPPING);
    assert_eq!(busy.query("commit"), "C Z");
    assert_eq!(busy.responses(), STOPPING);
    drop((idle, busy));
    assert!(second.wait().success());

    // The pool's only slot moves between the processes.
    sessions.extend(["acme-main-pooler", "acme-main"].map(|endpoint| log_in(&cluster, HEADER, endpoint)));
    check(&mut sessions);
    let [direct, pooled, _, observer] = &mut sessions[..] else {
        unreachable!()
    };
    cancel_at(&cluster, "g1", HEADER, pooled, observer);
    cancel_at(&cluster, "g2", b"", direct, observer);
    wait_until("the sessions of both processes", || {
        cluster.json(&["endpoint", "sessions", "acme-main"]).len() == 4
            && third.status()["old_processes"][0]["sessions"] == 2
    });
    check_client_addresses(&cluster, &third);

    // The drain ends with the agent's process, so the endpoint can return.
    cluster.0.stop("a1");
    check(&mut sessions);
    cluster.0.add(&["a1"]);
    cluster.run(&["node", "drain", "a2", "--wait=2m"]);
    check(&mut sessions);

    sessions.truncate(1);
    let mut parked = log_in(&cluster, HEADER, "acme-main");
    wait_until("a suspension", || {
        cluster
            .command(&["endpoint", "suspend", "acme-main"])
            .output()
            .unwrap()
            .status
            .success()
    });
    assert!(
        cluster
            .json(&["endpoint", "sessions", "acme-main", "--pid=1"])
            .is_empty()
    );
    check(&mut sessions);
    drop(sessions);
    assert!(cluster.0.take("g1").wait().success());

    // A new endpoint must not list the clients of an earlier one with its name.
    cluster.run(&["endpoint", "delete", "acme-main"]);
    cluster.run(&["endpoint", "create", "acme-main", "--branch=acme/main"]);
    let (mut idle, mut busy) = (
        log_in(&cluster, HEADER, "acme-main"),
        log_in(&cluster, HEADER, "acme-main"),
    );
    busy.query("begin");
    wait_until("the new endpoint's sessions", || {
        let listed = cluster.json(&["endpoint", "sessions", "acme-main"]);
        assert!(listed.len() <= 2, "{listed:?}");
        listed.len() == 2
    });
    third.signal_host(rustix::process::Signal::TERM);
    third.resume();
    wait_until("/readyz to fail", || third.readiness().0 == 503);
    assert_eq!(idle.responses(), STOPPING);
    assert!(!third.is_serving());
    assert_has(&open(&cluster, HEADER, "acme-main").responses(), "[57P03");
    assert_eq!(busy.query("commit"), "C Z");
    assert_eq!(busy.responses(), STOPPING);
    assert_eq!(parked.responses(), STOPPING);
    drop((idle, busy, parked));
    assert!({ third }.wait().success());

    let config = format!("--config={}", cluster.path("next.toml").display());
    let arguments = ["gateway".into(), "--drain-on-stop=1h".into(), config];
    let fourth = Process::start("fourth", &arguments, &cluster.path("fourth"));
    wait_until("/readyz to pass", || fourth.readiness().0 == 200);
    fourth.signal_host(rustix::process::Signal::TERM);
    fourth.resume();
    wait_until("/readyz to fail", || fourth.readiness().0 == 503);
    assert!(fourth.is_serving(), "during its notice");
    assert_eq!(
        log_in(&cluster, HEADER, "acme-main").query("select 1"),
        "T (1) C Z"
    );
}
