//! Background workers of extensions: isolation stops them, and they keep their endpoint awake.

use std::path::Path;
use std::process::Command;
use std::sync::mpsc;

use lakebed_pgtest::{Installation, run, temp_dir, wait_until};
use postgres::NoTls;

use super::{Hosted, value};
use crate::gateway::pooling::hosted;

/// Its workers have no database connection, so `pg_stat_activity` omits them. Each creates a file that is named after it.
const EXTENSION: &str = r#"
#include "postgres.h"
#include <unistd.h>
#include "fmgr.h"
#include "miscadmin.h"
#include "postmaster/bgworker.h"
#include "storage/ipc.h"
PG_MODULE_MAGIC;

static BackgroundWorker worker = {
    .bgw_name = NAME, .bgw_type = NAME " worker", .bgw_library_name = LIBRARY, .bgw_function_name = "work",
    .bgw_flags = BGWORKER_SHMEM_ACCESS, .bgw_start_time = BgWorkerStart_ConsistentState, .bgw_restart_time = 3600,
};

void work(Datum argument) {
    BackgroundWorkerUnblockSignals();
    fclose(fopen(psprintf("%s/" NAME "-%d", OUTPUT, PostmasterPid), "w"));
    while (MyBgworkerEntry->bgw_notify_pid == 0)
        pause();
    proc_exit(DatumGetInt32(argument));
}

void _PG_init(void) {
    if (process_shared_preload_libraries_in_progress)
        RegisterBackgroundWorker(&worker);
}

static Datum has_run(void) {
    return BoolGetDatum(access(psprintf("%s/" NAME "-%d", OUTPUT, PostmasterPid), F_OK) == 0);
}

PG_FUNCTION_INFO_V1(ran);
Datum ran(PG_FUNCTION_ARGS) { return has_run(); }

/* Runs a worker that exits with the given status. */
PG_FUNCTION_INFO_V1(launch);
Datum launch(PG_FUNCTION_ARGS) {
    BackgroundWorkerHandle *handle;
    worker.bgw_notify_pid = MyProcPid;
    worker.bgw_main_arg = PG_GETARG_DATUM(0);
    if (!RegisterDynamicBackgroundWorker(&worker, &handle))
        elog(ERROR, "no free slot");
    WaitForBackgroundWorkerShutdown(handle);
    return has_run();
}
"#;

fn build(postgres: &Installation, directory: &Path, name: &str) -> String {
    let (source, library) = (
        directory.join("worker.c"),
        format!("{}/{name}-1.2.so", directory.display()),
    );
    std::fs::write(&source, EXTENSION).unwrap();
    run(Command::new("cc")
        .args(["-shared", "-fPIC", "-o", &library])
        .args([
            format!("-DNAME={name:?}"),
            format!("-DLIBRARY={library:?}"),
            format!("-DOUTPUT={directory:?}"),
        ])
        .arg("-I")
        .args([postgres.headers(), source]));
    library
}

fn shows(cluster: &Hosted, endpoint: &str, field: &str, text: &str) -> bool {
    cluster.show(endpoint)[field].to_string().contains(text)
}

/// Starts the endpoint, and waits until it has refused the workers of `library`.
fn wait_for_refusal(cluster: &Hosted, endpoint: &str, library: &str) {
    cluster.sql(endpoint, "select 1");
    wait_until(&format!("{endpoint} to refuse {library}"), || {
        shows(cluster, endpoint, "notices", &format!("add {library} to"))
    });
}

fn assert_runs_parallel_queries(cluster: &Hosted, endpoint: &str) {
    let plan = cluster.sql(
        endpoint,
        "select set_config(name, 'on', false) from pg_settings where name in ('force_parallel_mode', 'debug_parallel_query');
         explain (analyze, format json) select count(*) from pg_class",
    );
    assert!(plan.contains("\"Workers Launched\": 1"), "{plan}");
}

#[test]
fn unknown_workers_run_only_where_they_are_allowed_and_keep_that_endpoint_awake() {
    for postgres in Installation::newest().or_all_majors() {
        let (directory, cluster) = (temp_dir(), hosted(&postgres));
        let [feed, task] = ["feed", "task"].map(|name| build(&postgres, directory.path(), name));
        let feeds = |endpoint| cluster.sql(endpoint, "select feed_ran()") == "t";
        cluster.sql(
            "acme-main",
            &format!(
                "create function feed_ran() returns bool as '{feed}', 'ran' language c;
                 create function launch(int) returns bool as '{task}' language c"
            ),
        );
        cluster.update(
            "acme-main",
            &[
                &format!("--set=shared_preload_libraries={feed}"),
                "--set=lakebed.allowed_workers=feed",
            ],
        );
        cluster.run(&["endpoint", "restart", "acme-main"]);
        wait_until("the parent's worker", || feeds("acme-main"));
        assert_eq!(cluster.sql("acme-main", "select launch(0)"), "t");
        assert!(shows(&cluster, "acme-main", "awake_because", "feed worker"));
        assert!(!shows(&cluster, "acme-main", "awake_because", "task worker"));
        // A worker that has failed is waiting for its restart.
        cluster.sql("acme-main", "select launch(1)");
        assert!(shows(&cluster, "acme-main", "awake_because", "task worker"));
        cluster.update("acme-main", &["--idle-timeout=1s"]);

        // Neither the branch nor its replica inherits the option.
        cluster.run(&["branch", "create", "acme/dev"]);
        cluster.run(&["endpoint", "create", "reader", "--branch=acme/dev", "--replica"]);
        for endpoint in ["acme-dev", "reader"] {
            wait_for_refusal(&cluster, endpoint, "feed");
            assert!(!feeds(endpoint) && !shows(&cluster, endpoint, "awake_because", "feed"));
        }

        // A caller is warned instead of waiting forever, and refused workers use up no slots.
        let (sender, warnings) = mpsc::channel();
        let mut config: postgres::Config = cluster.url_at("g1", "acme-dev").parse().unwrap();
        config.notice_callback(move |notice| sender.send(notice.to_string()).unwrap());
        let mut client = config.connect(NoTls).unwrap();
        for _ in 0..10 {
            assert_eq!(value(&mut client, "select launch(0)"), "f");
            let warning = warnings.try_recv().unwrap();
            assert!(
                warning.starts_with("WARNING: the background workers of task,"),
                "{warning}"
            );
        }
        drop(client);
        wait_for_refusal(&cluster, "acme-dev", "task");
        assert_runs_parallel_queries(&cluster, "acme-dev");

        cluster.update(
            "acme-dev",
            &[
                "--set=lakebed.allowed_workers=other, feed",
                "--set=lakebed.suspendable_workers=feed",
            ],
        );
        cluster.run(&["endpoint", "restart", "acme-dev"]);
        wait_until("the allowed worker", || feeds("acme-dev"));
        assert_eq!(cluster.sql("acme-dev", "select launch(0)"), "f");
        cluster.update("acme-dev", &["--idle-timeout=1s"]);
        cluster.wait_until_suspended("acme-dev");

        // The parent has been without clients for longer, and only a request suspends it.
        assert!(shows(&cluster, "acme-main", "awake_because", "task worker"));
        cluster.run(&["endpoint", "suspend", "acme-main"]);
    }
}

#[test]
fn pg_cron_is_stopped_alone_and_runs_its_jobs_on_the_branch_that_allows_it() {
    let cluster = Hosted::start(&["a1"]);
    cluster.update(
        "acme-main",
        &["--set=shared_preload_libraries=pg_cron,pg_prewarm"],
    );
    cluster.run(&["endpoint", "restart", "acme-main"]);
    cluster.sql(
        "acme-main",
        "create extension pg_cron; create table ticks (port int);
         select cron.schedule('@reboot', 'insert into ticks select inet_server_port()')",
    );
    cluster.run(&["branch", "create", "acme/dev"]);
    wait_for_refusal(&cluster, "acme-dev", "pg_cron");
    wait_until("the harmless worker", || {
        cluster
            .sql("acme-dev", "show lakebed.workers")
            .contains("running\tpg_prewarm")
    });
    assert_runs_parallel_queries(&cluster, "acme-dev");
    cluster.sql("acme-dev", "select cron.schedule('0 0 31 2 *', 'select')");

    cluster.update("acme-dev", &["--set=lakebed.allowed_workers=pg_cron"]);
    cluster.run(&["endpoint", "restart", "acme-dev"]);
    wait_until("the job", || {
        cluster.sql(
            "acme-dev",
            "select count(*) from ticks where port = inet_server_port()",
        ) == "1"
    });
}
