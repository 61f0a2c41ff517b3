//! An application's statements work in its copy.

use std::collections::BTreeSet;

use lakebed_laketest::{Stock, TestJob};
use lakebed_pgtest::{Installation, is_full_run};

use crate::common::{copy, pristine, started};

const POLICY: &str = "[tables.public]
    zones.columns = 'keep'
    zones.where = 'latitude > 0'
    offers.columns = 'keep'
    users.columns = { id = 'permute', name = 'hash', home = 'keep', zone = 'keep', mood = 'keep', team = 'permute' }
    admins.columns = { id = 'permute', name = 'hash', home = 'keep', zone = 'keep', mood = 'keep', team = 'permute' }
    teams.columns = { id = 'permute', lead = 'permute' }
    bookings.columns = { id = 'permute', during = 'keep' }
    shared.columns.id = 'permute'
    imported.columns.id = 'permute'
    events.columns = { id = 'permute', kind = 'keep' }
    notes.columns.event = 'permute'";

const DEFINITIONS: &str = "
    select oid::regprocedure::text, proconfig, proowner::regrole from pg_proc where oid >= 16384 order by 1;
    select conrelid::regclass::text, conname, pg_get_constraintdef(oid), conislocal, obj_description(oid, 'pg_constraint')
        from pg_constraint where oid >= 16384 and conparentid = 0 and conrelid::regclass::text !~ 'offers|lakebed' order by 1, 2;
    select relname, relowner::regrole, array(select unnest(relacl)::text order by 1)
        from pg_class where oid >= 16384 and relname !~ 'pg_toast|lakebed' order by 1;
    select count(*) from pg_index where not indisvalid;
    select nspname from pg_namespace order by 1;
    select evtname from pg_event_trigger";

const WORK: &str = r#"set role app; set search_path = public, util, "Odd, 'one";
    call work();
    table team_count;
    select count(*) from users join teams on teams.id = team and lead = users.id where slug = sort_key(name);
    select count(*) from notes join events on id = event"#;

#[test]
fn the_application_runs_in_the_copy() {
    let oldest = is_full_run().then(Installation::default_15);
    for installation in oldest.into_iter().chain([Installation::newest()]) {
        let pristine = pristine(&installation);
        let (source, target) = (started(&pristine), started(&pristine));
        source.sql(include_str!("application.sql"));
        let job = TestJob::new(Stock::new(&source));
        copy(&job, POLICY, Stock::new(&target), &installation).unwrap();
        let (copied, original) = (target.sql(DEFINITIONS), source.sql(DEFINITIONS));
        let lines = |text| str::lines(text).collect::<BTreeSet<_>>();
        assert_eq!(&lines(&copied) ^ &lines(&original), BTreeSet::new());
        assert_eq!(target.sql(WORK), source.sql(WORK));

        let status = job.job.status.borrow().clone();
        for (subject, names) in [
            ("advanced sequences", "public.users_seq"),
            ("widened sequences", "public.teams_id_seq"),
            ("keys without a sequence", "\"id\" of public.imported"),
            (
                "check constraints",
                ": in_zone of public.offers, is_open of public.offers",
            ),
            ("default partitions", "public.events"),
        ] {
            let entry = status.tables.iter().find(|entry| entry.name.ends_with(subject));
            let notice = entry.and_then(|entry| entry.notice.as_ref());
            assert!(
                notice.is_some_and(|notice| notice.contains(names)),
                "{subject}: {notice:?}"
            );
        }

        let (policy, target) = (
            POLICY.replace("zone = 'keep'", "zone = 'hash'"),
            started(&pristine),
        );
        let error = copy(&job, &policy, Stock::new(&target), &installation).unwrap_err();
        assert!(error.contains("constraint known of public.users"), "{error}");
    }
}

/// Tables whose keys come from sequences that the catalog does not connect with them.
const HIDDEN_SEQUENCES: &str = "
    create sequence bounded maxvalue 9999; create sequence far start 8000; create sequence low;
    create table a (id int); create unique index on a (abs(id));
    create table b (id serial primary key);
    create table c (id int primary key); insert into c select generate_series(20000, 21000);
    create table d (id int primary key); create table kept (id serial, ticket int); create sequence ticket;
    create function stamp() returns trigger language plpgsql as $$ begin new.ticket = nextval('public.ticket'); return new; end $$;
    create trigger stamped before insert on kept for each row execute function stamp();
    create procedure work() language sql as $$
        insert into a select nextval('bounded') from generate_series(1, 1000);
        insert into b select from generate_series(1, 1000);
        insert into b select nextval('far') from generate_series(1, 1000);
        insert into c select unnest(array[nextval('low'), nextval('far')]) from generate_series(1, 1000);
        insert into d select nextval('kept_id_seq') from generate_series(1, 1000) $$;
    call work()";

#[test]
fn sequences_that_the_catalog_does_not_connect_pass_the_masked_keys() {
    let installation = Installation::default_15();
    let pristine = pristine(&installation);
    let (source, target) = (started(&pristine), started(&pristine));
    source.sql(HIDDEN_SEQUENCES);
    let rules = ["a", "b", "c", "d"].map(|table| format!("{table}.columns.id = 'permute'\n"));
    let policy = format!("[tables.public]\nkept.columns = 'keep'\n{}", rules.concat());
    copy(
        &TestJob::new(Stock::new(&source)),
        &policy,
        Stock::new(&target),
        &installation,
    )
    .unwrap();
    let work = "call work(); select nextval('ticket'), count(*) from (table a union all table b union all table c union all table d) keys";
    assert_eq!(target.sql(work), source.sql(work));
}

#[test]
fn nothing_is_computed_from_an_ambiguous_name() {
    let installation = Installation::default_15();
    let pristine = pristine(&installation);
    let source = started(&pristine);
    source.sql(
        "create schema app;
        create function public.fold(text) returns text immutable language sql as 'select lower($1)';
        create function app.fold(text) returns text immutable language sql as 'select upper($1)';
        create function slug(text) returns text immutable language plpgsql as 'begin return Fold ($1); end';
        create function outermost(text) returns text immutable language sql as 'select public.slug($1)';
        create function qualified(fold text) returns text immutable language sql as 'select app.fold(fold)';
        create table t (name text); insert into t values ('Ada'); create index on t (qualified(name))",
    );
    let attempt = |change: &str| {
        source.sql(&format!("set search_path = app, public; {change}"));
        let (job, target) = (TestJob::new(Stock::new(&source)), started(&pristine));
        copy(
            &job,
            "[tables.public.t]\ncolumns = 'keep'",
            Stock::new(&target),
            &installation,
        )
        .map(|()| target.sql("select t.*, ispopulated from t, pg_matviews"))
    };
    let view = "create view v as select slug(name) from t; create materialized view m as table v";
    assert_eq!(attempt(view).unwrap(), "Ada|f");
    for change in [
        "create index i on t (outermost(name))",
        "drop index i; alter table t add slug text generated always as (slug(name)) stored",
    ] {
        let error = attempt(change).unwrap_err();
        assert!(
            error.contains(r#"public.slug(text) uses the name "fold""#),
            "{error}"
        );
    }
    assert_eq!(
        attempt("alter function slug set search_path = app").unwrap(),
        "Ada|ADA|t"
    );
}

#[test]
fn names_built_at_run_time_and_overloads_of_extensions_can_be_ambiguous() {
    let installation = Installation::default_15();
    let pristine = pristine(&installation);
    let (source, target) = (started(&pristine), started(&pristine));
    source.sql(include_str!("lookups.sql"));
    let job = TestJob::new(Stock::new(&source));
    let policy = "[tables.public.people]\ncolumns = 'keep'";
    copy(&job, policy, Stock::new(&target), &installation).unwrap();
    let wrong = "select matviewname from pg_matviews where ispopulated <> (matviewname ^@ 'clear')";
    assert_eq!(target.sql(wrong), "");
    let clear = "table clear_path; table clear_constant; table clear_overloads";
    assert_eq!(target.sql(clear), source.sql(clear));

    source.sql("alter database postgres set search_path = public, extensions");
    let target = started(&pristine);
    copy(&job, policy, Stock::new(&target), &installation).unwrap();
    assert_eq!(target.sql("table doubtful_argument"), "t");

    source.sql("create index on people (built(name))");
    let target = started(&pristine);
    let error = copy(&job, policy, Stock::new(&target), &installation).unwrap_err();
    assert!(error.contains("public.built(text)"), "{error}");
}

#[test]
fn the_lagging_sequences_of_a_logical_follower_pass_its_rows() {
    let installation = Installation::default_15();
    let pristine = pristine(&installation);
    let (source, target) = (started(&pristine), started(&pristine));
    source.sql(
        "create sequence codes; create table t (id serial primary key, code text default nextval('codes')); insert into t values (7);
        create schema lakebed; create table lakebed.follow_state ();
        create table lakebed.follow_slots as select 'postgres' as database, false as has_sequences",
    );
    let job = TestJob::new(Stock::new(&source));
    let policy = "[tables.public.t]\ncolumns = 'keep'";
    let error = copy(&job, policy, Stock::new(&target), &installation).unwrap_err();
    assert!(error.contains("does not carry them: public.codes."), "{error}");
    source.sql("alter sequence codes cycle");
    copy(&job, policy, Stock::new(&target), &installation).unwrap();
    assert_eq!(target.sql("select nextval('t_id_seq')"), "8");

    // Values from the source are behind the rows too if it has moved them back. A sentinel must not exhaust its sequence.
    source.sql("update lakebed.follow_slots set has_sequences = true; alter table t add n serial; update t set n = 2147483647");
    let target = started(&pristine);
    copy(&job, policy, Stock::new(&target), &installation).unwrap();
    assert_eq!(
        target.sql("select nextval('t_id_seq'), nextval('t_n_seq')"),
        "8|2"
    );
}
