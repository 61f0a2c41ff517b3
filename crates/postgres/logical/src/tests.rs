//! Between two stock servers. The source imitates a managed service: no superuser, no physical replication, hidden passwords.

mod later_tables;
mod migrations;
mod providers;
mod releases;
mod row_security;

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use lakebed_pgtest::{Cluster, InitOptions, Installation, Stop, wait_until};

use super::*;
use crate::state::{Kind, SERVER, State};

const SETTINGS: [&str; 5] = [
    "wal_level=logical",
    "fsync=off",
    "wal_retrieve_retry_interval=100ms",
    "wal_writer_delay=10ms",
    "max_prepared_transactions=1",
];
const SCHEMA: &str = r#"
    create role keeper login password 'Secret-of-the-source';
    create role app login; create role reader; grant reader to app;
    alter role app set search_path = "a b", public;
    alter role app set temp_tablespaces = pg_default;
    create database "sh'op" owner app;
    \c "sh'op"
    set role app;
    create type mood as enum ('good');
    create table orders (id serial primary key, amount int not null default 1);
    create index on orders ((amount + 1)) where amount in (1, 2);
    create table lines (id int generated always as identity (increment -1) primary key, of int references orders) partition by range (id);
    create table all_lines partition of lines default;
    create table log (line text);
    create table late (id int primary key deferrable);
    create table private (id int primary key);
    alter table private enable row level security, force row level security;
    create unlogged table cache as select 1 id;
    create sequence tickets;
    create function note() returns trigger language plpgsql as $$ begin insert into public.log values (new.id); return new; end $$;
    create trigger note after insert on orders for each row execute function note();
    alter table orders enable always trigger note;
    insert into orders select from generate_series(1, 100);
    create materialized view total as select count(*) from orders;
    create unique index on total (count);
    create materialized view doubled as select 2 * count n from total;
    select lo_from_bytea(7, 'large');"#;
const ROWS: &str = "select count(*), sum(id), sum(amount), (select count(*) from log), (select sum(id) from lines), (select count(*) from private) from orders";

fn majors(usual: Installation) -> Vec<Installation> {
    if lakebed_pgtest::is_full_run() {
        Installation::every_major()
    } else {
        vec![usual]
    }
}

fn start(installation: &Installation) -> Cluster {
    let mut cluster = Cluster::init_with(installation, &InitOptions::default());
    let rules = "local replication all reject\nlocal all keeper scram-sha-256\nlocal all all trust\n";
    std::fs::write(cluster.data_dir().join("pg_hba.conf"), rules).unwrap();
    let mut settings = SETTINGS.to_vec();
    // The first slot turns logical decoding on.
    settings.extend((installation.major >= 19).then_some("wal_level=replica"));
    cluster.start(&settings);
    cluster
}

fn shop(cluster: &Cluster, statements: &str) -> String {
    cluster.sql(&format!(
        "\\c \"sh'op\"\nset default_transaction_read_only = off;\n{statements}"
    ))
}

fn source(cluster: &Cluster, password: &str) -> Source {
    let target = format!(
        "host={} user=keeper password={password}",
        cluster.home().display()
    );
    Source::new(
        vec![
            format!("{target} port=2").parse().unwrap(),
            target.parse().unwrap(),
        ],
        "",
        Vec::new(),
    )
}

fn destination(cluster: &Cluster) -> Destination {
    let (socket, files) = (
        cluster.home().join(".s.PGSQL.5432"),
        cluster.data_dir().metadata().unwrap(),
    );
    let owner = rustix::process::geteuid()
        .is_root()
        .then(|| (files.uid(), files.gid()));
    let connect: Connect = Arc::new(move || Box::pin(tokio::net::UnixStream::connect(socket.clone())));
    Destination::new(cluster.home().to_owned(), 5432, owner, "postgres", connect)
}

fn errors(findings: &[Finding]) -> Vec<&Finding> {
    findings
        .iter()
        .filter(|finding| finding.severity == Severity::Error)
        .collect()
}

#[track_caller]
fn assert_mentions(findings: &[Finding], text: &str) {
    assert!(
        findings.iter().any(|finding| finding.message.contains(text)),
        "no {text:?} in {findings:#?}"
    );
}

async fn poll_until(follower: &mut Follower<'_>, condition: impl Fn(&Status) -> bool) {
    let began = Instant::now();
    loop {
        let status = follower.poll().await.unwrap();
        if condition(&status) {
            return;
        }
        assert!(began.elapsed() < Duration::from_secs(60), "{status:#?}");
        follower.refresh_views(status.applied_lsn).await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn copy_sequences(follower: &mut Follower<'_>) {
    let began = Instant::now();
    while follower.copy_sequences().await.unwrap().is_none() {
        assert!(
            began.elapsed() < Duration::from_secs(60),
            "a restart is never applied"
        );
    }
}

fn is_current(status: &Status) -> bool {
    status.applied_lsn == status.source_lsn && errors(&status.findings).is_empty()
}

async fn end(follower: &mut Follower<'_>) -> End {
    let began = Instant::now();
    loop {
        match follower.try_end(true).await.unwrap() {
            End::Waiting(reasons) => assert!(began.elapsed() < Duration::from_secs(60), "{reasons:#?}"),
            end => return end,
        }
    }
}

/// A source that the statements from its check have made acceptable, apart from its large object.
async fn fixed_source(installation: &Installation) -> (Cluster, Source) {
    let origin = start(installation);
    origin.sql(SCHEMA);
    if installed::has_extension(&installation.bin_dir, installation.major.into(), "citext").await {
        // An extension that only the provider has.
        shop(&origin, "create extension citext; grant execute on function citext_eq to app; create view provided as select 'a'::citext;
            update pg_extension set extname = 'rds_tools' where extname = 'citext'");
    }
    let (plan, bin) = (Plan::default(), |_| Some(installation.bin_dir.clone()));
    assert_mentions(
        &check(&source(&origin, "wrong"), &plan, bin).await.findings,
        "password authentication failed",
    );
    let source = source(&origin, "Secret-of-the-source");
    assert_mentions(
        &check(&source, &plan, |_| None).await.findings,
        "the agent lacks Postgres",
    );
    origin.sql("update pg_extension set extname = 'absent'");
    let findings = check(&source, &plan, bin).await.findings;
    origin.sql("update pg_extension set extname = 'plpgsql'");
    let checks: Vec<&str> = errors(&findings).iter().map(|finding| finding.check).collect();
    assert_eq!(
        checks.join(" "),
        "extension read row_security read replica_identity ownership publication trigger large_objects retention replication",
        "{findings:#?}"
    );
    assert_mentions(&findings, "identity: public.log, public.late");
    assert_mentions(&findings, "empty in the copy: public.cache");
    for finding in errors(&findings)
        .iter()
        .filter(|finding| !["extension", "large_objects"].contains(&finding.check))
    {
        shop(&origin, &finding.fix);
    }
    let findings = check(&source, &plan, bin).await.findings;
    assert!(
        matches!(errors(&findings)[..], [only] if only.check == "large_objects"),
        "{findings:#?}"
    );
    (origin, source)
}

async fn copy(
    source: &Source,
    installation: &Installation,
    epoch: u64,
    only_copies: bool,
) -> (Cluster, Feed) {
    let cluster = start(installation);
    let feed = Feed::open(
        source.clone(),
        destination(&cluster),
        Plan {
            id: 7,
            only_copies,
            ..Plan::default()
        },
    )
    .unwrap();
    let findings = feed
        .copy(
            epoch,
            &|| Box::pin(async { Ok(()) }),
            &installation.bin_dir,
            &AtomicU64::new(0),
        )
        .await
        .unwrap();
    assert_mentions(&findings, "temp_tablespaces of role app");
    (cluster, feed)
}

fn leftovers(origin: &Cluster) -> String {
    shop(
        origin,
        "select count(*), (select count(*) from pg_publication) from pg_replication_slots",
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_source_is_copied_followed_branched_and_left_with_a_way_back() {
    for installation in majors(Installation::newest()) {
        let (origin, source) = fixed_source(&installation).await;
        let (plain, _) = copy(&source, &installation, 1, true).await;
        assert_eq!(
            shop(
                &plain,
                "select encode(lo_get(7), 'escape'), nextval('orders_id_seq'), * from cache, doubled"
            ),
            "large|101|1|200"
        );
        assert_eq!(
            (
                leftovers(&origin).as_str(),
                followed(&destination(&plain)).await.unwrap()
            ),
            ("0|0", None)
        );
        drop(plain);

        shop(&origin, "select lo_unlink(7)");
        let client = source.open("sh'op").await.unwrap();
        let write = async {
            loop {
                client
                    .execute("insert into public.orders default values; select pg_sleep(0.02)")
                    .await
                    .unwrap();
            }
        };
        let (mut cluster, feed) = tokio::select! {
            copied = copy(&source, &installation, 2, false) => copied,
            never = write => never,
        };
        client
            .execute("insert into public.private values (1); update public.orders set amount = 2")
            .await
            .unwrap();
        release(&source, 7, 1).await.unwrap();
        let mut follower = Follower::resume(&feed).await.unwrap();
        poll_until(&mut follower, is_current).await;
        assert_eq!(shop(&cluster, ROWS), shop(&origin, ROWS));
        let role =
            "select rolconfig[1], pg_has_role('app', 'reader', 'usage') from pg_roles where rolname = 'app'";
        assert_eq!(cluster.sql(role), origin.sql(role));

        shop(&origin, "select setval('tickets', 40)");
        follower.compare().await.unwrap();
        // As by a truncation that is applied late.
        shop(&cluster, "alter sequence tickets restart");
        copy_sequences(&mut follower).await;
        assert_eq!(shop(&cluster, "select last_value from tickets"), "40");

        // A truncation has passed the relay, and waits for a lock on the follower.
        let blocker = feed.destination.open("sh'op").await.unwrap();
        blocker.execute("begin; lock public.lines").await.unwrap();
        shop(
            &origin,
            "truncate lines restart identity; insert into lines (of) values (1)",
        );
        wait_until("the truncation", || {
            cluster.sql("select bool_and(granted) from pg_locks") == "f"
        });
        assert_eq!(follower.copy_sequences().await.unwrap(), None);
        assert_eq!(cluster.sql(lakebed_pgcopy::sequences::LAGGING_DATABASES), "sh'op");
        drop(blocker);
        copy_sequences(&mut follower).await;
        assert_eq!(
            shop(&cluster, "select last_value, is_called from lines_id_seq"),
            "-1|t"
        );

        // These rows are later than the sequences that the follower has.
        shop(
            &origin,
            "insert into orders default values; insert into lines (of) values (1), (2); select setval('tickets', 50)",
        );
        wait_until("the rows", || shop(&cluster, ROWS) == shop(&origin, ROWS));
        assert_eq!(cluster.sql(lakebed_pgcopy::sequences::LAGGING_DATABASES), "sh'op");
        cluster.stop(Stop::Clean);
        for (reachable, restarts) in [(Some(&source), false), (None, false), (Some(&source), true)] {
            if restarts {
                // Ahead of the branch's sequence, but behind its rows.
                shop(&origin, "alter sequence lines_id_seq restart with -2");
            }
            let mut child = cluster.copy();
            child.start(&SETTINGS);
            let branch = destination(&child);
            let session = branch.open("sh'op").await.unwrap();
            assert!(
                !session
                    .text("select subconninfo from pg_subscription")
                    .await
                    .unwrap()
                    .contains("Secret")
            );
            session
                .execute_each("select 'drop subscription ' || subname from pg_subscription")
                .await
                .unwrap_err();
            assert_eq!(followed(&branch).await.unwrap(), Some(7));
            let findings = detach(&branch, reachable).await.unwrap();
            shop(
                &child,
                "insert into orders default values; insert into lines (of) values (1)",
            );
            shop(&origin, "select setval('lines_id_seq', -3)");
            match reachable.filter(|_| !restarts) {
                Some(_) => assert_eq!(
                    (findings, shop(&child, "select nextval('tickets')").as_str()),
                    (vec![], "51")
                ),
                None => assert_mentions(&findings, "setval(): public.tickets"),
            }
            assert_eq!(
                child.sql("select count(*), to_regnamespace('lakebed') from pg_subscription"),
                "0|"
            );
        }
        assert_eq!(leftovers(&origin), "1|1");

        cluster.start(&SETTINGS);
        let mut follower = Follower::resume(&feed).await.unwrap();
        let mut application = destination(&origin);
        application.role = "other".to_owned();
        origin.sql("create role other login; grant set on parameter session_replication_role to other");
        let application = application.open("sh'op").await.unwrap();
        shop(
            &origin,
            "begin; insert into orders default values; prepare transaction 'open'",
        );
        let End::Waiting(writers) = follower.try_end(true).await.unwrap() else {
            panic!("the source accepts writes")
        };
        for text in ["accept writes: sh'op", "of other", "prepared: open"] {
            assert_mentions(&writers, text);
        }
        writers
            .iter()
            .for_each(|finding| drop(shop(&origin, &finding.fix)));
        drop(application);
        let End::Refused(differences) = end(&mut follower).await else {
            panic!("a role is missing")
        };
        assert_mentions(&differences, "role other");
        origin.sql("drop owned by other; drop role other");

        // The last commit is asynchronous, and waits for a lock on the follower.
        let blocker = feed.destination.open("sh'op").await.unwrap();
        blocker.execute("begin; lock public.private").await.unwrap();
        shop(&origin, "refresh materialized view total; refresh materialized view doubled; select setval('tickets', 9, false);
            set synchronous_commit = off; insert into private values (2);
            truncate lines restart identity; insert into lines (of) values (1)");
        let early = tokio::time::timeout(Duration::from_millis(700), async {
            while !matches!(follower.try_end(false).await.unwrap(), End::Proved(_)) {}
        });
        early.await.expect_err("a commit is missing");
        drop(blocker);
        let End::Proved(lsn) = end(&mut follower).await else {
            panic!("nothing differs")
        };
        drop(follower);
        drop(feed);
        let everything = format!(
            "{ROWS}; table doubled; select last_value, is_called from tickets union all select last_value, is_called from lines_id_seq"
        );
        assert_eq!(shop(&cluster, &everything), shop(&origin, &everything));
        let promoted = destination(&cluster);
        assert_eq!(detach(&promoted, None).await.unwrap(), []);
        assert_eq!(changes_after(&source, 7, lsn).await.unwrap(), []);
        let mut watch = Watch::new(7, lsn);
        assert!(!watch.has_written(&source).await.unwrap());
        shop(
            &origin,
            "insert into late values (1); select pg_stat_force_next_flush()",
        );
        assert!(watch.has_written(&source).await.unwrap());
        assert_mentions(&changes_after(&source, 7, lsn).await.unwrap(), "may lack");
        let mut late = Watch::new(7, lsn);
        late.has_written(&self::source(&origin, "wrong"))
            .await
            .unwrap_err();
        assert!(late.has_written(&source).await.unwrap());
        release(&source, 7, 3).await.unwrap();
        assert_eq!(leftovers(&origin), "0|0");

        shop(
            &cluster,
            "insert into orders default values; create table early as select 1 as id",
        );
        shop(&origin, "create table early (id int)");
        let url = format!("postgresql://postgres@/?host={}", cluster.home().display());
        shop(
            &origin,
            &way_back::instructions(&promoted, &url).await.unwrap()[0].fix,
        );
        wait_until("the way back", || shop(&cluster, ROWS) == shop(&origin, ROWS));
        assert!(!watch.has_seen_way_back());
        assert!(!watch.has_written(&source).await.unwrap());
        assert!(watch.has_seen_way_back());
        later_tables::reach_the_old_source(&cluster, &origin, &source).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn what_does_not_replicate_is_reported_and_maintenance_is_not() {
    for installation in majors(Installation::default_15()) {
        let (mut origin, source) = fixed_source(&installation).await;
        shop(&origin, "select lo_unlink(7)");
        let (cluster, feed) = copy(&source, &installation, 1, false).await;
        let mut follower = Follower::resume(&feed).await.unwrap();
        let client = source.open("sh'op").await.unwrap();
        client
            .execute("create temp table scratch (id serial primary key, note text check (note <> ''))")
            .await
            .unwrap();
        shop(&origin, "insert into orders default values; vacuum (full, analyze) orders, pg_attribute; vacuum freeze pg_attribute;
            reindex table concurrently orders; truncate lines restart identity;
            refresh materialized view concurrently total; select pg_stat_force_next_flush()");
        assert_eq!(follower.compare().await.unwrap(), []);
        assert_mentions(
            &follower.poll().await.unwrap().findings,
            "has yet to: public.total",
        );
        poll_until(&mut follower, is_current).await;
        assert_eq!(shop(&cluster, "select * from total, doubled"), "101|200");

        let unchanged = Instant::now();
        let publication = slots::name(7, 1, 1);
        let paused = format!(
            "alter publication {publication} set (publish = ''); alter publication {publication} set (publish = 'insert,update,delete,truncate')"
        );
        for (change, name) in [
            (
                "alter table private rename to x; alter table x rename to private",
                "table public.private",
            ),
            (
                "alter schema public rename to x; alter schema x rename to public",
                "schema public",
            ),
            (
                "alter table log alter line type text using line || '!'",
                "table public.log",
            ),
            (
                "create table added (id int); update added set id = 1",
                "table public.added",
            ),
            ("create index by_line on log (line)", "index public.by_line"),
            (
                "alter type mood rename value 'good' to 'x'; alter type mood rename value 'x' to 'good'",
                "type public.mood",
            ),
            ("alter function note security definer", "function public.note()"),
            ("grant select on late to reader", "table public.late"),
            ("alter sequence tickets increment 2", "sequence public.tickets"),
            ("select lo_create(0)", "large objects"),
            (&paused, "the follower's publication"),
            ("alter role app set work_mem = '1MB'", "setting work_mem"),
            ("create database another", "database another"),
        ] {
            shop(&origin, change);
            assert_mentions(&follower.compare().await.unwrap(), name);
            // A finding names only ten objects.
            if name == "index public.by_line" {
                shop(&origin, "drop table added; drop index by_line");
            }
        }
        let current = follower.poll().await.unwrap().current_as_of;
        assert!(current.is_some_and(|at| at < unchanged));
        shop(&origin, "alter table private drop constraint private_pkey");
        follower.compare().await.unwrap();
        shop(&origin, "update private set id = 1");

        origin.stop(Stop::Clean);
        std::fs::write(origin.data_dir().join("standby.signal"), "").unwrap();
        origin.start(&SETTINGS);
        origin.sql("select pg_promote()");
        shop(
            &origin,
            "alter table orders add note text; insert into orders default values",
        );
        let mut follower = Follower::resume(&feed).await.unwrap();
        assert_mentions(&follower.compare().await.unwrap(), "a failover");
        let has = |status: &Status, check| {
            errors(&status.findings)
                .iter()
                .any(|finding| finding.check == check)
        };
        poll_until(&mut follower, |status| {
            has(status, "subscription") && has(status, "schema")
        })
        .await;

        shop(&cluster, &format!("alter subscription {publication} disable"));
        wait_until("the worker's exit", || {
            cluster.sql("select count(pid) from pg_stat_subscription") == "0"
        });
        release(&source, 7, 1).await.unwrap();
        assert!(follower.poll().await.unwrap_err().is::<Broken>());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_slot_is_guarded_against_other_clients_and_frozen_feeds() {
    for installation in majors(Installation::default_15()) {
        let (origin, mut cluster) = (start(&installation), start(&installation));
        origin.sql("create role keeper login superuser password 'p'; create table t (id serial primary key)");
        let (source, bin, bytes) = (source(&origin, "p"), &installation.bin_dir, AtomicU64::new(0));
        let open =
            |cluster: &Cluster| Feed::open(source.clone(), destination(cluster), Plan::default()).unwrap();

        // The follower is deleted just after its epoch was confirmed.
        let spare = start(&installation);
        open(&spare)
            .copy(1, &|| Box::pin(release(&source, 0, 2)), bin, &bytes)
            .await
            .unwrap_err();
        assert_eq!(
            origin.sql("select count(*), (select count(*) from pg_publication) from pg_replication_slots"),
            "0|0"
        );

        let (feed, slot) = (open(&cluster), slots::name(0, 3, 0));
        feed.copy(3, &|| Box::pin(async { Ok(()) }), bin, &bytes)
            .await
            .unwrap();
        origin.sql("insert into t default values");
        poll_until(&mut Follower::resume(&feed).await.unwrap(), is_current).await;
        let mut neighbour = lakebed_pgtest::as_postgres(&bin.join("psql"));
        let login = format!(
            "host={} port={} dbname=postgres",
            cluster.home().display(),
            relay::PORT
        );
        assert!(
            !neighbour
                .args([&login, "-Xc", "select 1"])
                .output()
                .unwrap()
                .status
                .success()
        );

        cluster.stop(Stop::Crash);
        wait_until("the walsender's exit", || {
            origin.sql("select active from pg_replication_slots") == "f"
        });
        origin.sql(&format!(
            "select pg_copy_logical_replication_slot('{slot}', 'intact'); insert into t default values;
            alter database postgres set default_transaction_read_only = on"
        ));
        for interference in [
            format!("select pg_replication_slot_advance('{slot}', pg_current_wal_flush_lsn())"),
            format!(
                "select count(*) from pg_logical_slot_get_binary_changes('{slot}', null, null, 'proto_version', '1', 'publication_names', '{slot}')"
            ),
            format!(
                "select pg_drop_replication_slot('{slot}'); select pg_create_logical_replication_slot('{slot}', 'pgoutput')"
            ),
        ] {
            origin.sql(&format!(
                "{interference}; begin read write; insert into t default values; commit"
            ));
            // The subscription connects before anything has looked at the slot.
            let refusals = |cluster: &Cluster| cluster.log().matches("another client has").count();
            cluster.start(&SETTINGS);
            let earlier = refusals(&cluster);
            wait_until("the refusal", || {
                refusals(&cluster) > earlier || cluster.sql("select count(*) from t") != "1"
            });
            assert_eq!(cluster.sql("select count(*) from t"), "1", "{interference}");
            let mut follower = Follower::resume(&feed).await.unwrap();
            assert!(follower.poll().await.unwrap_err().is::<Broken>());
            assert!(!matches!(follower.try_end(false).await, Ok(End::Proved(_))));
            cluster.stop(Stop::Clean);
            let is_idle = "select count(*) = 0 from pg_stat_replication";
            wait_until("the walsender's exit", || origin.sql(is_idle) == "t");
            origin.sql(&format!("select pg_drop_replication_slot('{slot}'); select pg_copy_logical_replication_slot('intact', '{slot}')"));
        }
        cluster.start(&SETTINGS);
        poll_until(&mut Follower::resume(&feed).await.unwrap(), is_current).await;
        assert_eq!(cluster.sql("select count(*) from t"), "5");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_sequence_that_the_source_moves_back_passes_the_rows_of_a_branch_or_is_reported() {
    let installation = Installation::newest();
    let (origin, source) = fixed_source(&installation).await;
    shop(
        &origin,
        "select lo_unlink(7), setval('tickets', 50); set role app;
        create table marked (id serial primary key); alter sequence marked_id_seq as bigint;
        create table wide (id bigint primary key default nextval('marked_id_seq'));
        insert into marked values (default), (2147483647)",
    );
    let (mut cluster, feed) = copy(&source, &installation, 1, false).await;
    let branch = async |cluster: &mut Cluster, before: &str| {
        cluster.stop(Stop::Clean);
        let mut child = cluster.copy();
        child.start(&SETTINGS);
        shop(&origin, before);
        let findings = detach(&destination(&child), Some(&source)).await.unwrap();
        (
            findings,
            shop(
                &child,
                "select nextval('orders_id_seq'), nextval('marked_id_seq')",
            ),
        )
    };

    // No comparison sees it move back.
    copy_sequences(&mut Follower::resume(&feed).await.unwrap()).await;
    shop(
        &origin,
        "insert into marked values (5); insert into orders select from generate_series(1, 10)",
    );
    wait_until("the rows", || shop(&cluster, ROWS) == shop(&origin, ROWS));
    let rewind = "delete from orders where id > 105; select setval('orders_id_seq', 105)";
    let (findings, next) = branch(&mut cluster, rewind).await;
    assert_eq!((next.as_str(), findings.len()), ("111|6", 2), "{findings:?}");
    assert_mentions(&findings, "their columns: public.orders_id_seq");
    assert_mentions(&findings, "setval(): public.marked_id_seq");

    // A comparison copies the lower value before the deletion that allowed it is known to be applied.
    cluster.start(&SETTINGS);
    shop(&origin, "delete from marked where id = 5");
    wait_until("the deletion", || {
        shop(&cluster, "select count(*) from marked") == "2"
    });
    let mut follower = Follower::resume(&feed).await.unwrap();
    copy_sequences(&mut follower).await;
    // The proof of a cancelled promotion must not vouch for it.
    let (state, proof) = (
        State::open(&feed.destination).await.unwrap(),
        ["marker", "FF/0"].map(String::from),
    );
    state.set(Kind::Proof, SERVER, &[proof]).await.unwrap();
    shop(&origin, "select setval('tickets', 5)");
    follower.compare().await.unwrap();
    let (findings, next) = branch(&mut cluster, "").await;
    assert_eq!(next, "106|2");
    assert_mentions(&findings, "setval(): public.tickets");
}
