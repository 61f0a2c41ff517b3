//! What users of the Postgres table see, and what they may do to it.

use lakebed_lake_job::Session;
use lakebed_lake_spec::SyncMode;
use lakebed_lake_sync::remove;
use lakebed_pgtest::{Installation, wait_until};

use crate::lab::Lab;

async fn count(session: &Session, table: &str) -> i64 {
    let query = format!("select count(*) from {table}");
    session.client.query_one(&query, &[]).await.unwrap().get(0)
}

async fn old_snapshot(lab: &Lab) -> Session {
    let session = lab.session().await;
    let begin = "begin isolation level repeatable read; select 1";
    session.client.batch_execute(begin).await.unwrap();
    session
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_see_whole_versions_and_owners_keep_their_objects() {
    let mut lab = Lab::new(None);
    for installation in Installation::newest().or_all_majors() {
        lab.use_postgres(&installation);
        readers(&mut lab).await;
        owners(&mut lab).await;
    }
}

async fn readers(lab: &mut Lab) {
    let name = format!("read{}", lab.cluster.installation().major);
    let spec = lab.table("Delta", &name, "people(range(100))", SyncMode::Snapshot);
    let early = old_snapshot(lab).await;
    let job = lab.start(&spec);
    job.loaded().await;
    assert_eq!(count(&early, &name).await, 100);

    // Neither a reader's lock nor a job that is dropped before its commit shows anything.
    let (late, blocker) = (old_snapshot(lab).await, lab.session().await);
    blocker
        .client
        .batch_execute("begin; lock pg_statistic in exclusive mode")
        .await
        .unwrap();
    lab.py("t.overwrite(people(range(50, 250), 'second'))");
    job.request();
    wait_until("the refresh to reach ANALYZE", || {
        lab.sessions("wait_event_type = 'Lock'") == "1"
    });
    assert_eq!(lab.sql(&format!("select count(*), min(id) from {name}")), "100|0");
    job.task.abort();
    wait_until("the job's session to end", || lab.sessions("true") == "0");
    drop(blocker);
    let job = lab.again(&job);
    assert_eq!(job.loaded().await.rows, Some(100));
    assert_eq!(job.refresh().await.rows, Some(200));
    assert_eq!(
        (count(&early, &name).await, count(&late, &name).await),
        (100, 100)
    );
    drop(late);

    // A change of type waits for the long reader, but other readers do not wait for it.
    let idle = old_snapshot(lab).await;
    lab.py("t.delete('id >= 200'); t.widen_score()");
    job.request();
    wait_until("an attempt to lock", || {
        lab.sessions("query like 'ROLLBACK TO attempt%'") == "1"
    });
    for _ in 0..3 {
        assert_eq!(
            lab.sql(&format!("set lock_timeout = '5s'; select count(*) from {name}")),
            "200"
        );
    }
    drop(early);
    job.loaded().await;
    lab.assert_equal(&job);
    assert_eq!(count(&idle, &name).await, 150);
}

async fn owners(lab: &mut Lab) {
    lab.sql(
        "create role app; create role guest; create schema app authorization app;
        alter default privileges for role app grant select on tables to guest",
    );
    for (name, mode) in [("full", SyncMode::Snapshot), ("diff", SyncMode::Triggered)] {
        let name = format!("{name}{}", lab.cluster.installation().major);
        let mut spec = lab.table("Delta", &name, "people(range(10))", mode);
        spec.table.schema = "app".to_owned();
        let (job, table) = (lab.start(&spec), format!("app.{name}"));
        job.loaded().await;
        for write in [
            format!("insert into {table} (id) values (99)"),
            format!("update {table} set note = ''"),
            format!("set session_replication_role = replica; delete from {table}"),
            format!("set role app; truncate {table}"),
        ] {
            let error = lab.refused(&write);
            assert!(error.contains("read-only, because it is synced"), "{error}");
        }

        lab.sql(&format!(
            "set role app;
            create view {table}_view as select id, note from {table};
            create index on {table} (lower(note));
            comment on table {table} is 'kept';
            alter table {table} enable row level security;
            create policy few on {table} using (id < 5)"
        ));
        lab.follow(&job, "t.upsert(people([1, 20], 'second'))").await;
        lab.sql(&format!(
            "set role app;
            create table {table}_log (who text, could_reset boolean);
            create function {table}_check(bigint) returns bigint immutable language plpgsql as
                $$ begin assert current_user = 'app'; return $1; end $$;
            create index on {table} ({table}_check(id));
            create function {table}_note() returns trigger language plpgsql as $$
            declare could_reset boolean = true;
            begin
                begin reset role; exception when insufficient_privilege then could_reset = false; end;
                insert into {table}_log values (current_user, could_reset);
                return null;
            end $$;
            create trigger note after insert on {table} execute function {table}_note();
            alter table {table} enable always trigger note"
        ));
        lab.py("t.append(people([21], extra=True))");
        assert_eq!(job.refresh().await.rows, Some(12));
        assert_eq!(lab.sql(&format!("table {table}_log")), "app|f");
        let kept = format!(
            "select (select count(*) from {table}_view), obj_description('{table}'::regclass), relowner::regrole,
                has_table_privilege('guest', oid, 'select'), (select count(*) from pg_policy where polrelid = c.oid),
                (select count(*) from pg_index where indrelid = c.oid)
            from pg_class c where oid = '{table}'::regclass"
        );
        assert_eq!(lab.sql(&kept), "12|kept|app|t|1|3");

        // A disabled guard is noticed, and the rows are restored.
        lab.sql(&format!(
            "alter table {table} disable trigger lakebed_read_only; delete from {table}"
        ));
        job.refresh().await;
        assert_eq!(lab.sql(&kept), "12|kept|app|t|1|3");
        lab.refused(&format!("delete from {table}"));

        job.task.abort();
        for _ in 0..2 {
            remove(job.test.job.clone(), spec.clone()).await.unwrap();
        }
        let ordinary =
            format!("set role app; delete from {table} where id = 0; select count(*) from {table}");
        assert_eq!(lab.sql(&ordinary), "11");
    }
    assert_eq!(lab.sql("select count(*) from lakebed.synced_tables"), "1");
}
