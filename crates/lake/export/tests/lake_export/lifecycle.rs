//! Suspension, lost slots and settings.

use std::time::Duration;

use lakebed_lake_spec::{Format, State};
use lakebed_pgtest::{Installation, Stop, run, wait_until};
use lakebed_s3test::{BUCKET, Fault, FaultyProxy, MemoryS3, S3Server};

use crate::world::World;

#[test]
fn a_clean_stop_drains_and_nothing_wakes_the_compute() {
    Installation::default_15().or_each(|installation| {
        let mut world = World::new(installation);
        world.sql("create table t (id int primary key)");
        world.spec.commit_interval_ms = 3_600_000;
        world.start(&["t"]);
        world.settle();
        let others = "select string_agg(backend_type, ' ') from pg_stat_activity
            where application_name = 'lakebed-lake' and pid <> pg_backend_pid()";
        wait_until("only the walsender", || world.query(others) == "walsender");

        world.sql("insert into t values (1), (2)");
        world.stop(Stop::Clean);
        let status = world.until("idle", |status| status.state == State::Idle);
        assert_eq!((status.tables[0].rows, status.lag_bytes), (Some(2), Some(0)));
        // Neither a new worker nor a refresh needs the compute.
        world.kill();
        world.spawn();
        assert_eq!(world.settle().state, State::Idle);
        assert!(!world.stock.compute.lock().unwrap().is_running);

        // A whole run of the compute goes unseen.
        world.kill();
        world.boot("logical");
        world.sql("insert into t values (3)");
        world.stock.compute.lock().unwrap().is_running = false;
        world.spawn();
        world.expect("t");
        assert_eq!((world.table("t").rows, world.table("t").notice), (Some(3), None));
        world.verify();
    });
}

#[test]
fn tables_are_copied_again_whenever_changes_may_have_been_skipped() {
    let mut world = World::new(&Installation::default_15());
    world.sql("create table t (id serial primary key); create table unrelated (n int)");
    world.stop(Stop::Clean);
    world.boot("replica");
    world.start(&["t"]);
    let status = world.until("an error", |status| status.state == State::Failed);
    assert!(
        status
            .error
            .unwrap()
            .contains("lakebed config set BRANCH wal_level=logical")
    );
    world.stop(Stop::Clean);
    world.boot("logical");
    world.until("recovery", |status| status.state == State::Following);

    // The slot and the table's LSN advance without a commit.
    let before = world.settle().tables[0].committed_unix_ms;
    world.sql("insert into unrelated values (1)");
    let lsn = world.lsn();
    let status = world.until("the LSN", |status| status.tables[0].lsn >= Some(lsn));
    assert_eq!(status.tables[0].committed_unix_ms, before);
    let advanced = format!("select confirmed_flush_lsn - '0/0' >= {lsn} from pg_replication_slots");
    wait_until("the slot", || world.query(&advanced) == "t");

    for (sql, reason) in [
        ("select pg_drop_replication_slot('lakebed_lake_1')", "slot was lost"),
        ("select pg_replication_slot_advance('lakebed_lake_1', pg_current_wal_lsn())", "advanced"),
        ("drop publication lakebed_lake_1", "publication or triggers"),
        ("", "restored"),
        (
            "alter event trigger lakebed_export_table_rewrite disable; alter table t alter id type int using -id;
             alter event trigger lakebed_export_table_rewrite enable always",
            "publication or triggers",
        ),
    ] {
        world.kill();
        wait_until("a free slot", || world.query("select bool_or(active) from pg_replication_slots") == "f");
        world.sql("insert into t default values");
        world.sql(sql);
        if sql.is_empty() {
            world.stock.compute.lock().unwrap().timeline = "second".to_owned();
        }
        world.spawn();
        world.expect("t");
        world.assert_notice("t", reason);
    }
    world.verify();
}

#[test]
fn a_backlog_takes_few_commits_in_a_slow_store() {
    let (mut world, s3) = (World::new(&Installation::default_15()), MemoryS3::start());
    let proxy = FaultyProxy::start(&s3.address);
    world.spec.location = S3Server::store(&proxy.address, "lake");
    world.spec.formats = vec![Format::Delta];
    world.sql("create table t (id int primary key)");
    world.start(&["t"]);
    world.settle();
    // Each commit takes longer than the interval.
    proxy.set(
        |request| match request.method == "PUT" && request.target.contains("_delta_log/") {
            true => Fault::Slow(Duration::from_millis(200)),
            false => Fault::None,
        },
    );
    let commits = || proxy.seen().iter().filter(|it| it.1 != Fault::None).count();
    world.kill();
    world.sql("do $$ begin for id in 1..20000 loop insert into t values (id); commit; end loop; end $$");
    world.spawn();
    world.until("all rows", |status| {
        assert!(commits() < 100, "{status:#?}");
        status
            .tables
            .first()
            .is_some_and(|table| table.rows == Some(20_000))
    });
    assert!(commits() > 0);
}

#[test]
fn a_stop_does_not_wait_for_a_copy_that_cannot_start() {
    let mut world = World::new(&Installation::default_15());
    world.sql("create table t (id int primary key); create table other (id int primary key)");
    world.start(&["t", "other"]);
    world.settle();
    // The copy's snapshot waits for this transaction, and meanwhile nothing can be confirmed.
    let writer = world.connect();
    world.sql_in(&writer, "begin; insert into other values (1)");
    world.sql("alter table t add n int default 1; insert into t values (1)");
    world.until("a copy", |status| status.state == State::Copying);
    world.sql("insert into other values (2)");
    world.until("the other table", |status| status.tables[1].rows == Some(1));
    world.stop(Stop::Clean);
    world.boot("logical");
    world.expect("t");
    world.expect("other");
    assert_eq!(world.table("other").notice, None);
    world.verify();
}

#[test]
fn an_owner_can_dump_without_the_export_and_a_job_without_a_store_can_be_removed() {
    let mut world = World::new(&Installation::default_15());
    world.sql(
        "create role app login; create table t (n int); alter table t owner to app; insert into t values (1)",
    );
    world.sql("create database restored owner app");
    world.start(&["t"]);
    world.settle();
    // As in docs/use/lake-export.md.
    let client = |name: &str, arguments: &str| {
        run(world
            .cluster
            .client(name)
            .arg("--username=app")
            .args(arguments.split(' ')))
    };
    client(
        "pg_dump",
        "--format=custom --exclude-schema=lakebed --no-publications --file=app.dump",
    );
    let list = client("pg_restore", "--list app.dump");
    let kept: Vec<_> = list
        .lines()
        .filter(|line| !line.contains("EVENT TRIGGER - lakebed_"))
        .collect();
    std::fs::write(world.cluster.home().join("app.list"), kept.join("\n")).unwrap();
    client(
        "pg_restore",
        "--use-list=app.list --dbname=restored --exit-on-error app.dump",
    );
    assert_eq!(
        run(world
            .cluster
            .client("psql")
            .args(["-XAt", "-c", "table t", "restored"]))
        .trim(),
        "1"
    );

    let s3 = S3Server::start();
    world.spec.location = S3Server::store(&s3.address, "lake").replacen(BUCKET, "absent", 1);
    world.remove();
    assert_eq!(world.query("select count(*) from pg_publication"), "0");
    let failed = lakebed_lake_export::run(world.job.job.clone(), world.spec.clone());
    let error = format!(
        "{:#}",
        tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(failed)
            .unwrap_err()
    );
    assert!(
        error.contains("does not exist") && error.matches("NoSuchBucket").count() <= 1,
        "{error}"
    );

    let directory = world.cluster.home().join("absent");
    world.spec.location = format!("file://{}", directory.display());
    world.remove();
    assert!(!directory.exists());
}
