//! The application's writes keep working, and its roles gain nothing.

use lakebed_pgtest::Installation;

use crate::world::World;

const IDENTITIES: &str =
    "select string_agg(relname || ':' || relreplident::text, ' ' order by relname) from pg_class
    where relkind = 'r' and relnamespace = 'public'::regnamespace";

#[test]
fn updates_work_after_any_ddl_while_no_worker_runs() {
    Installation::newest().or_each(|installation| {
        let mut world = World::new(installation);
        world.sql(
            "create role app; grant all on schema public to app; grant create on database postgres to app; set role app;
             create table keyed (id int primary key, n int); create table bare (id int, n int);
             create table deferred (id int primary key deferrable, n int);
             create table indexed (id int not null, n int); create unique index i on indexed (id);
             alter table indexed replica identity using index i;
             create table failed (like indexed); create unique index failed_i on failed (id);
             alter table failed replica identity using index failed_i;
             create table cancelled (like indexed); create unique index cancelled_i on cancelled (id);
             alter table cancelled replica identity using index cancelled_i;
             create materialized view cached as select 1 as n; create unique index on cached (n);
             create table silent (id int primary key, n int);
             create domain code as int; create table coded (code code primary key default 1, id int, n int);
             create table parts (id int, n int) partition by list (id); create table parts1 partition of parts for values in (1);
             create table listed (id int, n int, secret int);
             create publication theirs with (publish = 'insert'); reset role",
        );
        let tables = [
            "keyed",
            "bare",
            "deferred",
            "indexed",
            "silent",
            "coded",
            "parts",
            "listed",
            "failed",
            "cancelled",
        ];
        for table in tables {
            world.sql(&format!("insert into {table} (id, n) values (1, 0)"));
        }
        world.start(&tables);
        world.settle();
        let expected =
            "bare:f cancelled:i coded:d deferred:f failed:i indexed:i keyed:d listed:f parts1:f silent:d";
        assert_eq!(world.query(IDENTITIES), expected);
        world.kill();

        let update_all = tables
            .map(|table| format!("update {table} set n = n + 1;"))
            .concat();
        // These statements commit a part of their work, and then never reach their end.
        world.sql(
            "create function refuse() returns event_trigger language plpgsql as $$ begin raise 'refused'; end $$;
             create event trigger refuse on sql_drop execute function refuse(); set role app",
        );
        let error = world.try_sql("DROP INDEX CONCURRENTLY failed_i").unwrap_err();
        assert!(error.contains("refused"), "{error}");
        world.sql(&update_all);
        world.sql("reset role; drop event trigger refuse; set role app");
        for statement in [
            "reindex table concurrently cancelled",
            "drop index concurrently cancelled_i",
        ] {
            world.cancel_behind_reader("cancelled", statement);
            world.sql(&update_all);
        }

        let mut statements = vec![
            "alter table keyed drop constraint keyed_pkey",
            "alter table bare replica identity default",
            "reindex index concurrently i",
            "drop index concurrently i",
            "refresh materialized view concurrently cached",
            "alter table silent replica identity nothing",
            "drop domain code cascade",
            "create table parts2 partition of parts for values in (2); insert into parts values (2, 0)",
            "insert into deferred values (2, 0); update deferred set id = 3 - id",
            "create temporary table scratch (n int primary key); drop table scratch",
            // Any role can emit messages.
            "select pg_logical_emit_message(true, 'lakebed_export_1', repeat('x', 32) || '{\"has_failed\": true}')",
            "select pg_logical_emit_message(false, 'lakebed_export_1', '')",
            // Without the export, this table would use its key, which suits the column list.
            "alter table listed add primary key (id); create publication narrow for table listed (id, n)",
        ];
        if installation.major >= 18 {
            statements.push("alter table bare add v int generated always as (n + 1) virtual");
        }
        for statement in statements {
            world.sql(statement);
            world.sql(&update_all);
        }
        assert_eq!(
            world.query("select count(*) from pg_cursors where is_holdable"),
            "0"
        );
        assert!(
            world
                .try_sql("select * from lakebed.export_key")
                .unwrap_err()
                .contains("permission denied")
        );
        world.sql("reset role");

        world.spawn();
        for table in [
            "keyed", "deferred", "indexed", "silent", "coded", "parts", "listed", "failed",
        ] {
            world.expect(table);
            assert_eq!(world.table(table).notice, None, "{table}");
        }
        world.expect("cancelled");
        world.assert_notice("cancelled", "taken out of the publication");
        if installation.major >= 18 {
            world.assert_stopped("bare", "virtual generated column");
        }
        // No identity suits both publications now.
        world.sql("alter publication narrow set (publish = 'insert'); alter table listed drop constraint listed_pkey");
        world.sql(&update_all);
        world.sql("alter publication narrow set (publish = 'update')");
        world.assert_stopped("listed", "publication narrow has a column list");
        world.sql("drop publication narrow");
        world.verify();

        world.remove();
        world.remove();
        let expected = "bare:d cancelled:d coded:d deferred:d failed:d indexed:d keyed:d listed:d parts1:d parts2:d silent:n";
        assert_eq!(world.query(IDENTITIES), expected);
        let left = "select concat_ws(' ', (select count(*) from pg_replication_slots), (select count(*) from pg_event_trigger),
            (select string_agg(pubname, ' ') from pg_publication), to_regnamespace('lakebed'))";
        assert_eq!(world.query(left), "0 0 theirs");
        world.sql(&update_all);
    });
}

#[test]
fn ddl_on_a_table_that_changed_since_the_snapshot_must_be_retried() {
    Installation::default_15().or_each(|installation| {
        let mut world = World::new(installation);
        world.sql(
            "create table keyed (id int primary key, n int);
             create table indexed (id int not null, n int); create unique index i on indexed (id);
             create unique index j on indexed (id); alter table indexed replica identity using index i;
             create table parts (id int primary key, n int) partition by list (id);
             create table silent (id int primary key, n int); create table other (n int);
             create table late (id int not null, n int); create unique index k on late (id);
             alter table late replica identity using index k",
        );
        let tables = ["keyed", "indexed", "parts", "silent", "late"];
        world.start(&tables);
        world.settle();
        let update_all = tables.map(|table| format!("update {table} set n = 1;")).concat();
        let second = world.connect();
        world.sql("set default_transaction_isolation = 'repeatable read'");
        for (meanwhile, ddl) in [
            (
                "alter table keyed drop constraint keyed_pkey, add primary key (id)",
                "alter table keyed drop constraint keyed_pkey",
            ),
            (
                "alter table indexed replica identity using index j",
                "drop index j",
            ),
            (
                "create table parts1 partition of parts for values in (1)",
                "alter table parts drop constraint parts_pkey",
            ),
            (
                "alter table silent replica identity full",
                "alter table silent replica identity nothing",
            ),
        ] {
            world.sql("begin; select 1");
            world.sql_in(&second, meanwhile);
            let error = world.try_sql(ddl).unwrap_err();
            assert!(error.contains("40001"), "{installation}: {ddl}: {error}");
            world.sql("rollback");

            // Writes, maintenance and the DDL of other tables are no conflict.
            world.sql("begin; select 1");
            world.sql_in(
                &second,
                &format!("{update_all} analyze; grant select on other to public"),
            );
            world.sql(&format!("alter table other replica identity full; {ddl}; commit"));
            world.sql(&update_all);
        }
        world.sql("drop index concurrently k");
        world.sql(&update_all);
    });
}

#[test]
fn a_locked_table_waits_without_blocking_writes_and_jobs_are_independent() {
    let mut world = World::new(&Installation::default_15());
    world.sql("create table busy (n int); create table free (n int); insert into busy values (1); insert into free values (1)");
    let reader = world.connect();
    world.sql_in(&reader, "begin; select from busy");
    world.sql("begin isolation level repeatable read; select 1");
    world.start(&["busy", "free"]);
    world.until("a notice", |status| {
        let notice = status.tables.first().and_then(|table| table.notice.as_deref());
        notice.is_some_and(|notice| notice.contains("holds a lock")) && status.tables[1].lsn.is_some()
    });
    // In this snapshot the table is not exported yet.
    let ddl = "create table unrelated (n int); alter table free replica identity default";
    let error = world.try_sql(ddl).unwrap_err();
    assert!(
        error.contains("40001") && error.contains("public.free"),
        "{error}"
    );
    world.sql(&format!(
        "rollback; begin isolation level repeatable read; {ddl}; drop table unrelated; commit"
    ));

    world.sql("set lock_timeout = '20s'; update busy set n = 2");
    world.sql_in(&reader, "commit");
    world.expect("busy");

    world.run_and_remove_another_job();
    assert_eq!(world.query(IDENTITIES), "busy:f free:f");
    world.sql("update busy set n = 3; alter table free add m int; update free set m = 1");
    for table in ["busy", "free"] {
        world.expect(table);
        assert_eq!(world.table(table).notice, None);
    }
    world.verify();

    world.sql("create table theirs (n int)");
    world.remove_together_with_a_job_for("theirs");
    assert_eq!(world.query(IDENTITIES), "busy:d free:d theirs:d");
}
