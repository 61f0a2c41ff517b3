//! `lakebed tenant create --from` with clusters as packages, containers and Patroni lay them out.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use lakebed_pgtest::{Cluster, InitOptions, Installation, Stop, as_postgres, run, wait_until};
use lakebed_tests::{Shape, Tier, build_dir};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Runs a script as the user of Postgres.
pub fn shell(directory: &Path, script: &str) -> String {
    run(as_postgres(Path::new("sh"))
        .current_dir(directory)
        .args(["-euc", script]))
}

/// Name, size and change time of everything below a directory.
pub fn fingerprint(directory: &Path) -> String {
    shell(directory, "find . -printf '%p %s %C@\\n' | sort")
}

/// A tier without tenants.
pub fn empty_tier(postgres: &Installation) -> Tier {
    Tier::without_tenant(&Shape {
        safekeepers: 1,
        postgres: postgres.clone(),
        ..Shape::default()
    })
}

/// Puts a stopped cluster on the next WAL timeline, and leaves it running.
pub fn promote(cluster: &mut Cluster, start: impl FnOnce(&mut Cluster)) {
    shell(&cluster.data_dir(), "touch standby.signal");
    start(cluster);
    assert_eq!(cluster.sql("select pg_promote()"), "t");
}

fn import_command(tier: &Tier, from: &Path) -> Command {
    let mut command = Command::new(build_dir().join("lakebed"));
    command
        .args([
            "tenant",
            "create",
            "test",
            "--json",
            "--shards=2",
            "--safekeepers=1",
            "--from",
        ])
        .arg(from);
    command.arg(format!("--connect=lakebed://{}", tier.controller()));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// The changes as JSON, and the text on standard error.
fn succeeds(import: &mut Command) -> (Vec<Value>, String) {
    let output = import.output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{text}");
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    (result["changes"].as_array().unwrap().clone(), text)
}

fn listed(changes: &[Value], field: &str) -> String {
    let mut values: Vec<_> = changes
        .iter()
        .filter_map(|change| change[field].as_str())
        .collect();
    values.sort_unstable();
    values.dedup();
    values.join(" ")
}

#[test]
fn a_promoted_patroni_primary_runs_and_its_files_are_untouched() {
    let postgres = Installation::newest();
    let mut source = Cluster::init_with(&postgres, &InitOptions::default());
    let options = ["wal_level=logical", "max_prepared_transactions=3", "work_mem=9MB"];
    promote(&mut source, |source| source.start(&options));
    shell(
        source.home(),
        "mkdir -p space/PG_14_202107181 logs archive; touch space/PG_14_202107181/other",
    );
    source.sql(&format!(
        "create tablespace far location '{}/space';
         set allow_in_place_tablespaces = on; create tablespace near location '';
         create table t (n int primary key using index tablespace near) tablespace far;
         insert into t select generate_series(1, 100000);
         create role barred login;
         select pg_create_physical_replication_slot('node2', true);
         select pg_create_logical_replication_slot('feed', 'pgoutput');
         begin; insert into t values (0); prepare transaction 'p';
         alter system set primary_conninfo = 'host=127.0.0.1 password=secret'",
        source.home().display()
    ));
    source.stop(Stop::Clean);
    shell(
        source.home(),
        r#"mv data/pg_wal data/pg_xact .; ln -s ../pg_wal ../pg_xact ../archive data
           mv data/postgresql.conf data/postgresql.base.conf
           printf '%s\n' "include 'postgresql.base.conf'" "data_directory = '$PWD/data'" \
               "hba_file = '$PWD/data/pg_hba.conf'" "external_pid_file = '$PWD/pid'" \
               "logging_collector = on" "log_directory = '$PWD/logs'" "synchronous_standby_names = 'node2'" \
               "archive_mode = on" "archive_command = 'cp %p $PWD/archive'" > data/postgresql.conf
           printf '%s\n' "include $PWD/deny.conf" "local all all trust" "host all all 127.0.0.1/32 trust" > data/pg_hba.conf
           echo 'host all @names 127.0.0.1/32 reject' > deny.conf; echo barred > names
           mkdir data/lost+found; touch data/standby.signal data/patroni.dynamic.json"#,
    );
    let before = fingerprint(source.home());

    let tier = empty_tier(&postgres);
    let (changes, text) = succeeds(&mut import_command(&tier, &source.data_dir()));
    assert_eq!(
        listed(&changes, "name"),
        "archive_command archive_mode data_directory external_pid_file hba_file include lakebed.hba_sees_clients listen_addresses log_directory \
         max_prepared_transactions primary_conninfo synchronous_standby_names wal_level work_mem"
    );
    assert_eq!(
        listed(&changes, "path"),
        "archive pg_replslot/feed pg_replslot/node2 standby.signal"
    );
    assert!(
        text.contains("importing: ")
            && text.contains("removed archive_mode = 'on'")
            && !text.contains("secret"),
        "{text}"
    );

    let compute = tier.compute("main", "main");
    compute.sql(&["commit prepared 'p'", "insert into t values (-1)", "checkpoint"]);
    compute.kill();
    let compute = tier.compute("main", "again");
    let state = compute.sql(&[
        "select count(*), min(n) from t",
        "select n from t where n = 77777",
        "show work_mem",
        "show wal_level",
        "select count(*), pg_is_in_recovery() from pg_replication_slots",
        "select user_name from pg_hba_file_rules where auth_method = 'reject' and file_name like '%/again/%'",
    ]);
    assert_eq!(state, "100002|-1\n77777\n9MB\nlogical\n0|f\n{barred}");
    compute.stop();
    assert_eq!(fingerprint(source.home()), before);
}

#[test]
fn configuration_that_is_not_found_is_reported_and_can_be_named() {
    let source = Cluster::init();
    shell(
        source.home(),
        "mkdir etc; mv data/postgresql.conf data/pg_*.conf etc; echo work_mem = 9MB >> etc/postgresql.conf",
    );
    let tier = empty_tier(source.installation());
    let (_, text) = succeeds(&mut import_command(&tier, &source.data_dir()));
    assert!(
        text.contains("warning: pg_hba.conf") && text.contains("--source-config"),
        "{text}"
    );
    let compute = tier.compute("main", "defaults");
    assert_eq!(
        compute.sql(&["select distinct address from pg_hba_file_rules where type <> 'local' order by 1"]),
        "127.0.0.1\n::1"
    );
    compute.stop();

    tier.client(&["tenant", "delete", "test"]);
    let (_, text) = succeeds(
        import_command(&tier, &source.data_dir())
            .arg("--source-config")
            .arg(source.home().join("etc")),
    );
    assert!(!text.contains("warning"), "{text}");
    assert_eq!(tier.compute("main", "named").sql(&["show work_mem"]), "9MB");
}

/// Starts an import that lasts until [`release`], because the source has a huge sparse relation.
fn long_import(tier: &Tier, source: &Cluster) -> Child {
    shell(&source.data_dir(), "truncate -s 1T base/1/99999");
    let import = import_command(tier, &source.data_dir()).spawn().unwrap();
    wait_until("the upload to begin", || is_receiving(tier));
    import
}

fn release(source: &Cluster) {
    // The client has not necessarily opened it yet, so the file must remain.
    shell(&source.data_dir(), "truncate -s 0 base/1/99999");
}

fn is_receiving(tier: &Tier) -> bool {
    let mut entries = fs::read_dir(tier.home().join("pageserver-1")).unwrap().flatten();
    entries.any(|entry| entry.file_name().to_string_lossy().starts_with("import-"))
}

#[track_caller]
fn fails_without_a_trace(tier: &Tier, import: Child, reason: &str) {
    let output = import.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && text.contains(reason), "{text}");
    wait_until("the tenant to be deleted", || {
        let tenants = tier.client(&["tenant", "list", "--json"]);
        assert!(tenants.is_empty() || tenants.contains("deleting"), "{tenants}");
        tenants.is_empty() && !is_receiving(tier)
    });
}

#[test]
fn an_import_that_fails_or_is_interrupted_leaves_no_tenant() {
    let mut source = Cluster::init();
    let tier = empty_tier(source.installation());

    shell(&source.data_dir(), "echo torn > base/1/99999");
    let import = import_command(&tier, &source.data_dir()).spawn().unwrap();
    fails_without_a_trace(&tier, import, "99999 has 5 bytes");

    let import = long_import(&tier, &source);
    kill_process(Pid::from_child(&import), Signal::INT).unwrap();
    fails_without_a_trace(&tier, import, "cancelled");

    let import = long_import(&tier, &source);
    source.start(&[]);
    release(&source);
    fails_without_a_trace(&tier, import, "started during the import");
}
