//! `lakebed gateway` with real controllers, agents and drivers.

use std::io::{BufRead, BufReader, Lines, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use lakebed_pgtest::{program, run, wait_until};

use crate::endpoints::{Hosted, PASSWORD, value};

const ENDPOINT: &str = "acme-main";

/// A client program that answers each line of input with one of output.
struct Dialogue {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Dialogue {
    fn start(command: &mut Command) -> Dialogue {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap()).lines();
        Dialogue { child, output }
    }

    fn ask(&mut self, line: &str) -> String {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
        self.output.next().expect("a line of output").unwrap()
    }
}

impl Drop for Dialogue {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn state_keeps_an_endpoint_awake_and_parked_sessions_survive_its_suspension() {
    let cluster = Hosted::start(&["a1"]);
    let mut migration = cluster.client(ENDPOINT);
    let pid = value(
        &mut migration,
        "select pg_advisory_lock(1); select pg_backend_pid()",
    );
    cluster.update(ENDPOINT, &["--idle-timeout=1s", "--idle-policy=park"]);
    let reason = format!("an advisory lock (role postgres, pid {pid})");
    // The reason appears only once the timeout has passed.
    cluster.wait_for_endpoint(ENDPOINT, &reason, |row| row["awake_because"][0] == reason);
    assert_eq!(value(&mut migration, "select pg_backend_pid()"), pid);

    let mut psql = Dialogue::start(
        program("psql")
            .current_dir("/")
            .args(["-XqAt", &cluster.url_at("g1", ENDPOINT)]),
    );
    assert_eq!(psql.ask("set app.tenant = 'psql'; select 1;"), "1");
    migration
        .batch_execute("create table t as select 41 a; set work_mem = '7MB'; set app.tenant = 'rust'")
        .unwrap();
    let query =
        "select concat_ws(' ', a + $1, current_setting('work_mem'), current_setting('app.tenant')) from t";
    let statement = migration.prepare(query).unwrap();
    assert_eq!(value(&mut migration, "select pg_advisory_unlock(1)"), "t");
    cluster.wait_until_suspended(ENDPOINT);
    assert_eq!(
        migration.query_one(&statement, &[&1]).unwrap().get::<_, &str>(0),
        "42 7MB rust"
    );
    assert_ne!(value(&mut migration, "select pg_backend_pid()"), pid);
    cluster.wait_until_suspended(ENDPOINT);
    assert_eq!(
        psql.ask("select a, current_setting('app.tenant') from t;"),
        "41|psql"
    );
}

#[test]
fn passwords_are_required_and_running_endpoints_need_no_controller() {
    let mut cluster = Hosted::start(&["a1"]);
    let mut client = cluster.client(ENDPOINT);
    client
        .batch_execute("create role passwordless superuser login")
        .unwrap();
    let rule = "select auth_method from pg_hba_file_rules where address = '127.0.0.1' and database = '{all}'";
    assert_eq!(value(&mut client, rule), "trust");
    let url = cluster.url_at("g1", ENDPOINT);
    let refused = || {
        for login in ["postgres:wrong", "passwordless:any", "nobody:any"] {
            let url = url.replace(&format!("postgres:{PASSWORD}"), login);
            let error = postgres::Client::connect(&url, postgres::NoTls)
                .err()
                .expect(login);
            assert!(
                format!("{error:?}").contains("lakebed endpoint password acme-main"),
                "{error:?}"
            );
        }
    };
    refused();

    cluster.0.take("c1").kill();
    wait_until("the gateway to miss the controller", || {
        cluster.process("g1").health().0 == 503
    });
    assert_eq!(cluster.process("g1").readiness().0, 200);
    client.batch_execute("create table t as select 42 a").unwrap();
    assert_eq!(cluster.sql(ENDPOINT, "select a from t"), "42");
    refused();
}

/// The driver runs a prepared statement in a parked session, gets the error of a closed one, and connects again.
fn across_suspensions(command: impl FnOnce(&Hosted, &Path, &str) -> Command) {
    let drivers = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("drivers");
    let node_path = run(&mut Command::new(drivers.join("install")));
    let cluster = Hosted::start(&["a1"]);
    let suspend = |policy: &str| {
        cluster.update(ENDPOINT, &["--idle-timeout=1s", "--idle-policy", policy]);
        cluster.wait_until_suspended(ENDPOINT);
        cluster.update(ENDPOINT, &["--idle-timeout=1h"]);
    };
    suspend("park");
    let mut driver = Dialogue::start(&mut command(&cluster, &drivers, node_path.trim()));
    let first = driver.ask("41");
    assert!(first.starts_with("42 7MB "), "{first}");
    // JDBC names a statement at its fifth use.
    (0..6).for_each(|_| assert_eq!(driver.ask("41"), first));
    suspend("park");
    let resumed = driver.ask("41");
    assert!(resumed.starts_with("42 7MB ") && resumed != first, "{resumed}");
    suspend("close");
    let error = driver.ask("41");
    assert!(
        error.starts_with("error") && error.contains("is being suspended"),
        "{error}"
    );
    assert!(driver.ask("1").starts_with("2 7MB "));
}

#[test]
#[ignore = "installs psycopg: run ./test --full"]
fn psycopg_works_across_suspensions() {
    across_suspensions(|cluster, drivers, _| {
        let mut python = Command::new("/usr/bin/python3");
        python
            .arg(drivers.join("session.py"))
            .arg(cluster.url_at("g1", ENDPOINT));
        python
    });
}

#[test]
#[ignore = "installs node-postgres: run ./test --full"]
fn node_postgres_works_across_suspensions() {
    across_suspensions(|cluster, drivers, node_path| {
        let mut node = Command::new("node");
        node.env("NODE_PATH", node_path)
            .arg(drivers.join("session.js"))
            .arg(cluster.url_at("g1", ENDPOINT));
        node
    });
}

#[test]
#[ignore = "installs the JDBC driver: run ./test --full"]
fn jdbc_works_across_suspensions() {
    across_suspensions(|cluster, drivers, _| {
        let mut java = Command::new("java");
        java.args(["-cp", "/usr/share/java/postgresql.jar"])
            .arg(drivers.join("Session.java"));
        let options = format!("user=postgres&password={PASSWORD}&options=-c%20lakebed.endpoint%3D{ENDPOINT}");
        java.arg(format!(
            "jdbc:postgresql://{}/postgres?{options}",
            cluster.address("g1")
        ));
        java
    });
}

#[test]
fn a_tunnel_outlasts_a_client_that_stops_reading() {
    use lakebed_tests::deployment::{Deployment, Settings};
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        gateway: "direct = false".to_owned(),
        ..Settings::default()
    };
    let cluster = Hosted::on(Deployment::start(settings, &["s1", "p101", "g1", "a1"]));
    let mut client = cluster.client(ENDPOINT);
    let mut rows = client
        .copy_out("copy (select repeat('x', 999) from generate_series(1, 100000)) to stdout")
        .unwrap();
    // Longer than the timeout for unacknowledged data that other streams have.
    std::thread::sleep(std::time::Duration::from_secs(20));
    assert_eq!(
        std::io::copy(&mut rows, &mut std::io::sink()).unwrap(),
        100_000_000
    );
}
