//! Types, TOAST and large transactions.

use lakebed_lake_spec::{Format, State};
use lakebed_laketest::python;
use lakebed_pgtest::{Installation, Stop, run};

use crate::world::World;

/// A type, its type in the lake, and two values.
const TYPES: [(&str, &str, &str, &str); 24] = [
    ("bool", "boolean", "true", "false"),
    ("int2", "int", "-32768", "32767"),
    ("int8", "long", "-9223372036854775808", "9223372036854775807"),
    ("oid", "long", "4294967295", "0"),
    ("float4", "float", "3.4028235e38", "NaN"),
    ("float8", "double", "0.1234567890123456", "-Infinity"),
    (
        "numeric(38,10)",
        "decimal(38,10)",
        "-1234567890123456789012345678.0123456789",
        "0",
    ),
    ("price", "decimal(6,2)", "0.05", "-12.5"),
    ("numeric", "string", "NaN", "Infinity"),
    ("numeric(3,-2)", "string", "1200", "0"),
    ("date", "date", "0044-03-15 BC", "12000-02-29"),
    (
        "timestamp(3)",
        "timestamp",
        "1969-12-31 23:59:59.999",
        "0001-01-01 00:00 BC",
    ),
    (
        "timestamptz",
        "timestamptz",
        "2024-02-29 12:00:00.000001+05:30",
        "1800-01-01 00:00+00",
    ),
    ("time", "string", "24:00", "01:02:03.5"),
    ("interval", "string", "1 year -2 days 3 seconds", "0"),
    ("text", "string", "tab\t, line\n, \\N, \\, é, 表", ""),
    ("bytea", "binary", "\\x00ff5c", ""),
    (
        "uuid",
        "string",
        "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11",
        "00000000-0000-0000-0000-000000000000",
    ),
    ("jsonb", "string", r#"{"a": [1, "\n"]}"#, "null"),
    ("int4range", "string", "[1,5)", "empty"),
    ("mood", "string", "sad", "ok"),
    (
        "text[]",
        "list<string>",
        r#"{"a,b","\"\\",NULL,"NULL","","{"}"#,
        "{}",
    ),
    ("price[]", "list<decimal(6,2)>", "{1.5,NULL}", "{0}"),
    (
        "timestamptz[]",
        "list<timestamptz>",
        "{2000-01-01 00:00+00}",
        "{NULL}",
    ),
];

#[test]
fn all_types_survive_the_copy_and_the_stream() {
    Installation::newest().or_each(|installation| {
        let mut world = World::new(installation);
        world.uses_all_readers = true;
        let columns: String = TYPES
            .iter()
            .enumerate()
            .map(|(index, (name, ..))| format!(", c{index} {name}"))
            .collect();
        world.sql(&format!(
            "create type mood as enum ('sad', 'ok'); create domain price as numeric(6,2);
             create table keyed (id int primary key {columns}); create table bare (like keyed);
             alter database postgres set datestyle = 'German'; alter database postgres set bytea_output = 'escape';
             alter database postgres set timezone = 'Asia/Tokyo'; alter database postgres set extra_float_digits = -5"
        ));
        let first: String = TYPES
            .iter()
            .map(|(_, _, value, _)| format!(", '{value}'"))
            .collect();
        let second: String = TYPES.iter().map(|(.., value)| format!(", '{value}'")).collect();
        let insert = |world: &World, id: i32| {
            for table in ["keyed", "bare"] {
                world.sql(&format!(
                    "insert into {table} values ({id} {first}), ({id} + 1 {second}); insert into {table} values ({id} + 2)"
                ));
            }
        };
        insert(&world, 1);
        world.start(&["keyed", "bare"]);
        world.settle();
        insert(&world, 4);
        // Without a key, the stream's values must find the copy's rows.
        world.sql("update bare set id = -id where id < 4");
        for table in ["keyed", "bare"] {
            world.expect(table);
            assert_eq!(
                world.table(table).notice.unwrap(),
                "exported as text (an export with --numeric PRECISION,SCALE writes numbers): \"c8\", \"c9\"; \
                 exported as text: \"c13\", \"c14\", \"c19\", \"c20\""
            );
        }
        let histories = world.verify();
        let found: Vec<_> = histories[0][0].columns[1..]
            .iter()
            .map(|column| column["type"].as_str().unwrap())
            .collect();
        assert_eq!(found, TYPES.map(|(_, kind, ..)| kind));
    });
}

#[test]
fn plain_numerics_become_decimals_by_option_and_are_never_rounded() {
    let mut world = World::new(&Installation::newest());
    world.options.numeric = ["6,2", "t.rate=9,5", "t.typo=3,1"]
        .map(|rule| rule.parse().unwrap())
        .into();
    world.sql(
        "create table t (id numeric primary key, rate numeric, parts numeric[], fixed numeric(4,3));
         insert into t values (9.5, 0.00001, '{1,NULL}', 1.234), (-9999.99000, 2, '{}', 0)",
    );
    let typed = "select id::numeric(6,2), rate::numeric(9,5), parts::numeric(6,2)[], fixed from t";
    world.start(&["t"]);
    world.expect_query("t", typed);
    world.assert_notice("t", "no effect on \"typo\"");
    world.sql("update t set id = 100, rate = 1 where id = 9.5");
    world.expect_query("t", typed);
    for (value, error) in [
        ("0.001", "a number with more decimal places"),
        ("10000", "a number with more digits"),
        ("-Infinity", "an infinite number"),
    ] {
        world.sql(&format!("insert into t values ('{value}')"));
        world.assert_stopped("t", &format!("column \"id\" contains {error}"));
        world.sql("delete from t where rate is null");
        world.expect_query("t", typed);
    }
    world.sql("alter table t rename rate to share");
    world.expect_query("t", &typed.replace("rate::numeric(9,5)", "share::numeric(6,2)"));
    assert_eq!(world.verify()[0][0].columns[0]["type"], "decimal(6,2)");
}

#[test]
fn money_has_the_decimal_places_of_the_databases_locale() {
    let mut world = World::new(&Installation::default_15());
    world.cluster.add_locale("is_IS");
    world.stop(Stop::Clean);
    world.boot("logical");
    world.sql("create table t (price money, parts money[]); insert into t values (12.34, '{5}'), (1, null)");
    world.start(&["t"]);
    world.expect("t");
    world.sql("alter database postgres set lc_monetary = 'is_IS'; set lc_monetary = 'is_IS'");
    assert_eq!(world.query("select max(price)::numeric from t"), "1234");
    world.settle();
    world.expect("t");
    world.assert_notice("t", "lc_monetary");
    world.sql("update t set price = 7 where parts is null");
    world.expect("t");
    world.verify();
}

#[test]
fn filters_find_negative_decimals_and_a_name_that_delta_changes_is_reported() {
    let mut world = World::new(&Installation::default_15());
    world
        .sql("create table t (n numeric(38,9), \"N\" numeric(38,9)); insert into t values (-5, -5), (7, -1)");
    world.start(&["t"]);
    world.settle();
    world.assert_notice("t", "a number is appended to \"N\"");
    let directory = world.table("t").location.unwrap().replace("file://", "");
    assert_eq!(run(python("negatives.py").arg(directory)).trim(), "[1, 2]");
}

#[test]
fn a_bad_value_stops_only_its_table_until_a_refresh() {
    let mut world = World::new(&Installation::newest());
    world.sql(
        "create table early (a int[]); insert into early values ('{{1},{2}}');
         create table late (id int primary key, day date); create table fine (n int);
         insert into late values (1, '2000-01-01')",
    );
    world.start(&["early", "late", "fine"]);
    world.assert_stopped("early", "several dimensions");
    world.expect("late");
    world.sql("insert into late values (2, '2001-01-01'), (3, 'infinity'); insert into fine values (1)");
    world.assert_stopped("late", "column \"day\" contains an infinite date");
    world.expect("fine");

    // A new worker must not resume the table after the changes that it skipped.
    world.kill();
    world.sql("delete from late where id = 3; insert into fine values (2)");
    world.spawn();
    let status = world.until("the row", |status| {
        status.tables.get(2).is_some_and(|fine| fine.rows == Some(2))
    });
    assert_eq!(
        (status.tables[1].state, status.tables[1].rows),
        (State::Failed, Some(1))
    );
    world.expect("late");

    world.remove();
    (world.job.job.id, world.spec.null_unrepresentable) = (2, true);
    world.spawn();
    world.expect_query("early", "select null::int[] as a");
    world.sql("update late set day = '-infinity' where id = 1");
    world.expect_query("late", "select id, nullif(day, '-infinity') as day from late");
    world.verify();
}

#[test]
fn toast_values_survive_a_transaction_larger_than_memory() {
    let mut world = World::new(&Installation::default_15());
    world.job.job.memory_bytes = 2 << 20;
    world.sql(
        "create table t (id int primary key, n int, a text, b bytea);
         alter table t alter a set storage external, alter b set storage external;
         insert into t select i, 0, repeat(md5(i::text), 100), repeat(md5(i::text), 80)::bytea from generate_series(1, 100) i",
    );
    world.transact("update t set a = repeat('large', 300000) where id = 7", &["t"]);
    world.start(&["t"]);
    world.settle();
    world.transact(
        "insert into t select i, 0, repeat(md5(i::text), 100) from generate_series(101, 1000) i;
         update t set n = 1; update t set id = -id where id % 3 = 0; update t set a = a || 'x' where id < 50;
         update t set n = 2 where id = 7; update t set id = 3 where id = 7; update t set n = 3 where id = 3;
         delete from t where id > 300",
        &["t"],
    );
    world.expect("t");
    assert_eq!(world.table("t").notice, None);
    assert_eq!(
        world.query("select relreplident from pg_class where relname = 't'"),
        "d"
    );
    world.verify();
}

#[test]
fn the_indexes_of_many_tables_share_the_memory_despite_small_commits() {
    let mut world = World::new(&Installation::default_15());
    world.job.job.memory_bytes = 256 << 10;
    world.spec.formats = vec![Format::Delta];
    let names: Vec<String> = (0..12).map(|number| format!("t{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    for name in &names {
        world.sql(&format!("create table {name} (id int primary key)"));
    }
    world.start(&names);
    world.settle();
    let scratch = world.job.job.scratch.clone();
    let runs = || scratch.read_dir().unwrap().count();
    // Each index stays below its own limit, and each commit below a batch. Together they exceed half of the memory.
    for group in names.chunks(4) {
        for name in group {
            world.sql(&format!("insert into {name} values (0); delete from {name}"));
        }
        world.settle();
        for name in group {
            world.sql(&format!("insert into {name} select generate_series(1, 300)"));
        }
        world.settle();
    }
    // Building an index writes one run.
    assert!(runs() > names.len(), "no index left the memory");
}

#[test]
fn large_toast_values_after_small_ones_are_read_a_few_at_a_time() {
    let mut world = World::new(&Installation::default_15());
    world.sql(
        "create table t (id int primary key, n int, a text); alter table t alter a set storage external;
         insert into t select i, 0, repeat(md5(i::text), 70) from generate_series(1, 168) i;
         alter table t alter a set storage extended;
         insert into t select i, 0, repeat(md5(i::text), 32000) from generate_series(169, 668) i",
    );
    world.start(&["t"]);
    world.settle();
    world.sql("update t set n = 1");
    let table = world.settle().tables.remove(0);
    assert_eq!((table.rows, table.notice), (Some(668), None));
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let peak = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .unwrap();
    let peak_kib: u64 = peak.trim_end_matches("kB").trim().parse().unwrap();
    eprintln!("peak memory: {peak_kib} KiB");
    assert!(peak_kib < 500 << 10);
}
