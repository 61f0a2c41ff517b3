//! The rows of the manual's table of branch properties that the controllers do not store. Their core tests the others.

use lakebed_pgtest::{Installation, wait_until};
use lakebed_tests::deployment::{Deployment, Settings};
use serde_json::json;

use super::continuity::issue;
use super::{Hosted, PASSWORD};
use crate::http_api::Api;

const MANUAL: &str = include_str!("../../../../docs/reference/branch-properties.md");
const ROWS: [&str; 4] = ["Activation", "Passwords", "Configuration files", "Log"];
const LIVE: &str = "acme-first";
const MARK: &str = "a mark in the log";

fn cell(row: &str, column: &str) -> &'static str {
    let cells = |row: &str| {
        let line = MANUAL
            .lines()
            .find(|line| line.starts_with(&format!("| {row} |")));
        line.unwrap().split('|').map(str::trim)
    };
    cells("Property")
        .zip(cells(row))
        .find(|(heading, _)| *heading == column)
        .unwrap()
        .1
}

/// The value of each of [`ROWS`].
fn observe(cluster: &Hosted, endpoint: &str) -> Vec<String> {
    let query = "select concat_ws('|', (current_setting('max_logical_replication_workers') <> '0')::text, rolpassword, \
                 current_setting('lock_timeout')) from pg_authid where rolname = 'app'";
    let mut values: Vec<_> = cluster
        .sql(endpoint, query)
        .split('|')
        .map(str::to_owned)
        .collect();
    let log = cluster.run(&["logs", endpoint, "--tail=10000"]);
    values.push(log.contains(MARK).to_string());
    values
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// A tenant whose first branch is not named `main`.
fn start() -> Hosted {
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        ..Settings::default()
    };
    let cluster = Hosted(Deployment::start(settings, &["s1", "p101", "g1", "a1"]));
    cluster.create_tenant_with(
        "acme",
        &Installation::default_15(),
        &["--shards=1", "--branch=first"],
    );
    crate::major_upgrade::install_18(&cluster, &Installation::upgrading_18().bin_dir);
    let generated = cluster.json(&["endpoint", "password", LIVE]).remove(0);
    let roles = format!(
        "set password_encryption = 'scram-sha-256'; alter role postgres password '{PASSWORD}'; create role app login"
    );
    crate::up::sql(generated["connection"].as_str().unwrap(), &roles);
    cluster
}

#[test]
fn activation_passwords_files_and_logs_are_treated_as_the_manual_says() {
    let cluster = start();
    let run = |line: &str| cluster.run(&words(line));
    let alter = |branch: &str, minutes: u32| {
        let endpoint = format!("acme-{branch}");
        run(&format!("endpoint suspend {endpoint} --force"));
        run(&format!("config set acme/{branch} lock_timeout={minutes}min"));
        issue(&cluster, &endpoint, "app");
        observe(&cluster, &endpoint)
    };
    issue(&cluster, LIVE, "app");
    let past = observe(&cluster, LIVE);
    assert_eq!(past[0], "true", "the first branch is active");
    let lsn = cluster.sql(LIVE, "select pg_current_wal_flush_lsn()");
    cluster.sql(
        LIVE,
        &format!("create table later (); do $$ begin raise warning '{MARK}'; end $$"),
    );
    wait_until("the mark", || observe(&cluster, LIVE)[3] == "true");
    run("branch create acme/other --from first");
    let (other, mut own) = (alter("other", 5), alter("first", 7));

    // The column, its commands, and the endpoints of the result and of the backup.
    #[rustfmt::skip]
    let steps = [
        ("Create", "branch create acme/child --from first", "acme-child", None),
        ("Rename", "branch rename acme/first live", LIVE, None),
        ("Reset", "branch reset acme/live --from other --keep-as b1 --keep-for 1d", LIVE, Some("acme-b1")),
        ("Undelete", "branch delete acme/live;branch undelete acme/live", LIVE, None),
        ("Create `--at`", "branch create acme/past --from live --at LSN", "acme-past", None),
        ("Restore", "restore acme/live --at LSN --keep-as b2 --keep-for 1d", LIVE, Some("acme-b2")),
        ("Detach", "branch detach acme/live;endpoint restart acme-first", LIVE, None),
        ("Upgrade", "branch upgrade acme/trial --from live --to 18", "acme-trial", None),
        ("Switch", "branch upgrade acme/live --switch --to 18 --keep-as b3 --keep-for 1d", LIVE, Some("acme-b3")),
    ];
    let api = Api(cluster.process("c1").admin.clone());
    for (column, commands, result, backup) in steps {
        for command in commands.replace("LSN", &lsn).split(';') {
            run(command);
        }
        let check = |column, endpoint| {
            let found = observe(&cluster, endpoint);
            for (index, row) in ROWS.into_iter().enumerate() {
                let expected = match cell(row, column) {
                    "copied" if column == "Reset" => &other[index],
                    "kept" | "copied" => &own[index],
                    "rewound" => &past[index],
                    "none" => "false",
                    value => panic!("no test for the value {value}"),
                };
                assert_eq!(found[index], expected, "{row} of {endpoint} after {commands}");
            }
        };
        check(column, result);
        if let Some(backup) = backup {
            check("Backup", backup);
            let branch = api.get(&backup.replace("acme-", "/v1/tenants/acme/branches/"));
            assert!(branch["expires"].is_string(), "{branch}");
        }
        if matches!(column, "Reset" | "Restore") {
            run("endpoint suspend acme-first --force");
            run("config set acme/live lock_timeout=9min");
            run("branch activate acme/live");
            own = observe(&cluster, LIVE);
        }
    }
    assert_eq!(api.get("/v1/tenants/acme/branches/past")["source"], "live");
    let again = run("tenant create acme --branch first --quiet");
    assert!(again.contains(LIVE), "{again}");

    cluster.update(LIVE, &["--set=transaction_timeout=1h"]);
    cluster.refuses(&words("branch reset acme/live --from b3"), "transaction_timeout");
    // The agent would find an installed package.
    if !std::path::Path::new("/usr/lib/postgresql/18").exists() {
        std::fs::remove_file(cluster.path("a1/binaries/18")).unwrap();
        cluster.refuses(&words("branch reset acme/child --from live"), "no agent has");
    }
    let reset = "POST /v1/tenants/acme/branches/child/reset";
    api.expect(422, reset, json!({ "keep_for_seconds": 0 }));

    // `b2` was activated under the name that it gets back.
    run("branch rename acme/live spare");
    run("branch delete acme/b2");
    run("branch undelete acme/b2 --as live");
    assert_eq!(observe(&cluster, "acme-b2")[0], "false");
}
