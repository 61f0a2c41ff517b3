//! Drivers' own test suites, and frameworks, through the gateway.

use std::path::{Path, PathBuf};
use std::process::Command;

use lakebed_pgtest::{Cluster, Installation, free_port, run};

use super::pooling::{DIRECT, POOLED, hosted, log_in, port};

const DRIVERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/drivers");

/// Runs a program of `tests/drivers` beside the suites, with the server in its environment.
fn python(program: &str, argument: &str, port: u16) -> String {
    let home = PathBuf::from(run(&mut Command::new(Path::new(DRIVERS).join("install-suites"))).trim());
    let mut python = Command::new(home.join("bin/python"));
    python
        .current_dir(home)
        .arg("-B")
        .arg(Path::new(DRIVERS).join(program))
        .arg(argument);
    run(python.env("PGPORT", port.to_string()).envs([
        ("PGHOST", "127.0.0.1"),
        ("PGUSER", "postgres"),
        ("PGDATABASE", "postgres"),
        ("PSYCOPG2_TESTDB", "postgres"),
    ]))
}

fn passes_as_on_stock(suite: &str, at_least: usize) {
    let (mut stock, stock_port) = (Cluster::init(), free_port());
    stock.start_on(stock_port, &["fsync=off"]);
    let expected = python("suite.py", suite, stock_port);
    let cluster = hosted(&Installation::default_15());
    let got = python("suite.py", suite, port(&cluster));
    let passed: Vec<_> = expected
        .lines()
        .filter(|line| line.starts_with("passed "))
        .collect();
    eprintln!("{suite}: {} tests pass on stock Postgres", passed.len());
    assert!(passed.len() >= at_least, "{expected}");
    let missing: Vec<_> = passed
        .iter()
        .filter(|test| !got.lines().any(|line| line == **test))
        .collect();
    let report: Vec<_> = got.lines().filter(|line| !line.starts_with("passed ")).collect();
    assert!(
        missing.is_empty(),
        "only on stock: {missing:#?}\n{}",
        report.join("\n")
    );
}

#[test]
#[ignore = "runs psycopg2's suite twice: run ./test --full"]
fn psycopg2_passes_its_tests() {
    passes_as_on_stock("psycopg2", 650);
}

#[test]
#[ignore = "runs asyncpg's suite twice: run ./test --full"]
fn asyncpg_passes_its_tests() {
    passes_as_on_stock("asyncpg", 230);
}

#[test]
#[ignore = "installs Django and SQLAlchemy: run ./test --full"]
fn frameworks_connect_migrate_and_test_beside_a_pooled_client() {
    let cluster = hosted(&Installation::default_15());
    cluster.update(DIRECT, &["--pool-size=2"]);
    let mut other = log_in(port(&cluster), &format!("postgres@{POOLED}"));
    other.query("set app.tenant = other");
    for endpoint in [DIRECT, POOLED] {
        python("frameworks.py", endpoint, port(&cluster));
        assert_eq!(other.query("show app.tenant"), "T (other) C Z");
    }
}

#[test]
#[ignore = "installs Alembic, Sqitch and dbmate: run ./test --full"]
fn migration_tools_take_the_portable_string() {
    let cluster = hosted(&Installation::default_15());
    cluster.run(&["branch", "create", "acme/dev"]);
    let printed = cluster.json(&["endpoint", "password", "acme-dev", "--portable"]);
    let url = printed[0]["connection"].as_str().unwrap();
    python("portable.py", url, port(&cluster));
    let tables =
        "select string_agg(tablename, ' ' order by tablename) from pg_tables where schemaname = 'public'";
    assert_eq!(
        crate::up::sql(url, tables),
        "alembic_version by_asyncpg by_dbmate by_sqitch django_content_type django_migrations schema_migrations"
    );
    // A tool that lost the suffix would have reached the default endpoint.
    assert_eq!(cluster.sql(DIRECT, tables), "");
}
