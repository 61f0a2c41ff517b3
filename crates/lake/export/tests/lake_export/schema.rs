//! Schema changes and partitions.

use lakebed_laketest::python;
use lakebed_pgtest::{Installation, is_full_run, run};
use serde_json::Value;

use crate::world::World;

impl World {
    /// Runs DDL and the writes around it, and checks whether that cost a copy.
    fn alter(&mut self, table: &str, sql: &str, reason: Option<&str>) {
        let before = self.table(table).notice;
        self.sql(sql);
        self.expect(table);
        match reason {
            None => assert_eq!(self.table(table).notice, before, "{sql}"),
            Some(reason) => self.assert_notice(table, reason),
        }
    }
}

#[test]
fn columns_change_in_place_where_the_stream_has_all_values() {
    Installation::newest().or_each(|installation| {
        let mut world = World::new(installation);
        world.sql(
            "create type mood as enum ('sad', 'ok'); create type pair as (a int, b int); create domain moods as mood[];
             create table t (id int primary key, a varchar(5), b int, m moods, p pair);
             create table heap (a int, b text); create table other (id int primary key);
             insert into t select i, 'a' || i, i, '{sad}', null from generate_series(1, 20) i;
             insert into heap values (1, 'x'), (1, 'x'), (1, 'y'), (null, null)",
        );
        world.start(&["t", "heap", "other"]);
        world.expect("t");
        for sql in [
            "update t set b = 0 where id = 1; alter table t add c text; update t set c = 'c' where id < 4",
            "alter table t rename a to x; alter table t rename c to y; update t set x = 'new' where id = 2",
            "alter table t drop b; alter table t add w text; insert into t (id, w) values (21, 'b')",
            "alter table t alter x type text; alter type mood add value 'glad'; update t set x = 'much longer' where id = 5",
            "alter table t drop constraint t_pkey; insert into t select * from t where id = 3; delete from t where id = 4",
            "delete from t where id = 3; alter table t add primary key (id); update t set m = '{glad}' where id = 6",
            "truncate t; insert into t (id, m) values (1, '{sad,ok}'), (2, null)",
        ] {
            world.alter("t", sql, None);
        }
        for sql in [
            "alter table heap add c int; delete from heap where a is null",
            "alter table heap drop b; delete from heap where ctid = (select min(ctid) from heap)",
        ] {
            world.alter("heap", sql, None);
        }
        for (sql, reason) in [
            (
                "alter table t add d int default 7; insert into other values (1)",
                "\"d\" was added with a default",
            ),
            ("alter table t alter d type int using d + id", "rewrote"),
            (
                "alter type mood rename value 'sad' to 'blue'",
                "\"m\" has an enum",
            ),
            ("alter table t add e int default (random() * 99)::int", "rewrote"),
            (
                "alter type pair add attribute c int",
                "\"p\" has an enum or composite",
            ),
            (
                "alter table t rename to old; create table t (z text primary key); insert into t values ('z')",
                "renamed",
            ),
        ] {
            world.alter("t", sql, Some(reason));
        }
        world.alter("t", "insert into old (id) values (9); update t set z = 'y'", None);
        assert_eq!(world.query("select count(*) from pg_publication_tables where tablename = 'old' and pubname = 'lakebed_lake_1'"), "0");

        world.sql("drop table t");
        world.assert_stopped("t", "does not exist");
        world.sql("create table t as select 5 as n");
        world.until("the new table", |status| status.tables[0].error.is_none());
        world.expect("t");
        world.alter("other", "insert into other values (2)", None);
        assert_eq!(world.table("other").notice, None);
        world.verify();
    });
}

#[test]
fn a_reused_column_name_costs_a_copy() {
    let mut world = World::new(&Installation::default_15());
    world.sql("create table t as select 1 as id, 20 as a, 300 as b");
    world.start(&["t"]);
    world.expect("t");
    for (sql, reason, filter) in [
        (
            "alter table t rename a to x; alter table t add n int",
            None,
            "x = 20 and n is null",
        ),
        ("alter table t rename x to a", None, "a = 20"),
        (
            "alter table t add x int",
            Some("\"x\" took the name"),
            "x is null",
        ),
        (
            "alter table t rename a to y; alter table t rename b to a; alter table t rename y to b",
            Some("\"a\" took the name"),
            "a = 300 and b = 20",
        ),
        (
            "alter table t drop b; alter table t add b int",
            Some("\"b\" took the name"),
            "b is null",
        ),
        // The files call their first column c1.
        (
            "alter table t rename a to c1",
            Some("\"c1\" took the name"),
            "c1 = 300",
        ),
        ("alter table t add c2 int", None, "c1 = 300 and c2 is null"),
    ] {
        world.alter("t", sql, reason);
        if is_full_run() {
            let directory = world.table("t").location.unwrap().replace("file://", "");
            let output = run(python("manual.py").args(["clickhouse", &directory, filter]));
            let readings: [Value; 2] = serde_json::from_str(&output).unwrap();
            for reading in readings {
                assert_eq!(reading["rows"].as_array().unwrap().len(), 1, "{sql}: {reading}");
            }
        }
    }
    world.verify();
}

#[test]
fn partitions_form_one_table() {
    Installation::default_15().or_each(|installation| {
        let mut world = World::new(installation);
        world.sql(
            "create table t (id int primary key, v text) partition by range (id);
             create table t0 partition of t for values from (0) to (10);
             create table t1 (gone int, v text, id int not null); alter table t1 drop gone;
             alter table t attach partition t1 for values from (10) to (20);
             create table t2 partition of t for values from (20) to (40) partition by range (id);
             create table t20 partition of t2 for values from (20) to (30);
             insert into t select i, i from generate_series(0, 29, 2) i",
        );
        world.start(&["t", "t1"]);
        world.expect("t");
        for sql in [
            "update t set id = id + 11 where id < 15; delete from t where id = 20",
            "create table t21 partition of t2 for values from (30) to (40); insert into t values (33, 'new')",
            "create table t4 (like t); alter table t attach partition t4 for values from (40) to (50); insert into t4 values (44)",
            "alter table t add w int; update t set w = id where id > 12",
            "truncate t; insert into t select i, i from generate_series(0, 49, 3) i",
        ] {
            world.alter("t", sql, None);
            world.expect("t1");
        }
        for (sql, reason) in [
            ("truncate t1", "truncated"),
            (
                "alter table t detach partition t2; delete from t2 where id = 21",
                "attached or detached",
            ),
            ("drop table t0", "a partition was dropped"),
            (
                "alter table t attach partition t2 for values from (20) to (40)",
                "attached or detached",
            ),
        ] {
            world.alter("t", sql, Some(reason));
        }
        // The partition's rows leave the table although the statement fails.
        world.cancel_behind_reader("t", "alter table t detach partition t2 concurrently");
        world.expect("t");
        world.alter("t", "alter table t detach partition t2 finalize", None);
        world.expect("t1");
        assert_eq!(world.table("t1").notice, None);
        assert_eq!(
            world.query("select count(*) from pg_class where relreplident = 'f'"),
            "0"
        );
        world.sql("alter table t4 set unlogged");
        world.assert_stopped("t", "a partition is unlogged");
        world.verify();
    });
}

#[test]
fn unsuitable_tables_are_refused_and_odd_ones_exported() {
    Installation::each(|installation| {
        let mut world = World::new(installation);
        world.sql(
            r#"create view v as select 1 as n; create unlogged table u (n int); create table synced (n int);
               create schema lakebed; create table lakebed.synced_tables as select 'synced'::regclass as relation;
               create table parent (n int primary key); create table child () inherits (parent);
               insert into parent values (1); insert into child values (1), (1);
               create table computed (n int primary key, twice int generated always as (2 * n) stored);
               create table "a.b ""c"" 'd' \ 表" ("Key; --" text primary key, "é ""x"".y" int, "$$ %s" int);
               insert into "a.b ""c"" 'd' \ 表" values ('k', 1, 2)"#,
        );
        let odd = r#"a.b "c" 'd' \ 表"#;
        world.start(&["v", "u", "synced", "absent", "parent", "computed", odd]);
        world.assert_stopped("v", "it is a view");
        world.assert_stopped("u", "it is unlogged");
        world.assert_stopped("synced", "it is a synced table");
        world.assert_stopped("absent", "does not exist");
        world.sql(r#"update parent set n = 2; insert into computed values (4); update "a.b ""c"" 'd' \ 表" set "$$ %s" = 3"#);
        world.expect(odd);
        world.expect_query("parent", "select * from only parent");
        world.assert_notice("parent", "inherit");
        if installation.major >= 18 {
            world.expect("computed");
        } else {
            world.expect_query("computed", "select n from computed");
            world.assert_notice("computed", "generated column \"twice\"");
        }
        world.verify();
    });
}
