//! `lakebed branch diff`, through the gateway.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

use lakebed_pgtest::{Installation, free_port, temp_dir};
use lakebed_tests::{build_dir, lakebed};
use serde_json::Value;

use super::{Up, sql};

/// It would break a URL, a connection string or a line of output that did not quote it.
const ODD: &str = "a b&host=x/%41'\u{e9}";

#[test]
fn schemas_are_compared_in_every_database() {
    compare(&Installation::default_15());
}

#[test]
#[ignore = "a second version: run ./test --full"]
fn schemas_of_the_newest_postgres_are_compared() {
    compare(&Installation::newest());
}

fn compare(postgres: &Installation) {
    let home = temp_dir();
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let directory = home.path().join("up");
    let up = Up::start_with(postgres, &directory, free_port());
    let dir = format!("--dir={}", directory.display());
    let diff = |arguments: &[&str]| {
        let mut command = Command::new(build_dir().join("lakebed"));
        command.args(["branch", "diff", &dir]).args(arguments);
        let output = command.env("PATH", &postgres.bin_dir).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        // A busy machine adds lines of progress.
        let lines = text.split_inclusive('\n').filter(|line| !line.ends_with(" s]\n"));
        (output.status.code().unwrap(), lines.collect::<String>())
    };
    up.sql("create table orders (id int primary key)");
    up.sql("create database old");
    lakebed(&["branch", "create", "dev", &dir]);
    assert_eq!(diff(&["dev", "--exit-code"]), (0, String::new()));

    let dev: Value = serde_json::from_str(&lakebed(&["--json", "compute", "start", "dev", &dir])).unwrap();
    let dev = dev["connection"].as_str().unwrap();
    sql(dev, "alter table orders add note text");
    sql(dev, "drop database old");
    sql(dev, &format!("create database \"{ODD}\""));
    let (status, text) = diff(&["dev", "--database=postgres"]);
    let changed: Vec<_> = text
        .lines()
        .filter(|line| line.starts_with('+') || line.starts_with("-  "))
        .collect();
    let expected = [
        "+++ dev/postgres",
        "-    id integer NOT NULL",
        "+    id integer NOT NULL,",
        "+    note text",
    ];
    assert_eq!((status, &changed[..]), (0, &expected[..]), "{text}");
    assert!(text.starts_with("--- main/postgres\n"), "{text}");

    assert!(
        !text.contains("SET ") && !text.contains("--\n") && !text.contains("pkey"),
        "{text}"
    );

    let (status, lines) = diff(&["default/main", "dev", "--json", "--exit-code"]);
    let summary = lines.lines().map(|line| {
        let line: Value = serde_json::from_str(line).unwrap_or_else(|_| panic!("{lines}"));
        assert_eq!(line["diff"] == "", line["status"] == "unchanged");
        format!(
            "{} {}",
            line["database"].as_str().unwrap(),
            line["status"].as_str().unwrap()
        )
    });
    let expected = [
        &format!("{ODD} removed"),
        "old added",
        "postgres changed",
        "template1 unchanged",
    ];
    assert_eq!(summary.collect::<Vec<_>>(), expected);
    assert_eq!(status, 1);

    // Another branch takes the name of a deleted parent.
    lakebed(&["branch", "create", "gone", &dir]);
    lakebed(&["branch", "create", "orphan", "--from=gone", &dir]);
    lakebed(&["branch", "delete", "gone", "--keep-children", &dir]);
    lakebed(&["branch", "create", "gone", &dir]);
    for (arguments, code, message) in [
        (&["main"][..], 1, "main has no parent"),
        (&["orphan"], 1, "orphan has no parent"),
        (&["dev", "nowhere", "--exit-code"], 2, "nowhere"),
        (&["dev", "--database=template0"], 1, "that allows connections"),
        (&["dev", "--pg-bin=/nowhere"], 1, "cannot run /nowhere/pg_dump"),
    ] {
        let (status, text) = diff(arguments);
        assert!(
            status == code && text.contains(message),
            "{arguments:?}: {status}, {text}"
        );
    }

    // As an upgrade leaves it.
    let remembered = home.path().join("remembered");
    fs::create_dir_all(&remembered).unwrap();
    fs::create_dir_all(directory.join("binaries")).unwrap();
    let major = up.sql("select current_setting('server_version_num')::int / 10000");
    symlink(&remembered, directory.join("binaries").join(major)).unwrap();
    symlink(postgres.bin_dir.join("pg_dump"), remembered.join("pg_dump")).unwrap();
    let (_, text) = diff(&["dev"]);
    assert!(text.contains("remembered/psql"), "{text}");
    up.interrupt();
}
