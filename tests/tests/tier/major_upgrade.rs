//! `lakebed branch upgrade`.

mod failures;
mod regression;
mod results;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use lakebed_pgtest::{Installation, free_port, program, temp_dir, wait_until};
use lakebed_tests::build_dir;
use lakebed_tests::deployment::Deployment;
use serde_json::Value;

use crate::up::{Up, sql};

/// The release of 15 that has the regression suite.
fn fifteen() -> Installation {
    let found = Installation::all()
        .into_iter()
        .find(|one| one.major == 15 && one.has_suites());
    found.expect("no regression suite: run `tests/postgres-builds --suites 15`")
}

/// Lets the agent `a1` find these binaries.
pub fn install_18(cluster: &Deployment, binaries: &Path) {
    fs::create_dir(cluster.path("a1/binaries")).unwrap();
    std::os::unix::fs::symlink(binaries, cluster.path("a1/binaries/18")).unwrap();
}

fn wait_for(connection: &str) {
    wait_until("Postgres to accept connections", || {
        let output = program("psql")
            .current_dir("/")
            .args(["-Xwc", "select", connection])
            .output();
        output.unwrap().status.success()
    });
}

fn version(connection: &str) -> String {
    sql(
        connection,
        "select current_setting('server_version_num')::int / 10000",
    )
}

fn connection_of(result: &Value) -> String {
    result["connection"]
        .as_str()
        .unwrap_or_else(|| panic!("no connection: {result}"))
        .to_owned()
}

/// The directory of a `lakebed up` with `--pg-bin` of version 15.
struct Local {
    directory: PathBuf,
    port: u16,
    _home: tempfile::TempDir,
}

impl Local {
    fn new() -> Local {
        let home = temp_dir();
        fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
        Local {
            directory: home.path().join("up"),
            port: free_port(),
            _home: home,
        }
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(build_dir().join("lakebed"));
        command
            .args(arguments.split(' '))
            .arg("--dir")
            .arg(&self.directory);
        command
    }

    fn start(&self) -> Up {
        let mut command = self.command(&format!("up --safekeepers=1 --shards=2 --pg-port={}", self.port));
        command.arg("--pg-bin").arg(fifteen().bin_dir);
        command.envs(lakebed_tests::cold_starts());
        Up::run(command, &self.directory)
    }

    /// The first line of the result, and the messages.
    #[track_caller]
    fn run(&self, arguments: &str, succeeds: bool) -> (Value, String) {
        let output = self.command(arguments).arg("--json").output().unwrap();
        let messages = String::from_utf8_lossy(&output.stderr).into_owned();
        println!("$ lakebed {arguments}\n{messages}");
        assert_eq!(output.status.success(), succeeds, "{arguments}");
        let first = output.stdout.split(|byte| *byte == b'\n').next().unwrap();
        (serde_json::from_slice(first).unwrap_or_default(), messages)
    }

    fn upgrade(&self, arguments: &str, to: &Installation, succeeds: bool) -> (Value, String) {
        self.run(
            &format!(
                "branch upgrade {arguments} --to={} --pg-bin={}",
                to.major,
                to.bin_dir.display()
            ),
            succeeds,
        )
    }
}

#[track_caller]
fn assert_mentions(messages: &str, expected: &[&str]) {
    for text in expected {
        assert!(messages.contains(text), "`{text}` is not in: {messages}");
    }
}

#[test]
fn main_is_checked_rehearsed_switched_and_taken_back() {
    let (local, new, space) = (Local::new(), Installation::upgrading_18(), temp_dir());
    let up = local.start();
    let main = up.connection.clone();
    for statement in [
        &format!("create tablespace other location '{}'", space.path().display()),
        "create table t (id serial primary key, n int) tablespace other",
        "insert into t (n) select generate_series(1, 20000)",
        "create statistics pair on id, n from t",
        "delete from t where id % 2 = 0",
        "vacuum t",
        "create table m as select 1 as n",
        // Only the members of the multixact tell that the first version is dead.
        "begin; select from m for share; savepoint s; update m set n = 2; commit",
        "alter system set archive_command = 'true'",
        "create unlogged table u (id serial primary key); insert into u default values",
        "select lo_from_bytea(4242, 'large')",
        "vacuum full pg_class, pg_index, pg_largeobject",
        "select pg_create_physical_replication_slot('follower')",
        "copy (select) to program 'mkdir -p 1/2/3/4/5/6/7/8/9; cat >1/2/3/4/5/6/7/8/9/deep'",
        "create extension adminpack",
        "alter system set work_mem = '7MB'",
        "alter system set vacuum_defer_cleanup_age = 1",
    ] {
        sql(&main, statement);
    }
    let refusal = |arguments: &str, to: &Installation| local.upgrade(arguments, to, false).1;
    assert_mentions(&refusal("main", &new), &["--switch"]);
    assert_mentions(&refusal("same", &fifteen()), &["a later version"]);
    assert_mentions(
        &refusal("trial --check", &new),
        &["vacuum_defer_cleanup_age", "ALTER SYSTEM RESET"],
    );
    sql(&main, "alter system reset vacuum_defer_cleanup_age");
    // A switch that cannot work stops nothing.
    let started = sql(&main, "select pg_postmaster_start_time()");
    assert_mentions(
        &refusal("main --switch", &new),
        &["adminpack", "install the extension", "follower"],
    );
    sql(&main, "drop extension adminpack");
    // Only a start reads the certificate.
    sql(&main, "alter system set ssl = on");
    assert_mentions(
        &refusal("trial --check", &new),
        &["with the branch's configuration failed"],
    );
    sql(&main, "alter system reset ssl");
    assert!(local.upgrade("trial --check", &new, true).0["branch"].is_null());

    sql(&main, "alter system set shared_preload_libraries = auth_delay");
    let (trial, messages) = local.upgrade("trial", &new, true);
    assert_mentions(&messages, &["collecting"]);
    assert_mentions(
        &local.run("branch reset trial", false).1,
        &["is an upgrade of", "--from"],
    );
    local.run("branch create dev", true);
    assert_mentions(&messages, &["unlogged tables will be empty"]);
    let contents = "select count(*), (select count(*) from u), encode(lo_get(4242), 'escape'), current_setting('work_mem'), \
                    current_setting('max_worker_processes'), current_setting('max_logical_replication_workers') from t";
    assert_eq!(sql(&connection_of(&trial), contents), "10000|0|large|7MB|8|0");
    assert_eq!(sql(&main, "select pg_postmaster_start_time()"), started);

    // Isolation covers any preloaded library, so a switch starts an isolated branch too.
    local.run("branch create isolated --from dev", true);
    let (_, messages) = local.upgrade("isolated --switch", &new, true);
    assert_mentions(&messages, &["collecting"]);

    let earlier = sql(&main, "select pg_current_wal_flush_lsn()");
    sql(&main, "insert into t (n) values (0)");
    let replica = connection_of(
        &local
            .run("endpoint create reports --branch=main --replica", true)
            .0,
    );
    let (_, messages) = local.upgrade("main --switch --keep-as=old", &new, true);
    assert_mentions(
        &messages,
        &[
            "--from old --keep-as main-18",
            "branch activate",
            "stops cleanly",
            "tokens",
            "dev, trial",
        ],
    );
    assert!(
        !["will be empty", "are missing", "is not started"]
            .iter()
            .any(|text| messages.contains(text)),
        "{messages}"
    );
    assert_eq!([version(&main), version(&replica)], ["18", "18"]);
    assert_eq!(sql(&main, contents), "10001|1|large|7MB|8|4");
    sql(&main, "select pg_read_file('1/2/3/4/5/6/7/8/9/deep')");
    assert_eq!(
        sql(
            &main,
            "select n, next_multixact_id::text::int > 1 from m, pg_control_checkpoint()"
        ),
        "2|t"
    );
    // The import of a foreign cluster would remove it.
    assert_eq!(
        sql(
            &main,
            "select setting from pg_file_settings where name = 'archive_command'"
        ),
        "true"
    );
    assert_mentions(
        &local.run("branch reset dev", true).1,
        &["Postgres 18 instead of 15"],
    );
    assert_mentions(&local.run("branch reset main", false).1, &["has no parent"]);
    let statistics = "select (select count(*) from pg_stats where tablename = 't'), count(*), pg_relation_size('t', 'vm') from pg_stats_ext";
    assert_eq!(sql(&main, statistics), "2|1|8192");
    assert_eq!(sql(&main, "insert into t (n) values (0) returning id"), "20002");

    let check = ["--heapallindexed", "--install-missing", &main];
    assert_eq!(
        lakebed_pgtest::run(new.program("pg_amcheck").current_dir("/").args(check)),
        ""
    );

    // Its `--pg-bin` is still that of 15.
    up.interrupt();
    let up = local.start();
    assert_eq!(sql(&main, contents), "10002|1|large|7MB|8|4");
    let past = connection_of(
        &local
            .run(&format!("branch create past --at-lsn={earlier}"), true)
            .0,
    );
    assert_eq!(
        [version(&past), sql(&past, "select count(*) from t")],
        ["15", "10000"]
    );
    local.run("compute stop main", true);
    let (back, messages) = local.run("branch reset main --from old --keep-as main-18", true);
    local.run("branch activate main", true);
    assert_mentions(&messages, &["Postgres 15 instead of 18"]);
    assert_eq!(sql(&connection_of(&back), contents), "10001|1|large|7MB|8|4");
    up.interrupt();
}
