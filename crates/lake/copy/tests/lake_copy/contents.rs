//! What a copy of a standby contains, and what it must not.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use lakebed_lake_job::{Compute, Link, Postgres};
use lakebed_laketest::{Stock, TestJob};
use lakebed_pgtest::{Cluster, Installation, Stop, temp_dir};
use lakebed_policy::{Mask, MaskKey, Policy, Rule};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::common::{SETTINGS, block_on, copy, files_with, pristine, started};

const POLICY: &str = include_str!("source.toml");
const ODD_DATABASE: &str = r#"\c "dbname='x=y \'z\''""#;

/// Records all that the target receives. A search of its files alone would miss values that Postgres has compressed.
struct Recorded {
    target: Arc<Stock>,
    received: Arc<Mutex<Vec<u8>>>,
    scratch: PathBuf,
}

#[async_trait]
impl Postgres for Recorded {
    fn compute(&self) -> Compute {
        self.target.compute()
    }

    async fn connect(&self, wake: bool) -> anyhow::Result<Option<Link>> {
        assert_eq!(files_with("SECRET", &self.scratch), "");
        let mut link = self.target.connect(wake).await?.unwrap();
        let (ours, theirs) = tokio::io::duplex(64 << 10);
        let (mut from_server, mut to_server) =
            tokio::io::split(std::mem::replace(&mut link.socket, Box::new(theirs)));
        let (mut from_job, mut to_job) = tokio::io::split(ours);
        let received = self.received.clone();
        tokio::spawn(async move {
            let requests = async {
                let mut bytes = Vec::with_capacity(64 << 10);
                while from_job.read_buf(&mut bytes).await? > 0 {
                    received.lock().unwrap().extend(&bytes);
                    to_server.write_all(&bytes).await?;
                    bytes.clear();
                }
                std::io::Result::Ok(())
            };
            tokio::select! {
                _ = requests => {}
                _ = tokio::io::copy(&mut from_server, &mut to_job) => {}
            }
        });
        Ok(Some(link))
    }
}

#[test]
fn a_copy_of_a_standby_works_and_has_no_original_value() {
    Installation::newest().or_each(|installation| {
        if installation.major == 16 {
            return eprintln!(
                "not run on {installation}, whose build lacks citext and the foreign data wrappers"
            );
        }
        let pristine = pristine(installation);
        let (mut source, mut target) = (started(&pristine), started(&pristine));
        source.sql(include_str!("source.sql"));
        source.stop(Stop::Clean);
        std::fs::write(source.data_dir().join("standby.signal"), "").unwrap();
        source.start(&SETTINGS);

        let job = TestJob::new(Stock::new(&source));
        let checked = block_on(lakebed_lake_copy::check(
            &job.job,
            &Policy::parse(POLICY).unwrap(),
        ));
        assert_eq!(checked.unwrap().major, u32::from(installation.major));
        let recorded = Arc::new(Recorded {
            target: Stock::new(&target),
            received: Arc::default(),
            scratch: job.job.scratch.clone(),
        });
        copy(&job, POLICY, recorded.clone(), installation).unwrap();

        rows_are_masked(&target);
        definitions_are_kept(&source, &target);
        omissions_are_reported(&target, &job);

        let received = String::from_utf8_lossy(&recorded.received.lock().unwrap()).into_owned();
        assert!(
            received.contains("VISIBLE") && !received.contains("SECRET") && !received.contains("SCRAM-SHA")
        );
        target.stop(Stop::Clean);
        let visible = files_with("VISIBLE", &target.data_dir());
        assert!(
            visible.contains("/pg_wal/") && visible.contains("/base/"),
            "{visible}"
        );
        assert_eq!(files_with("SECRET", target.home()), "");
    });
}

/// Compares the results of queries, in one session.
#[track_caller]
fn expect(cluster: &Cluster, connect: &str, cases: &[(&str, &str)]) {
    let queries: String = cases.iter().map(|(query, _)| format!("{query};\n")).collect();
    let results = cluster.sql(&format!(
        "{connect}\nset client_encoding = 'UTF8'; set datestyle = iso;\n{queries}"
    ));
    let expected: Vec<_> = cases.iter().map(|(_, result)| *result).collect();
    assert_eq!(results.lines().collect::<Vec<_>>(), expected);
}

fn rows_are_masked(target: &Cluster) {
    let masked = |rule, type_name, value| {
        let mask = Mask::new(&rule, type_name).unwrap();
        mask.apply(&MaskKey::new(&[7; 32]), value)
            .unwrap()
            .unwrap()
            .into_owned()
    };
    let id = masked(Rule::Permute, "integer", "1");
    let first = format!("{id}|{}|1980-01-01", masked(Rule::Hash, "text", "SECRET1\t\\\n"));
    let cases = [
        (
            "select count(*), count(distinct token), count(salary), count(distinct name) from users",
            "2700|2700|0|90",
        ),
        (
            r"select bool_and(story = E'a\tb\\N\n' and upper_name = upper(name)) from users",
            "t",
        ),
        (
            "select u.id, name, born from users u join orders on user_id = u.id where total = 1",
            &first,
        ),
        (
            "select count(*) from users u join orders on user_id = u.id and buyer::text = email",
            "2700",
        ),
        ("select count(distinct tableoid) from orders", "2"),
        ("select count(*), count(distinct name) from people", "2|1"),
        (
            "select (select count(*) from log), (select count(*) from cache), (select count(*) from bare)",
            "0|0|1",
        ),
        (
            r#"select "größe;" = E'\\.\t\\N', length("名前") from "a.b ""c""" where "größe;" <> ''"#,
            "t|16",
        ),
        (
            r#"select "名前" is null from "a.b ""c""" where "größe;" = ''"#,
            "t",
        ),
        ("select day from events", "2024-05-01"),
        ("select * from name_count", "90"),
        (
            "select string_agg(matviewname, ' ' order by matviewname) from pg_matviews where not ispopulated",
            "archive fetched",
        ),
        (
            "select nextval('users_id_seq') - max(id), nextval('orders_id_seq'), nextval('tickets') from users",
            "1|3001|42",
        ),
        ("select count(*) > 0 from pg_stats where tablename = 'users'", "t"),
    ];
    expect(target, "\\c shop", &cases);
    let row = format!("{id}|{}|Köln", masked(Rule::Hash, "text", "SECRET é"));
    expect(target, ODD_DATABASE, &[("table users", &row)]);
    let bytes = "select min(textsend(kept)::text), count(distinct masked) from notes";
    assert_eq!(
        target.sql(&format!("\\c raw\nset client_encoding = 'SQL_ASCII'; {bytes}")),
        "\\xff|2"
    );
}

fn definitions_are_kept(source: &Cluster, target: &Cluster) {
    let definitions = r"\c shop
        select rolname, rolsuper, rolcanlogin, rolcreatedb, rolconnlimit from pg_roles order by 1;
        select roleid::regrole::text, member::regrole::text, admin_option from pg_auth_members order by 1, 2;
        select datname, datdba::regrole, encoding, datcollate, datistemplate, array(select unnest(datacl)::text order by 1)
            from pg_database where datname not in ('closed', 'template0') order by 1;
        select relowner::regrole, relforcerowsecurity, has_column_privilege('lead', oid, 'id', 'select') from pg_class where relname = 'users';
        select has_parameter_privilege('app', 'log_statement', 'set'), current_setting('work_mem'), current_setting('datestyle');
        select setting from pg_roles, unnest(rolconfig) setting where setting like 'search_path%';
        select indexdef from pg_indexes where schemaname = 'public' and tablename <> 'prices' order by 1;
        select conname, convalidated from pg_constraint where conrelid = 'orders'::regclass and conparentid = 0 order by 1;
        select tgname from pg_trigger where not tgisinternal;
        select polname from pg_policy;";
    assert_eq!(target.sql(definitions), source.sql(definitions));
}

fn omissions_are_reported(target: &Cluster, job: &TestJob) {
    let cases = [
        (
            "select num_nonnulls(to_regnamespace('lakebed'), to_regclass('prices'), to_regclass('cheap'))",
            "0",
        ),
        (
            "select (select count(*) from pg_event_trigger) + (select count(*) from pg_user_mapping) + (select count(*) from pg_subscription)",
            "0",
        ),
        ("select pubname, tablename from pg_publication_tables", "own|log"),
        (
            "select count(*) from pg_foreign_server join pg_foreign_data_wrapper w on w.oid = srvfdw where fdwhandler = 0",
            "2",
        ),
        ("table wishes", "1"),
    ];
    expect(target, "\\c shop", &cases);
    let status = job.job.status.borrow().clone();
    assert!(!format!("{status:?}").contains("SECRET"));
    let entry = |name: &str| {
        status
            .tables
            .iter()
            .find(|table| table.name == name)
            .unwrap_or_else(|| panic!("{name}: {status:#?}"))
    };
    assert_eq!(entry("shop: public.orders").rows, Some(2700));
    for (name, part) in [
        ("databases", "closed"),
        ("passwords", "app"),
        ("server configuration", "omitted"),
        ("settings", "app.key of database shop, app.key of role app"),
        ("shop: lake jobs", "lakebed"),
        ("shop: large objects", "1 in all"),
        ("shop: subscriptions", "feed"),
        ("shop: foreign servers", "files, remote"),
        ("shop: foreign partitions", "public.old_events"),
        ("shop: synced tables", "public.prices"),
        (
            "shop: dependent objects",
            "view public.cheap, fk constraint public.wishes.wishes_price_fkey",
        ),
        ("shop: public.cache", "unlogged"),
        ("shop: public.events", "partition bounds"),
        ("shop: public.archive", "has no handler"),
        ("shop: public.fetched", "volatile"),
    ] {
        assert!(
            entry(name)
                .notice
                .as_ref()
                .is_some_and(|notice| notice.contains(part)),
            "{:?}",
            entry(name)
        );
    }
}

#[test]
fn extensions_and_the_initial_databases_are_copied() {
    // Version 18 finds extensions outside its installation.
    let (installation, share) = (Installation::newest(), temp_dir());
    let directory = share.path().join("extension");
    std::fs::create_dir(&directory).unwrap();
    let lookup = "create table lookup (name text, is_builtin bool); insert into lookup values ('from the script', true);
        select pg_extension_config_dump('lookup', 'where not is_builtin')";
    let cron = "create schema cron; create table cron.job (id serial, command text); select pg_extension_config_dump('cron.job', '')";
    for (name, script) in [("lookup", lookup), ("pg_cron", cron)] {
        std::fs::write(directory.join(format!("{name}.control")), "default_version = '1'").unwrap();
        std::fs::write(directory.join(format!("{name}--1.sql")), script).unwrap();
    }
    let path = format!("extension_control_path=$system:{}", share.path().display());
    let mut source = pristine(&installation);
    let mut target = source.copy();
    source.start(&["fsync=off", &path]);
    target.start(&["fsync=off", &path]);
    source.sql(
        r"\c template1
        drop database postgres;
        create database postgres template template0 locale_provider builtin builtin_locale 'C.UTF-8';
        create table inherited as select 'SECRET' as value;
        \c postgres
        create extension lookup;
        insert into lookup values ('SECRET', false);
        create extension pg_cron;
        insert into cron.job (command) values ('SECRET');
        grant usage on schema cron to public;
        grant select on cron.job to public;
        create extension dblink;
        create function opaque() returns int stable language sql as 'select 1';
        create materialized view fetched as select opaque();
        create materialized view plain as select count(*) from lookup;",
    );
    let job = TestJob::new(Stock::new(&source));
    let policy = "[tables.public]\ninherited.columns = { value = { constant = 'masked' } }\n";
    let error = copy(&job, policy, Stock::new(&target), &installation).unwrap_err();
    assert!(
        error.contains("[databases.postgres.tables.public.lookup.columns]"),
        "{error}"
    );

    let policy = format!("{policy}lookup.columns = {{ name = 'null', is_builtin = 'keep' }}");
    copy(&job, &policy, Stock::new(&target), &installation).unwrap();
    let databases = "select datname, datlocprovider, datlocale, datistemplate, array(select unnest(datacl)::text order by 1) from pg_database order by 1";
    assert_eq!(target.sql(databases), source.sql(databases));
    assert_eq!(target.sql("\\c template1\ntable inherited"), "masked");
    let cases = [
        (
            "select string_agg(lookup::text, ' ' order by name) from lookup",
            "(\"from the script\",t) (,f)",
        ),
        ("select to_regnamespace('cron') is null", "t"),
        ("select matviewname from pg_matviews where ispopulated", "plain"),
    ];
    expect(&target, "", &cases);
    let error = copy(&job, &policy, Stock::new(&target), &installation).unwrap_err();
    assert!(error.contains("must be a new cluster"), "{error}");
}

#[test]
fn memory_does_not_grow_with_the_rows() {
    let peak_kib = || {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find(|line| line.starts_with("VmHWM:")).unwrap();
        line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()
    };
    let installation = Installation::default_15();
    let pristine = pristine(&installation);
    let (source, target) = (started(&pristine), started(&pristine));
    source.sql("create table t as select i::text as name, repeat('x', 1000) as body from generate_series(1, 150000) i");
    let (job, before) = (TestJob::new(Stock::new(&source)), peak_kib());
    let policy = "tables.public.t.columns = { name = 'hash', body = 'keep' }";
    copy(&job, policy, Stock::new(&target), &installation).unwrap();
    let grown = (peak_kib() - before) << 10;
    println!("peak memory grew by {grown} bytes");
    assert!(grown < job.job.memory_bytes);
    assert_eq!(target.sql("select count(distinct name) from t"), "150000");
}
