//! Passwords, ports, settings and scheduled jobs across resets, moves and branches.

use std::process::{Child, Stdio};

use lakebed_pgtest::wait_until;
use postgres::NoTls;
use serde_json::json;

use super::Hosted;
use crate::http_api::Api;

const ROLE: &str = "o'dd \"app";

pub(super) fn issue(cluster: &Hosted, endpoint: &str, role: &str) -> String {
    let issued = cluster.json(&["endpoint", "password", endpoint, "--role", role]);
    issued[0]["password"].as_str().unwrap().to_owned()
}

pub(super) fn admits(cluster: &Hosted, role: &str, password: &str) -> bool {
    let mut config: postgres::Config = cluster.url_at("g1", "acme-dev").parse().unwrap();
    config.user(role).password(password).connect(NoTls).is_ok()
}

#[test]
fn a_reset_or_restore_keeps_the_passwords_of_the_endpoint_and_no_others() {
    let mut cluster = Hosted::start(&["a1"]);
    cluster.sql(
        "acme-main",
        r#"create role "o'dd ""app" login; create role shared login"#,
    );
    let of_parent = issue(&cluster, "acme-main", ROLE);
    issue(&cluster, "acme-main", "shared");
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster.sql("acme-dev", "create role only_here login");
    issue(&cluster, "acme-dev", "only_here");
    let own = issue(&cluster, "acme-dev", ROLE);
    let rotated = issue(&cluster, "acme-main", "shared");
    for is_first in [true, false] {
        cluster.run(&["branch", "reset", "acme/dev"]);
        // An endpoint that started just before its agent stopped counts as running, so it may be restarted at any time.
        if is_first {
            assert_eq!(cluster.show("acme-dev")["state"], "suspended");
        }
        cluster.0.take("a1").stop();
        cluster.0.up("a1");
        wait_until("the agent", || cluster.try_client("acme-main").is_ok());
    }
    assert!(admits(&cluster, ROLE, &own) && !admits(&cluster, ROLE, &of_parent));
    assert!(admits(&cluster, "shared", &rotated));

    let before = cluster.sql("acme-dev", "select pg_current_wal_flush_lsn()");
    cluster.sql(
        "acme-dev",
        r#"set password_encryption = 'scram-sha-256'; alter role "o'dd ""app" password 'later'"#,
    );
    cluster.run(&["restore", "acme/dev", "--at", &before]);
    assert!(admits(&cluster, ROLE, "later") && !admits(&cluster, ROLE, &own));

    // A branch that cannot start can still be reset.
    cluster.sql("acme-dev", "alter system set shared_preload_libraries = absent");
    cluster.run(&["endpoint", "suspend", "acme-dev", "--force"]);
    let reset = cluster
        .command(&["branch", "reset", "acme/dev", "--from=main"])
        .output()
        .unwrap();
    assert!(reset.status.success(), "{reset:?}");
    assert!(admits(&cluster, ROLE, &of_parent));
    let notices = String::from_utf8_lossy(&reset.stderr);
    assert!(notices.contains("could not keep passwords"), "{notices}");
}

#[test]
fn a_reset_names_the_passwords_that_it_changes_and_keeps_a_concurrent_change() {
    let cluster = Hosted::start(&["a1"]);
    cluster.sql("acme-main", "create role app login; create role unmarked login");
    cluster.run(&["branch", "create", "acme/dev"]);
    issue(&cluster, "acme-dev", "app");
    // All that an agent of an earlier release did.
    cluster.sql("acme-dev", "alter role unmarked password 'issued'");
    let mut client = cluster.client("acme-dev");
    let reset = spawn(&cluster, &["branch", "reset", "acme/dev"]);
    // Postgres stores an MD5 verifier as it is, which makes this loop fast.
    let verifier = |number: u32| format!("md5{number:032}");
    let unconfirmed = (0..u32::MAX)
        .find(|number| {
            client
                .batch_execute(&format!("alter role app password '{}'", verifier(*number)))
                .is_err()
        })
        .unwrap();
    let notices = String::from_utf8(reset.wait_with_output().unwrap().stderr).unwrap();
    let kept = cluster.sql(
        "acme-dev",
        "select rolpassword from pg_authid where rolname = 'app'",
    );
    assert!(
        unconfirmed == 0 || kept >= verifier(unconfirmed - 1),
        "{kept} of {unconfirmed}"
    );
    assert!(notices.contains("stays: \"unmarked\"\n"), "{notices}");
}

pub(super) fn spawn(cluster: &Hosted, arguments: &[&str]) -> Child {
    cluster
        .command(arguments)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

pub(super) fn has_branch(cluster: &Hosted, prefix: &str) -> bool {
    let endpoints = cluster.json(&["endpoint", "list"]);
    endpoints.iter().any(|row| {
        row["name"]
            .as_str()
            .unwrap()
            .starts_with(&format!("acme-{prefix}"))
    })
}

/// Kills the command, the controller and the agent once a branch with this prefix is recorded.
fn interrupt(cluster: &mut Hosted, arguments: &[&str], prefix: &str) {
    // The new timeline cannot become active meanwhile.
    cluster.process("p101").pause();
    let mut command = spawn(cluster, arguments);
    wait_until("the branch", || has_branch(cluster, prefix));
    command.kill().unwrap();
    assert!(!command.wait().unwrap().success());
    cluster.0.take("c1").kill();
    cluster.0.take("a1").kill();
    cluster.process("p101").resume();
    cluster.0.up("c1");
}

#[test]
fn an_interrupted_reset_is_finished_before_clients_are_admitted() {
    let mut cluster = Hosted::start(&["a1"]);
    cluster.sql("acme-main", "create role app login");
    let of_parent = issue(&cluster, "acme-main", "app");
    cluster.run(&["branch", "create", "acme/dev"]);
    let own = issue(&cluster, "acme-dev", "app");
    cluster.update("acme-main", &["--set=app.a=1"]);
    for endpoint in ["acme-main", "acme-dev"] {
        cluster.run(&["endpoint", "suspend", endpoint, "--force"]);
    }
    interrupt(&mut cluster, &["branch", "reset", "acme/dev"], "dev-before");
    wait_until("the refusal of a second reset", || {
        cluster
            .try_run(&["branch", "reset", "acme/dev"])
            .unwrap_err()
            .contains("an earlier reset has yet")
    });
    cluster.0.up("a1");
    wait_until("the endpoint", || {
        assert!(!admits(&cluster, "app", &of_parent));
        admits(&cluster, "app", &own)
    });
    assert_eq!(cluster.sql("acme-dev", "show app.a"), "1");
    wait_until("the deletion", || !has_branch(&cluster, "dev-before"));
    assert_eq!(cluster.show("acme-dev")["settings"], json!({ "app.a": "1" }));

    // If the passwords are lost before they were copied, no client is admitted until a user has been told.
    cluster.run(&["endpoint", "suspend", "acme-dev", "--force"]);
    interrupt(
        &mut cluster,
        &["branch", "reset", "acme/dev", "--keep-as=old"],
        "old",
    );
    wait_until("the controller", || {
        cluster.try_run(&["branch", "delete", "acme/old"]).is_ok()
    });
    cluster.0.up("a1");
    wait_until("the refusal", || {
        cluster
            .try_run(&["endpoint", "start", "acme-dev"])
            .unwrap_err()
            .contains("cannot carry passwords")
    });
    cluster.refuses(
        &["endpoint", "update", "acme-dev", "--unset=lakebed.passwords_from"],
        "reserved",
    );
    let reset = cluster
        .command(&["branch", "reset", "acme/dev"])
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&reset.stderr).contains("could not keep passwords"),
        "{reset:?}"
    );
    assert!(admits(&cluster, "app", &of_parent));
}

#[test]
fn a_late_copy_keeps_a_password_that_was_set_on_a_direct_port() {
    let mut cluster = Hosted::start(&["a1"]);
    cluster.sql("acme-main", "create role app login; create role other login");
    cluster.run(&["branch", "create", "acme/dev"]);
    issue(&cluster, "acme-dev", "app");
    let of_other = issue(&cluster, "acme-dev", "other");
    for endpoint in ["acme-main", "acme-dev"] {
        cluster.run(&["endpoint", "suspend", endpoint, "--force"]);
    }
    interrupt(&mut cluster, &["branch", "reset", "acme/dev"], "dev-before");
    wait_until("the new timeline", || {
        cluster.try_run(&["branch", "isolate", "acme/dev"]).is_ok()
    });
    let compute = cluster.compute("acme/dev");
    compute.sql(&["alter role app password 'direct'"]);
    compute.stop();
    cluster.0.up("a1");
    wait_until("the endpoint", || admits(&cluster, "other", &of_other));
    assert!(admits(&cluster, "app", "direct"));
    let notices = cluster.show("acme-dev")["notices"].to_string();
    assert!(notices.contains(r#"an inherited one: \"app\"""#), "{notices}");

    cluster.run(&["branch", "reset", "acme/dev"]);
    assert!(admits(&cluster, "other", &of_other) && !admits(&cluster, "app", "direct"));
}

#[test]
fn a_reset_that_cannot_keep_passwords_succeeds_and_says_so() {
    let mut cluster = Hosted::start(&["a1"]);
    let api = Api(cluster.process("c1").admin.clone());
    let reset =
        || api.expect(200, "POST /v1/tenants/acme/branches/dev/reset", json!({}))["notices"].to_string();
    cluster.run(&["branch", "create", "acme/dev"]);
    issue(&cluster, "acme-dev", "postgres");
    assert_eq!(reset(), "[]");
    // The new state cannot start.
    cluster.update("acme-main", &["--set=shared_preload_libraries=/dev/null"]);
    let notices = reset();
    assert!(notices.contains("could not keep passwords"), "{notices}");
    cluster.0.take("a1").stop();
    let notices = reset();
    assert!(notices.contains("no agent is running"), "{notices}");
}

#[test]
fn cron_jobs_with_the_address_of_the_parent_stay_on_the_branch() {
    let cluster = Hosted::start(&["a1"]);
    cluster.update("acme-main", &["--set=shared_preload_libraries=pg_cron"]);
    cluster.run(&["endpoint", "restart", "acme-main"]);
    let port = cluster.sql("acme-main", "show port");
    cluster.sql(
        "acme-main",
        &format!(
            "create extension pg_cron; create table ticks as select 0 port;
             select cron.schedule('@reboot', $$insert into ticks select current_setting('port')::int$$);
             alter table cron.job add check (nodeport = {port})"
        ),
    );
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster.run(&["branch", "activate", "acme/dev"]);
    let ran_here = "select count(*) from ticks where port = inet_server_port()";
    wait_until("the job", || cluster.sql("acme-dev", ran_here) == "1");

    // A local worker must not run a job that is meant for another server.
    cluster.sql(
        "acme-dev",
        &format!("insert into cron.job (schedule, command, nodename, nodeport) values ('0 0 31 2 *', 'select', '127.0.0.2', {port})"),
    );
    cluster.run(&["endpoint", "restart", "acme-dev"]);
    assert_eq!(cluster.sql("acme-dev", "show cron.use_background_workers"), "off");
    let is_stopped = "select count(*) = 0 from pg_stat_activity where backend_type = 'pg_cron launcher'";
    assert_eq!(cluster.sql("acme-dev", is_stopped), "t");
    let notices = cluster.show("acme-dev")["notices"].to_string();
    assert!(notices.contains("no job runs"), "{notices}");
}

#[test]
fn inherited_cron_jobs_for_other_hosts_are_deactivated_after_a_first_start_without_pg_cron() {
    const PRELOAD: &str = "--set=shared_preload_libraries=pg_cron";
    const UNMARK: &str = "alter database template0 reset all";
    let cluster = Hosted::start(&["a1"]);
    cluster.update("acme-main", &[PRELOAD]);
    cluster.run(&["endpoint", "restart", "acme-main"]);
    cluster.sql(
        "acme-main",
        &format!(
            "create extension pg_cron; select cron.schedule('0 0 31 2 *', 'select');
             update cron.job set nodename = '127.0.0.2'; insert into cron.job_run_details (jobid) values (1); {UNMARK}"
        ),
    );
    cluster.update("acme-main", &["--unset=shared_preload_libraries"]);
    // The second branch is like one whose scheduler ran under an earlier release.
    for (branch, sql, is_active) in [
        ("new", "create table t ()", "f"),
        (
            "upgraded",
            "insert into cron.job_run_details (jobid) values (1)",
            "t",
        ),
    ] {
        let (endpoint, branch) = (format!("acme-{branch}"), format!("acme/{branch}"));
        cluster.run(&["branch", "create", &branch]);
        cluster.sql(&endpoint, sql);
        cluster.run(&["branch", "activate", &branch]);
        cluster.update(&endpoint, &[PRELOAD]);
        cluster.run(&["endpoint", "restart", &endpoint]);
        assert_eq!(cluster.sql(&endpoint, "select active from cron.job"), is_active);
    }
}

#[test]
fn branches_and_replicas_inherit_settings_but_not_sizes() {
    const SHOW: &str = "select concat_ws(' ', current_setting('app.a'), current_setting('app.b', true), \
                        current_setting('work_mem'))";
    let cluster = Hosted::start(&["a1"]);
    cluster.update(
        "acme-main",
        &["--set=app.a=1", "--set=work_mem=1GB", "--idle-policy=keep"],
    );
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster.run(&["endpoint", "create", "reports", "--branch=acme/main", "--replica"]);
    for endpoint in ["acme-dev", "reports"] {
        assert_eq!(cluster.sql(endpoint, SHOW), "1 4MB");
        assert_eq!(cluster.show(endpoint)["idle_policy"], "keep");
    }
    cluster.update("acme-dev", &["--set=app.a=own"]);
    cluster.update("acme-main", &["--set=app.b=2"]);
    cluster.run(&["branch", "reset", "acme/dev", "--keep-as=old"]);
    assert_eq!(cluster.sql("acme-dev", SHOW), "own 2 4MB");
    assert_eq!(cluster.sql("acme-old", SHOW), "own 4MB");
}

#[test]
fn cron_jobs_run_on_their_own_branch_after_a_restart_or_move() {
    const TICKS: &str = "select count(*) from ticks";
    let mut cluster = Hosted::start(&["a1"]);
    let wait_for_ticks = |cluster: &Hosted, endpoint, count: &str| {
        wait_until(&format!("{count} runs on {endpoint}"), || {
            cluster.try_client(endpoint).is_ok() && cluster.sql(endpoint, TICKS) == count
        });
    };
    cluster.update("acme-main", &["--set=shared_preload_libraries=pg_cron"]);
    cluster.run(&["endpoint", "restart", "acme-main"]);
    // These run at once after a start. The second uses a socket, as a job of an imported cluster may.
    cluster.sql(
        "acme-main",
        "create extension pg_cron; create table ticks (); create unlogged table scratch as select 7;
         create procedure tick() language plpgsql as 'begin insert into ticks default values; commit; end';
         select cron.schedule('@reboot', 'call tick()') from generate_series(1, 2);
         update cron.job set nodename = '127.0.0.1' where jobid = 1;
         update cron.job set nodename = '/nonexistent' where jobid = 2;
         select cron.schedule('remote', '0 0 31 2 *', 'select');
         update cron.job set nodename = '127.0.0.2', nodeport = 1 where jobid = 3",
    );
    let port = cluster.sql("acme-main", "show port");
    cluster.0.up("a2");
    cluster.0.take("a1").stop();
    wait_for_ticks(&cluster, "acme-main", "2");
    assert_eq!(cluster.sql("acme-main", "table scratch"), "7");
    assert_eq!(cluster.sql("acme-main", "show port"), port);

    // Like a parent that a wal-client feeds.
    cluster.sql("acme-main", "alter database template0 reset all");
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster.sql("acme-dev", "select cron.schedule('@reboot', 'call tick()')");
    assert_eq!(cluster.sql("acme-dev", TICKS), "2");
    cluster.run(&["branch", "activate", "acme/dev"]);
    cluster.run(&["endpoint", "restart", "acme-dev"]);
    wait_for_ticks(&cluster, "acme-dev", "5");
    assert_eq!(
        cluster.sql("acme-dev", "select nodeport from cron.job where jobid = 3"),
        "1"
    );
    assert_eq!(cluster.sql("acme-main", TICKS), "2");

    // That host may be the parent, so the job waits until a user activates it.
    let is_active = |endpoint| cluster.sql(endpoint, "select active from cron.job where jobid = 3") == "t";
    assert!(is_active("acme-main") && !is_active("acme-dev"));
    let notices = cluster.show("acme-dev")["notices"].to_string();
    assert!(notices.contains("parent: 3 (inactive);"), "{notices}");
    cluster.sql("acme-dev", "update cron.job set active = true");
    cluster.run(&["endpoint", "restart", "acme-dev"]);
    assert!(is_active("acme-dev"));

    // This start puts back the mark that was removed above.
    cluster.run(&["endpoint", "restart", "acme-main"]);
    assert!(is_active("acme-main"));
    // After a restore, the address that a job of the previous state names may be the restored branch's.
    let lsn = cluster.sql("acme-main", "select pg_current_wal_flush_lsn()");
    cluster.run(&["restore", "acme/main", "--at", &lsn, "--keep-as=old"]);
    cluster.run(&["branch", "activate", "acme/old"]);
    assert!(!is_active("acme-old"));
}

#[test]
fn a_bare_reset_follows_a_restored_parent_or_is_refused() {
    let cluster = Hosted::start(&["a1"]);
    let restore = |branch: &str, keep_as: &str| {
        let endpoint = format!("acme-{branch}");
        cluster.sql(&endpoint, "insert into orders values (1)");
        let lsn = cluster.sql(&endpoint, "select pg_current_wal_flush_lsn()");
        cluster.sql(&endpoint, "truncate orders");
        cluster.run(&[
            "restore",
            &format!("acme/{branch}"),
            "--at",
            &lsn,
            "--keep-as",
            keep_as,
        ]);
    };
    cluster.sql("acme-main", "create table orders (n int)");
    cluster.run(&["branch", "create", "acme/dev"]);
    restore("main", "first");
    restore("main", "second");
    restore("dev", "own");
    for _ in 0..2 {
        cluster.run(&["branch", "reset", "acme/dev"]);
        assert_eq!(cluster.sql("acme-dev", "select count(*) from orders"), "2");
    }
    cluster.refuses(&["branch", "reset", "acme/main"], "has no parent");
    cluster.run(&["branch", "create", "acme/late", "--from=second"]);
    cluster.refuses(&["branch", "reset", "acme/late"], "a previous state of 'main'");
}
