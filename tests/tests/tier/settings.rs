//! Postgres settings and configuration files behave as on a stock server, or the compute says why not.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use lakebed_pgtest::{Cluster, InitOptions, Installation, Stop, wait_until};
use lakebed_tests::{Compute, Shape, Tier, process_exists};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Runs a test on the default Postgres, or on every major version in a full run.
pub fn on_versions(test: impl Fn(&Tier, &Installation) + Sync) {
    let run = |postgres: &Installation| {
        test(
            &Tier::start(&Shape {
                postgres: postgres.clone(),
                ..Shape::default()
            }),
            postgres,
        );
    };
    Installation::default_15().or_all_majors().iter().for_each(run);
}

pub fn append(directory: &Path, file: &str, line: &str) {
    let path = directory.join(file);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    writeln!(
        File::options().create(true).append(true).open(path).unwrap(),
        "{line}"
    )
    .unwrap();
}

fn restart(tier: &Tier, compute: Compute) -> Compute {
    compute.stop();
    tier.compute("main", "c")
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "no `{part}` in: {text}");
}

#[test]
fn files_persist_and_settings_are_applied_or_reported() {
    on_versions(|tier, _| {
        let compute = tier.compute("main", "c");
        assert_eq!(compute.status()["notices"].to_string(), "[]");
        let (data, source) = (compute.data_dir(), lakebed_pgtest::temp_dir());
        append(source.path(), "global/pg_control", "");
        let at = source.path().display();
        let paths =
            format!("data_directory = '{at}'\nexternal_pid_file = '{at}/pid'\nlog_directory = '{at}/log'");
        append(&data, "postgresql.conf", &paths);
        append(
            &data,
            "postgresql.conf",
            "logging_collector = on\ninclude_dir = 'conf.d'",
        );
        append(
            &data,
            "conf.d/a.conf",
            "work_mem = 17MB\ninclude '../more/tuning'",
        );
        append(&data, "more/tuning", "commit_delay = 7\nfull_page_writes = on");
        compute.sql(&[
            "alter system set wal_level = logical",
            "alter system set fsync = off",
        ]);
        append(&data, "postgresql.auto.conf", "temp_buffers = 9MB");
        wait_until("a warning", || {
            compute
                .sidecar
                .log()
                .contains("fsync = 'off' (postgresql.auto.conf:4) is not applied")
        });

        let compute = restart(tier, compute);
        let show = [
            "show work_mem",
            "show commit_delay",
            "show full_page_writes",
            "show wal_level",
            "show fsync",
            "show temp_buffers",
        ];
        assert_eq!(compute.sql(&show), "17MB\n7\non\nlogical\non\n9MB");
        assert_eq!(Path::new(&compute.sql(&["show data_directory"])), data);
        assert_eq!(
            fs::read_dir(source.path()).unwrap().count(),
            1,
            "nothing is written to the source"
        );
        let status = compute.status();
        let notices = status["notices"].as_array().unwrap().iter();
        let names: Vec<_> = notices
            .filter_map(|notice| notice.as_str()?.split(' ').next())
            .collect();
        assert_eq!(
            names,
            ["data_directory", "external_pid_file", "fsync", "log_directory"]
        );
        assert_eq!(status["full_page_writes"]["on"], true);

        fs::remove_file(data.join("conf.d/a.conf")).unwrap();
        assert_eq!(restart(tier, compute).sql(&show), "4MB\n0\noff\nlogical\non\n9MB");
    });
}

/// A Postgres module that delays every new process by a second, before Postgres runs in it.
const SLOW_FORK: &str = r#"
#include <pthread.h>
#include <unistd.h>
static void delay(void) { sleep(1); }
void _PG_init(void) { pthread_atfork(0, 0, delay); }
"#;

#[test]
fn a_failed_start_is_explained_although_the_logging_collector_starts_late() {
    for postgres in Installation::newest().or_all_majors() {
        let tier = Tier::start(&Shape {
            safekeepers: 1,
            shards: 1,
            postgres: postgres.clone(),
            ..Shape::default()
        });
        let module = crate::module::build(&postgres, &tier.home().join("slow_fork.c"), SLOW_FORK);
        let compute = tier.compute("main", "c");
        append(&compute.data_dir(), "pg_hba.conf", "hots all all");
        compute.stop();
        let preload = format!("--set=shared_preload_libraries={}", module.display());
        let options = ["--set=logging_collector=on", &preload];
        let failure = Compute::try_start(&postgres, &tier.connect("main"), &tier.home().join("c"), &options);
        assert_has(&failure.unwrap_err(), "invalid connection type \"hots\"");
    }
}

#[test]
fn a_bad_setting_does_not_lock_the_branch() {
    on_versions(|tier, postgres| {
        let failure =
            || Compute::try_start(postgres, &tier.connect("main"), &tier.home().join("c"), &[]).unwrap_err();
        let compute = tier.compute("main", "c");
        let data = compute.data_dir();
        assert_has(
            &tier.refused_client(&["config", "set", "main", "work_mem=1MB"]),
            "use ALTER SYSTEM",
        );
        append(&data, "postgresql.conf", "include_dir 'conf.d'");
        append(&data, "conf.d/a.conf", "work_mme = 17MB");
        append(&data, "conf.d/b.conf", "== broken");
        let hba = fs::read(data.join("pg_hba.conf")).unwrap();
        append(&data, "pg_hba.conf", "hots all all");
        compute.stop();
        tier.client(&["branch", "create", "before"]);

        assert_has(&failure(), "FATAL:  configuration file");
        tier.client(&["config", "unset", "main", "conf.d/b.conf:1"]);
        assert_has(&failure(), "unrecognized configuration parameter \"work_mme\"");
        tier.client(&["config", "unset", "main", "work_mme"]);
        tier.client(&[
            "config",
            "set",
            "main",
            "cluster_name=it's #1",
            "logging_collector=on",
        ]);
        assert_has(
            &tier.refused_client(&["config", "set", "main", "work_mem=1MB", "fsync=off"]),
            "refused",
        );
        assert_has(&failure(), "invalid connection type \"hots\"");

        // Local repairs are adopted, unless the stored file has changed too.
        fs::write(data.join("pg_hba.conf"), hba).unwrap();
        append(&data, "postgresql.auto.conf", "work_mem = 2MB");
        tier.client(&["config", "set", "main", "temp_buffers=9MB"]);
        let compute = tier.compute("main", "c");
        assert_has(
            &compute.status()["notices"].to_string(),
            "discarded the local edit of postgresql.auto.conf",
        );
        compute.kill();
        let shown = tier.compute("main", "elsewhere").sql(&[
            "show cluster_name",
            "show work_mem",
            "show temp_buffers",
        ]);
        assert_eq!(shown, "it's #1\n4MB\n9MB");

        let before: Value =
            serde_json::from_str(&tier.client(&["config", "show", "test/before", "--json"])).unwrap();
        assert_eq!(before["problems"][0], "conf.d/b.conf:1: syntax error");
        assert_has(&before["settings"].to_string(), "work_mme");
    });
}

#[test]
fn a_change_back_to_the_imported_settings_is_logged() {
    let mut source = Cluster::init();
    append(
        &source.data_dir(),
        "postgresql.conf",
        "track_commit_timestamp = on\nmax_connections = 50",
    );
    source.start(&[]);
    source.sql("create extension pg_walinspect");
    source.stop(Stop::Clean);
    let tier = Tier::start_from(&Shape::default(), Some(&source.data_dir()));
    tier.compute_with("main", "c", &["--set=track_commit_timestamp=off"])
        .stop();
    let compute = tier.compute("main", "c");
    let time = "select pg_xact_commit_timestamp(xmin) from t";
    let committed = compute.sql(&["create table t as select 1", time]);
    assert_ne!(committed, "");
    compute.stop();

    // Standbys rely on these records.
    for (connections, records) in [(40, "1"), (40, "0"), (50, "1")] {
        let compute = tier.compute_with("main", "c", &[&format!("--set=max_connections={connections}")]);
        assert_eq!(compute.sql(&[time]), committed);
        let logged = "select count(*) from pg_control_checkpoint(), pg_get_wal_records_info(redo_lsn, \
                      pg_current_wal_flush_lsn()) where record_type = 'PARAMETER_CHANGE'";
        assert_eq!(compute.sql(&[logged]), records, "{connections}");
        compute.stop();
    }
}

#[test]
fn a_base_backup_is_a_stock_cluster_with_stock_settings() {
    on_versions(|tier, postgres| {
        let compute = tier.compute("main", "c");
        compute.sql(&[
            "create table t as select generate_series(1, 20000) n",
            "create index on t (n)",
        ]);
        // As earlier versions left it.
        append(
            &compute.data_dir(),
            "postgresql.conf",
            "include_if_exists = 'lakebed.conf'",
        );
        append(
            &compute.data_dir(),
            "lakebed.conf",
            "# Written by the sidecar\nfull_page_writes = off",
        );
        let compute = restart(tier, compute);

        let mut copy = Cluster::init_with(postgres, &InitOptions::default());
        let directory = copy.data_dir().display().to_string();
        fs::remove_dir_all(&directory).unwrap();
        compute.run(
            "pg_basebackup",
            &["-D", &directory, "--checkpoint=fast", "--no-sync"],
        );
        compute.run("pg_verifybackup", &[&directory]);
        copy.start(&[]);
        assert_eq!(
            copy.sql("select count(*), current_setting('full_page_writes') from t"),
            "20000|on"
        );
        assert_eq!(
            copy.sql("select count(*) from pg_file_settings where sourcefile not like '%/postgresql.conf'"),
            "0"
        );
        assert_eq!(
            copy.sql("select pg_read_file('postgresql.conf') like '%lakebed.conf%'"),
            "f"
        );
    });
}

#[test]
fn no_backend_runs_without_its_shim_or_its_postmaster() {
    on_versions(|tier, postgres| {
        let compute = tier.compute("main", "c");
        append(tier.home(), "broken.so", "not a library");
        let shim = format!("--shim={}/broken.so", tier.home().display());
        let refused = Compute::try_start(postgres, &tier.connect("main"), &tier.home().join("d"), &[&shim]);
        assert_has(&refused.unwrap_err(), "Postgres cannot preload");
        // The refused start has not fenced this compute.
        compute.sql(&["create table t ()"]);

        let mut session = compute.connection();
        let backend: i32 = session.query_one("select pg_backend_pid()", &[]).unwrap().get(0);
        // Ends the loop if the test fails.
        session.batch_execute("set statement_timeout = '5min'").unwrap();
        std::thread::spawn(move || {
            session.batch_execute("do $$ begin raise log 'looping'; loop end loop; end $$")
        });
        wait_until("the loop", || compute.postgres_log().contains("STATEMENT:  do"));
        kill_process(Pid::from_raw(compute.postmaster()).unwrap(), Signal::KILL).unwrap();
        wait_until("the busy backend to exit", || !process_exists(backend));
    });
}
