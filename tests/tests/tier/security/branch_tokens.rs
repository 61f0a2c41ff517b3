//! A token for its own branches.

use std::process::Command;
use std::thread;

use lakebed_pgtest::{Installation, is_full_run, run};
use lakebed_tests::deployment::Deployment;
use postgres::{Client, NoTls};

use super::neighbours::{self, in_sandbox};
use super::{Token, assert_fails, https, settings, token};
use crate::endpoints::{Hosted, value};

const MAIN: &str = "acme-main";
const APPLICATION: &str = "create role app login password 'production'; grant all on schema public to app;
    create table orders as select 7 as id; alter table orders owner to app";
const MAPPING: &str = "create extension postgres_fdw; create server home foreign data wrapper postgres_fdw;
    grant usage on foreign server home to app; create user mapping for app server home options (user 'app', password 'production')";

fn url(cluster: &Deployment, token: &Token, branch: &str) -> Result<String, String> {
    Ok(token
        .run(cluster, &format!("connection-string {branch}"))?
        .trim()
        .to_owned())
}

fn query(url: &str, statement: &str) -> Result<String, String> {
    let mut client = Client::connect(url, NoTls).map_err(|error| format!("{error:?}"))?;
    Ok(value(&mut client, statement))
}

/// A program that has the token and nothing else.
fn job(cluster: &Deployment, token: &Token, program: &str) -> Command {
    let lakebed = std::path::PathBuf::from(cluster.command(&[]).get_program());
    let (own, postgres) = (
        lakebed.parent().unwrap().display(),
        cluster.settings.postgres.bin_dir.display(),
    );
    let mut job = Command::new(format!("{}/../{program}", env!("CARGO_MANIFEST_DIR")));
    job.env("PATH", format!("{own}:{postgres}:/usr/bin:/bin"))
        .env("LAKEBED_CONNECT", format!("lakebed://{}", cluster.address("c1")))
        .env("LAKEBED_CREDENTIALS", super::only_ca(cluster, "job"))
        .env("LAKEBED_TOKEN", &token.secret)
        .env("PR_PARENT", "acme/main");
    job
}

fn start() -> Hosted {
    let mut settings = settings(1, 1);
    settings.agent += "max_computes = 50\n";
    let cluster = Hosted::on(Deployment::start(settings, &["s1", "p101", "g1", "a1"]));
    cluster.sql(MAIN, APPLICATION);
    cluster
}

#[test]
fn a_branch_token_opens_only_its_own_branches() {
    let cluster = start();
    cluster.sql(MAIN, MAPPING);
    let ci = token(
        &cluster,
        "ci --role branches --for acme/main --login app --branches 2 --computes 1 --branch-ttl 1d",
    );
    let other = token(&cluster, "other --role branches --for acme/main");
    other.run(&cluster, "branch create theirs").unwrap();
    assert_fails(url(&cluster, &other, "theirs"), "[agent.isolation]");
    ci.run(&cluster, "branch create one").unwrap();
    assert!(cluster.json(&["branch", "show", "acme/one"])[0]["expires"].is_string());

    let first = url(&cluster, &ci, "one").unwrap();
    query(&first, "alter role app password 'changed'; select 1").unwrap();
    assert_eq!(url(&cluster, &ci, "one").unwrap(), first);
    let secrets = "select count(umoptions) from pg_user_mappings";
    assert_eq!(query(&first, secrets).unwrap(), "0");
    assert_eq!(
        query(&first, "update orders set id = 8 returning id").unwrap(),
        "8"
    );
    assert_fails(
        query(&first.replace("acme-one", MAIN), ""),
        "password authentication failed",
    );
    assert_fails(
        query(&cluster.url_at("g1", "acme-one"), ""),
        "password authentication failed",
    );

    for command in [
        "branch create two --from theirs",
        "branch create two --at 0/1",
        "branch create two --ttl 2d",
        "branch reset theirs",
        "branch reset main --from one",
        "branch reset one --from theirs",
        "branch reset one --keep-as old",
        "branch reset one --keep-for 1h",
        "branch delete theirs",
        "branch delete main --keep-children",
        "branch expire main --ttl 1h",
        "branch expire one --ttl none",
        "branch rename one two",
        "branch protect one",
        "branch activate one",
        "endpoint password acme-one",
        "endpoint update acme-one --local-disk none",
    ] {
        assert_fails(ci.run(&cluster, command), "permission denied");
    }
    let post = |path, body| https(&cluster, "c1", ("POST", path), &ci.curl(), body);
    assert_eq!(post("/v1/endpoints/acme-one/login", None).1["connection"], first);
    assert_eq!(post("/v1/endpoints/acme-theirs/login", None).0, 403);
    assert_eq!(
        post("/v1/tenants/acme/branches", Some(r#"{"name": "two"}"#)).0,
        201
    );
    assert_fails(
        ci.run(&cluster, "branch create three"),
        "token has reached its limit",
    );
    // Even an idle session keeps its compute, which gives way once the session has ended.
    let mut session = Client::connect(&first, NoTls).unwrap();
    assert_fails(url(&cluster, &ci, "two"), "limit on running computes");
    assert_eq!(value(&mut session, "table orders"), "8");
    drop(session);
    lakebed_pgtest::wait_until("the start", || url(&cluster, &ci, "two").is_ok());
    assert_eq!(
        cluster.json(&["endpoint", "show", "acme-one"])[0]["state"],
        "suspended"
    );
    assert_eq!(
        ci.run(&cluster, "branch diff one --database postgres").unwrap(),
        ""
    );

    // Not even a password that a reset would keep opens the new state before its credentials are removed.
    let issued = cluster
        .json(&["endpoint", "password", "acme-one", "--role", "app"])
        .remove(0);
    ci.run(&cluster, "branch reset one").unwrap();
    assert_fails(
        query(issued["connection"].as_str().unwrap(), ""),
        "password authentication failed",
    );

    cluster.run(&["token", "revoke", &ci.id]);
    assert_fails(
        token(&cluster, "ci --role viewer --for acme").run(&cluster, "branch delete one"),
        "permission denied",
    );
    let next = token(&cluster, "ci --role branches --for acme/main");
    let second = url(&cluster, &next, "one").unwrap();
    assert_ne!(second, first);
    assert_eq!(
        [secrets, "table orders"].map(|it| query(&second, it).unwrap()),
        ["0", "7"]
    );
    assert_fails(
        next.run(&cluster, "branch create three"),
        "token has reached its limit",
    );
    cluster.run(&["branch", "protect", "acme/one"]);
    cluster.run(&["branch", "protect", "acme/one", "--off"]);
    cluster.run(&["branch", "reset", "acme/two", "--from", "theirs"]);
    for taken in ["branch reset one", "branch delete two"] {
        assert_fails(next.run(&cluster, taken), "permission denied");
    }

    cluster.refuses(
        &["branch", "reset", "acme/main", "--from", "theirs"],
        "belongs to the token other",
    );

    // The token follows its parent, and not that branch's name.
    cluster.run(&[
        "restore",
        "acme/main",
        "--at",
        &cluster.sql(MAIN, "select pg_current_wal_flush_lsn()"),
    ]);
    cluster.run(&["branch", "rename", "acme/main", "base"]);
    cluster.run(&["branch", "create", "acme/main", "--from", "theirs"]);
    assert_fails(next.run(&cluster, "branch create four"), "only from 'base'");
    next.run(&cluster, "branch create four --from base --ttl 2m")
        .unwrap();
    assert_fails(next.run(&cluster, "branch expire four --ttl 1h"), "cannot extend");
}

#[test]
fn no_password_passes_between_a_token_and_other_branches() {
    let cluster = start();
    cluster.sql(
        MAIN,
        "alter system set shared_preload_libraries = pg_stat_statements",
    );
    cluster.sql(MAIN, "alter system set max_prepared_transactions = 2");
    cluster.run(&["endpoint", "restart", MAIN]);
    cluster.sql(
        MAIN,
        "create extension pg_stat_statements; grant pg_read_all_stats to app; alter role app password 'production';
         copy (select 'production') to program 'tee own.key >global/own'",
    );
    cluster.sql(
        MAIN,
        "begin; set local role app; create table later (); prepare transaction 'later'",
    );
    cluster.run(&["endpoint", "restart", MAIN]);
    let texts = "select count(*) from pg_stat_statements where query like '%produc' || 'tion%'";
    assert_ne!(cluster.sql(MAIN, texts), "0");

    let ci = token(&cluster, "ci --role branches --for acme/main --login app");
    ci.run(&cluster, "branch create pr").unwrap();
    // This replica starts before the primary has removed anything.
    cluster.run(&[
        "endpoint",
        "create",
        "acme-early",
        "--branch",
        "acme/pr",
        "--replica",
    ]);
    assert_eq!(cluster.sql("acme-early", texts), "0");
    cluster.run(&["endpoint", "delete", "acme-early"]);
    let given = url(&cluster, &ci, "pr").unwrap();
    cluster.run(&["endpoint", "restart", "acme-pr"]);
    for inherited in [texts, "select count(*) from pg_prepared_xacts"] {
        assert_eq!(query(&given, inherited).unwrap(), "0");
    }
    query(
        &given,
        "begin; alter role app password 'again'; prepare transaction 'again'",
    )
    .unwrap();
    let on = |branch: &str| given.replace("acme-pr", &format!("acme-{branch}"));
    let is_refused = |url: &str| assert_fails(query(url, ""), "password authentication failed");
    let as_admin = |endpoint: &str, statement: &str| {
        let issued = cluster.json(&["endpoint", "password", endpoint]).remove(0);
        query(issued["connection"].as_str().unwrap(), statement).unwrap()
    };
    let files = "select count(pg_stat_file(path, true)) from unnest('{own.key, global/own}'::text[]) path";
    assert_eq!([as_admin("acme-pr", files), cluster.sql(MAIN, files)], ["0", "2"]);

    cluster.run(&["snapshot", "create", "acme/pr", "--name", "saved"]);
    cluster.run(&["branch", "create", "acme/child", "--from", "saved"]);
    // The check of a given login would start the child, which removes its passwords.
    let earlier = token(&cluster, "other --role branches --for acme/main --login app");
    cluster.run(&["token", "revoke", &earlier.id]);
    let other = token(&cluster, "other --role branches --for acme/child");
    other.run(&cluster, "branch create second --from child").unwrap();
    is_refused(&on("second"));
    query(&url(&cluster, &other, "second").unwrap(), "").unwrap();
    is_refused(&on("child"));
    for source in ["saved", "child"] {
        cluster.refuses(
            &["branch", "reset", "acme/main", "--from", source],
            "the token ci",
        );
    }

    // An admin takes the branch over. The parent keeps the password that its endpoint has set, and gets none of the token's.
    let mut session = Client::connect(&given, NoTls).unwrap();
    cluster.run(&["branch", "protect", "acme/pr"]);
    session.simple_query("select").unwrap_err();
    is_refused(&given);
    cluster.run(&["branch", "protect", "acme/saved"]);
    cluster.run(&["branch", "reset", "acme/main", "--from", "saved"]);
    is_refused(&on("main"));
    cluster.sql(MAIN, "alter role app password 'production'");
    cluster.run(&["endpoint", "restart", MAIN]);
    assert_eq!(
        cluster.sql(
            MAIN,
            "select count(rolpassword) from pg_authid where rolname = 'app'"
        ),
        "1"
    );

    // A login that is no superuser may still read what is in files or settings.
    cluster.sql(MAIN, "alter system set primary_conninfo = 'password=production'");
    for (grant, refusal) in [
        ("pg_monitor", "setting primary_conninfo"),
        ("execute on function pg_read_file(text)", "[agent.isolation]"),
    ] {
        cluster.sql(MAIN, &format!("grant {grant} to app"));
        ci.run(&cluster, "branch create reader").unwrap();
        assert_fails(url(&cluster, &ci, "reader"), refusal);
        ci.run(&cluster, "branch delete reader").unwrap();
    }
}

#[test]
fn a_superuser_gets_no_branch_whose_files_would_open_the_parent() {
    in_sandbox(|first| {
        let cluster = neighbours::start(Installation::newest(), first, 8);
        cluster.sql(MAIN, APPLICATION);
        let ci = token(&cluster, "ci --role branches --for acme/main");
        ci.run(&cluster, "branch create one").unwrap();
        let verifiers = "select count(rolpassword) from pg_authid where rolname = 'app'";
        assert_eq!(
            query(&url(&cluster, &ci, "one").unwrap(), verifiers).unwrap(),
            "0"
        );
        for (secret, refusal) in [
            (MAPPING, "foreign server home"),
            (
                "set password_encryption = md5; alter role app password 'production'",
                "MD5 password for role app",
            ),
        ] {
            cluster.sql(MAIN, secret);
            ci.run(&cluster, "branch reset one").unwrap();
            assert_fails(url(&cluster, &ci, "one"), refusal);
        }
    });
}

#[test]
fn jobs_with_that_token_alone_leave_production_undisturbed() {
    let cluster = start();
    cluster.run(&["endpoint", "suspend", MAIN]);
    let create = |parent, login| ["token", "create", "x", "--role=branches", parent, login];
    cluster.refuses(
        &create("--for=acme/main", r"--login=app\'"),
        "does not exist on acme/main",
    );
    cluster.run(&["snapshot", "create", "acme/main", "--name", "saved"]);
    let created = cluster.json(&create("--for=acme/saved", "--login=app")).remove(0);
    assert!(
        created["notices"].to_string().contains("cannot check"),
        "{created}"
    );
    let variables = &created["variables"];
    assert_eq!(variables["PR_PARENT"], "acme/saved");
    assert_eq!(
        variables["LAKEBED_CONNECT"],
        format!("lakebed://{}", cluster.address("c1"))
    );
    cluster.run(&["snapshot", "delete", "acme/saved"]);

    // Its successor has the same login, although no branch is left to share.
    let first = token(&cluster, "ci --role branches --for acme/main --login app");
    cluster.run(&["token", "revoke", &first.id]);
    let ci = token(&cluster, "ci --role branches --for acme/main");
    run(&mut job(&cluster, &ci, "tests/ci-steps"));

    // The login can reach only its own database, and read only some tables there.
    cluster.sql(MAIN, "create database shop owner app");
    let shop = format!("{}&dbname=shop", cluster.url_at("g1", MAIN));
    let tables = r#"create table orders (); create table given (); alter table orders owner to app; alter table given owner to app;
        create table "Sal*ary" (); create schema hr; create table hr.staff (); grant select on hr.staff to app; select 1"#;
    query(&shop, tables).unwrap();
    cluster.sql(MAIN, "revoke connect on database postgres, template1 from public");
    let migrate = r#"psql -X "$DATABASE_URL" -c 'alter table orders add note text; revoke all on given from app; alter table given add gift int'"#;
    let spawn = |number: u32| {
        let [mut update, mut delete] = [(); 2].map(|()| job(&cluster, &ci, "deploy/pull-request-branch"));
        update.args(["update", &number.to_string(), "sh", "-c", migrate]);
        // Nothing listens at the first address.
        let connect = format!("lakebed://127.0.0.1:1,{}", cluster.address("c1"));
        update
            .env("LAKEBED_CONNECT", connect)
            .env("PR_PARENT", "main")
            .env("PR_DATABASE", "shop")
            .env("LAKEBED_CA", variables["LAKEBED_CA"].as_str().unwrap());
        let mut compare = cluster.command(&["branch", "diff", &format!("pr-{number}"), "--database=shop"]);
        compare.env("LAKEBED_TOKEN", &ci.secret);
        move || {
            run(&mut update);
            for diff in [&mut update]
                .into_iter()
                .chain((number == 0).then_some(&mut compare))
                .map(run)
            {
                let has = |text| diff.contains(text);
                assert!(
                    has("+    note text") && has("+    gift integer") && !has("hr.staff"),
                    "{diff}"
                );
            }
            run(delete.args(["delete", &number.to_string()]));
        }
    };
    for (variable, refusal) in [
        ("LAKEBED_TOKEN", "neither a token"),
        ("LAKEBED_CREDENTIALS", "certificate"),
    ] {
        let mut stranger = job(&cluster, &ci, "deploy/pull-request-branch");
        let output = stranger
            .args(["delete", "1"])
            .env_remove(variable)
            .output()
            .unwrap();
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(refusal),
            "{output:?}"
        );
    }
    let jobs: Vec<_> = (0..if is_full_run() { 20 } else { 2 }).map(spawn).collect();
    let jobs: Vec<_> = jobs.into_iter().map(thread::spawn).collect();
    while !jobs.iter().all(thread::JoinHandle::is_finished) {
        cluster.sql(MAIN, "update orders set id = id + 1; select pg_sleep(0.5)");
    }
    jobs.into_iter().for_each(|job| job.join().unwrap());
    assert_eq!(cluster.json(&["branch", "list", "--tenant", "acme"]).len(), 1);
}
