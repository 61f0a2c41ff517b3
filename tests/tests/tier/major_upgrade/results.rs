//! What `pg_upgrade` alone would change silently.

use lakebed_pgtest::{Installation, is_full_run, wait_until};

use super::{Local, assert_mentions, connection_of, version};
use crate::up::sql;

/// Version 18 has another stem for "added".
const SCHEMA: &str = "
    create table notes (body text, stems tsvector generated always as (to_tsvector('english', body)) stored);
    insert into notes values ('added'), ('add');
    create index search on notes using gin (to_tsvector('english', body));
    create unique index one_per_stem on notes (to_tsvector('english', body));
    create index untouched on notes using hash (body);
    create table json_table (system_user json);
    create unlogged table cache as select 1 as n;
    create role manager createrole;
    alter role all set search_path = app, public;
    select pg_replication_origin_create('feed' || n) from generate_series(1, 11) n;
    select pg_replication_origin_advance('feed11', '1/0');
    alter text search configuration german alter mapping for asciiword with simple;
    alter text search configuration german drop mapping for email;
    alter text search dictionary french_stem (stopwords);
    revoke select on information_schema.tables from public;
    grant select on information_schema.tables to manager with grant option;
    comment on function md5(text) is E'it''s\\nweak';
    alter function md5(text) cost 7;
    drop view information_schema.triggers;
    create extension pg_trgm version '1.4'";

const FOUND: &str = "
    select count(*), (select count(*) from notes where stems @@ to_tsquery('english', 'added'))
    from notes where to_tsvector('english', body) @@ to_tsquery('english', 'added')";

const CARRIED: &str = "
    select current_setting('search_path'), pg_replication_origin_progress('feed11', false),
        to_tsvector('german', 'katzen a@example.org'), ts_lexize('french_stem', 'le'), obj_description('md5(text)'::regprocedure),
        has_table_privilege('public', 'information_schema.tables', 'select'),
        has_table_privilege('manager', 'information_schema.tables', 'select with grant option'),
        pg_relation_filenode('untouched'), (table cache)";

#[test]
fn affected_indexes_are_rebuilt_and_differences_are_carried_over_or_named() {
    let (local, new) = (Local::new(), Installation::upgrading_18());
    let up = local.start();
    let main = up.connection.clone();
    sql(&main, SCHEMA);
    sql(&main, "alter database postgres set enable_seqscan = off");
    // The penalty on sequential scans would have Postgres 15 compile the upgrade's catalog queries.
    sql(&main, "alter database postgres set jit = off");
    let carried = sql(&main, CARRIED);

    let (trial, messages) = local.upgrade("trial --no-reindex", &new, true);
    assert_mentions(&messages, &["until you REINDEX", "index public.search"]);
    assert_eq!(
        sql(&connection_of(&trial), FOUND),
        "1|1",
        "one of two rows is missed"
    );
    let is_suspect = || {
        let report = local.command("doctor --json").output().unwrap().stdout;
        String::from_utf8_lossy(&report).contains("trial were not rebuilt")
    };
    wait_until("the warning of doctor", is_suspect);
    sql(&connection_of(&trial), "drop index one_per_stem");
    local.run("platform adopt trial", true);
    assert_eq!(sql(&connection_of(&trial), FOUND), "2|2");
    wait_until("the end of the warning", || !is_suspect());

    let (_, messages) = local.upgrade("main --switch", &new, false);
    assert_mentions(
        &messages,
        &["could not create unique index \"one_per_stem\"", "--no-reindex"],
    );
    assert_eq!(version(&main), "15");

    sql(&main, "drop index one_per_stem");
    let (_, messages) = local.upgrade("main --switch", &new, true);
    assert_mentions(
        &messages,
        &[
            "postgres: generated column public.notes.stems; postgres: index public.search\n",
            "objects to rebuild or check: 2",
            "md5(pg_catalog.text) has another procost",
            "view information_schema.triggers exists again",
            "WITH ADMIN OPTION: manager",
            "ALTER EXTENSION \"pg_trgm\" UPDATE",
        ],
    );
    for noise in ["pg_upgrade reports", "pg_ts_", "json_table"] {
        assert!(!messages.contains(noise), "{noise}");
    }
    assert_eq!([sql(&main, FOUND), sql(&main, CARRIED)], ["2|2", &carried]);
    assert_eq!(sql(&main, "show max_active_replication_origins"), "11");

    let index = || sql(&main, "select pg_relation_filenode('search')");
    let rebuilt = index();
    local.run("compute stop main", true);
    local.run("compute start main", true);
    assert_eq!(index(), rebuilt, "a later start has repeated the rebuild");
    up.interrupt();
}

/// Postgres 15.20 stamps such values with a version of their type, which 18.6 would lose and 18.7 demand.
#[test]
fn composite_values_are_not_left_unreadable() {
    let local = Local::new();
    let up = local.start();
    let main = up.connection.clone();
    sql(
        &main,
        "create type pair as (a int, b int); create domain pairs as pair[]; create type span as range (subtype = pair);
         create type mood as enum (); create view unstored as select null::pair;
         create table t (direct pair, nested pairs, spans span_multirange, plain mood[]);
         insert into t values ((1, 2), array[(3, 4)::pair])",
    );
    let (_, messages) = local.upgrade("trial --check", &Installation::upgrading_18(), false);
    assert_mentions(
        &messages,
        &["(3 in all): public.t.direct, public.t.nested, public.t.spans; install"],
    );
    if is_full_run() {
        let (trial, _) = local.upgrade("trial", &Installation::need(17, 12), true);
        assert_eq!(
            sql(&connection_of(&trial), "select (direct).b, (nested[1]).b from t"),
            "2|4"
        );
    }
    up.interrupt();
}

/// `pg_upgrade` writes both files of the multixacts again, with wider offsets.
#[test]
fn multixacts_survive_an_upgrade_to_19() {
    let local = Local::new();
    let up = local.start();
    let main = up.connection.clone();
    sql(
        &main,
        "create table m as select generate_series(1, 3000) id, 0 v; alter table m add primary key (id)",
    );
    // Only the members tell that the first versions are dead.
    let update = "do $$ begin for i in 1..3000 loop
          perform from m where id = i for key share;
          begin update m set v = v + 1 where id = i; exception when division_by_zero then null; end;
        end loop; end $$";
    sql(&main, update);
    sql(&main, "create extension btree_gist");
    let (_, messages) = local.upgrade("main --switch", &Installation::upgrading_19(), true);
    assert!(!messages.contains("opcdefault"), "{messages}");
    let rows = "select count(*), sum(v), current_setting('max_locks_per_transaction') from m";
    assert_eq!(
        (version(&main), sql(&main, rows)),
        ("19".into(), "3000|3000|128".into())
    );
    sql(&main, update);
    assert_eq!(sql(&main, rows), "3000|6000|128");
}
