//! The queries against stock servers. A change of rules is imitated by giving a collation another locale.

use lakebed_catalog::{
    Affected, Change, Query, REFRESH_VERSIONS, affected, affected_indexes, affects_stored_data, collations,
    libraries, literal, mark_as_mixed,
};
use lakebed_pgtest::Cluster;

/// The names of the objects that depend on the order of `moving` contain `hit`.
const SCHEMA: &str = r#"
    create extension pg_trgm;
    create role tenant;
    create collation moving (provider = icu, locale = 'en');
    create type pair as (name text collate moving);
    create type span as range (subtype = text, collation = moving);
    create domain early as text constraint hit_domain check (value < 'z' collate moving);
    create function inner_less(text) returns bool immutable language plpgsql as $$ begin
        assert current_user = 'tenant' or current_setting('session_replication_role') = 'origin';
        return $1 < 'z' collate public."moving"; end $$;
    create function outer_less(text) returns bool immutable language sql as 'select public.inner_less($1)';
    create function stems(text) returns tsvector immutable language sql as $$ select to_tsvector('english', $1) $$;
    create function only_here(text) returns text immutable language sql as 'select lower($1 collate pg_catalog."tr-x-icu")';
    create table t (name text collate moving constraint hit_check check (name < 'z'), plain text, pairs pair[], span span,
        list early[], document jsonb, hit_column bool generated always as (outer_less(plain)) stored);
    insert into t (name, plain, list) values ('ä', 'ä', '{ä}');
    alter table t owner to tenant, enable row level security, force row level security;
    create index hit_key on t (name);
    create index hit_nested on t (pairs);
    create index hit_range on t using gist (span);
    create index hit_predicate on t ((1)) where name > 'm';
    create index hit_row on t ((1)) where (span, name) > (span, 'm');
    create index hit_function on t (outer_less(plain));
    create domain label as text collate moving constraint by_base_type check (value > '');
    create function folded(text) returns text immutable language plpgsql as 'declare v public.label := $1; begin return lower(v); end';
    create index U&"hit\000avariable" on t (folded(plain));
    create table spans as select span_multirange(span('ä', 'äb'), span('x', 'y')) as hit;
    create index equality on t ((1)) where name = 'm';
    create index hashed on t using hash (name);
    create index bytewise on t (name text_pattern_ops);
    create index ordered_json on t (document);
    create index searched_json on t using gin (document);
    create index trigrams on t using gin (plain gin_trgm_ops);
    create index stemmed on t using gin (stems(plain));
    create index english on t using gin (to_tsvector('english', plain));
    create index unstemmed on t using gin (to_tsvector('simple', plain));
    create index composed on t (normalize(plain));
    create table parts (name text collate moving) partition by range (name);
    create table hit_partition partition of parts for values from ('a') to ('z');
    insert into parts values ('ä');
    create view first as select name from t order by 1 limit 1;
    create materialized view hit_view as select count(*) from first;
"#;

fn run<T: serde::de::DeserializeOwned>(cluster: &Cluster, query: Query<T>) -> T {
    let output = cluster.sql(&format!("set search_path = pg_catalog; {}", query.sql()));
    query.parse(&output).unwrap()
}

fn names(objects: &[Affected]) -> String {
    let names = objects.iter().map(|object| object.name.replace("public.", ""));
    Vec::from_iter(names).join(", ")
}

#[test]
fn exactly_the_dependent_objects_are_found_and_repaired() {
    let mut cluster = Cluster::init();
    cluster.start(&["fsync=off", "jit=off"]);
    let mut classes = Change::default();
    classes.character_classes = vec![100];
    cluster.sql("create table users (email text primary key check (email > ''), profile jsonb unique)");
    cluster.sql("create index on users ((profile->>'city')) where email in ('a', 'b')");
    assert!(!run(&cluster, affects_stored_data(&classes)));
    cluster.sql("create unique index folded on users (lower(email))");
    assert!(run(&cluster, affects_stored_data(&classes)));
    cluster.sql("drop index folded; alter table users add check (email = lower(email))");
    assert!(run(&cluster, affects_stored_data(&classes)));
    cluster.sql("drop table users");

    cluster.sql(SCHEMA);
    let used = run(&cluster, collations());
    assert_eq!(
        Vec::from_iter(used.iter().map(|one| &one.name)),
        ["default", "\"tr-x-icu\"", "public.moving"]
    );
    assert_eq!(run(&cluster, libraries())[0].file, "$libdir/pg_trgm");
    let find = |edit: &dyn Fn(&mut Change)| {
        let mut change = Change::default();
        edit(&mut change);
        run(&cluster, affected(&change))
    };
    assert_eq!(find(&|_| ()), []);
    assert_eq!(names(&find(&|change| change.unicode = true)), "composed");
    assert_eq!(names(&find(&|change| change.char_signedness = true)), "trigrams");
    assert_eq!(names(&find(&|change| change.stemmers = true)), "english, stemmed");
    assert_eq!(
        names(&find(&|change| change.case_folding = true)),
        "english, stemmed, trigrams, unstemmed"
    );
    let by_default = names(&find(&|change| change.collations = vec![100]));
    assert!(
        by_default.contains("ordered_json") && !by_default.contains("searched_json"),
        "{by_default}"
    );
    let objects = find(&|change| change.collations = vec![used[2].oid]);
    assert_eq!(
        names(&objects),
        "\"hit\nvariable\", hit_function, hit_key, hit_nested, hit_predicate, hit_range, hit_row, t.hit_column, hit_check on t, \
         hit_domain on t.list, on the bounds of spans.hit, on the bounds of t.span, hit_partition, hit_view"
    );
    assert!(!objects[0].repair.as_ref().unwrap().contains('\n'));
    let ignores_collation =
        "select conbin ~ ':inputcollid 100 ' from pg_constraint where conname = 'by_base_type'";
    assert_eq!(cluster.sql(ignores_collation), "t");

    let violated = || {
        let fails = |object: &&Affected| {
            let attempt = "create function pg_catalog.fails(text) returns bool language plpgsql as
                'begin execute $1; return false; exception when check_violation then return true; end'";
            let repair = literal(object.repair.as_deref().unwrap_or_default());
            cluster.sql(&format!("{attempt}; select fails({repair}); drop function fails")) == "t"
        };
        names(&Vec::from_iter(objects.iter().filter(fails).cloned()))
    };
    assert_eq!(violated(), "");
    // In Swedish, ä follows z.
    cluster.sql("insert into t (plain) values ('ä'); update t set plain = 'a' where name is not null");
    cluster.sql("update pg_collation set colliculocale = 'sv', collversion = '1' where collname = 'moving'");
    assert_eq!(
        violated(),
        "hit_check on t, hit_domain on t.list, on the bounds of spans.hit, hit_partition"
    );
    let state = "select hit_column, relforcerowsecurity from t, pg_class where plain = 'ä' and relname = 't'";
    assert_eq!(cluster.sql(state), "f|t");
    assert!(run(&cluster, collations())[2].is_stale());
    for _ in 0..2 {
        cluster.sql(&mark_as_mixed(&[used[2].oid]));
        let moving = run(&cluster, collations()).remove(2);
        assert_eq!(moving.recorded, Some(format!("1 and {}", moving.actual.unwrap())));
    }
    cluster.sql(REFRESH_VERSIONS);
    assert!(!run(&cluster, collations())[2].is_stale());
}

#[test]
fn nested_values_and_foreign_keys_are_validated() {
    let mut cluster = Cluster::init();
    cluster.start(&["fsync=off", "jit=off"]);
    cluster.sql(
        "create collation loose (provider = icu, locale = 'en-u-ks-level1', deterministic = false);
        create type span as range (subtype = text, collation = loose);
        create type box_of as (n int, spans span_multirange[]);
        create domain early as text check (value < 'z' collate loose);
        create type named as (name early);
        create table nested as select array[(1, array[span_multirange(span('ä', 'äb'), span('x', 'y'))])::box_of] as boxes,
            row('ä')::named as named;
        create table keys (k text collate loose primary key) partition by list (k);
        create table keys_1 partition of keys for values in ('x');
        create table keys_2 partition of keys default;
        create table refs (n int, k text collate loose constraint fk references keys) partition by list (n);
        create table refs_1 partition of refs default;
        create table own (k text collate loose constraint fk references keys);
        create table exact (k text primary key references exact);
        insert into keys values ('a'), ('x'); insert into refs values (1, 'ä'), (1, 'X'), (1, null); insert into own select k from refs;
        create role tenant; alter table own owner to tenant;
        create function fails(text) returns bool language plpgsql as
            'begin execute $1; return false; exception when integrity_constraint_violation then return true; end'",
    );
    let mut change = Change::default();
    change.collations = vec![run(&cluster, collations())[1].oid];
    assert_eq!(run(&cluster, affected_indexes(&change)).len(), 3);
    let objects = run(&cluster, affected(&change));
    assert!(!names(&objects).contains("exact"));
    let fails = |object: &&Affected| {
        cluster.sql(&format!(
            "select fails({})",
            literal(object.repair.as_ref().unwrap())
        )) == "t"
    };
    let violated = || names(&Vec::from_iter(objects.iter().filter(fails).cloned()));
    assert_eq!(violated(), "");
    cluster.sql("update pg_collation set colliculocale = 'sv-u-ks-level1' where collname = 'loose'");
    assert_eq!(
        violated(),
        "fk on own, fk on refs_1, on the bounds of nested.boxes, on the domains of nested.named"
    );
    assert_eq!(
        cluster.sql("select bool_and(convalidated) from pg_constraint"),
        "t"
    );
}
