//! What managed services have that stock Postgres lacks, and what a DBA does to a followed source.

use super::*;

/// `postgres` is the provider's role.
const PROVIDED: &str = "
    create role keeper login replication password 'p' in role pg_read_all_data; alter database postgres owner to keeper;
    create role azure_pg_admin role keeper; create role backported role azure_pg_admin;
    update pg_authid set rolname = 'pg_backported' where rolname = 'backported';
    create extension pg_buffercache; update pg_extension set extname = 'neon' where extname = 'pg_buffercache';
    create table health_check (id serial primary key);
    create extension lo; create extension citext version '1.4';
    create foreign data wrapper remote; update pg_foreign_data_wrapper set fdwowner = 'keeper'::regrole;
    create role supabase_auth_admin; create schema auth authorization supabase_auth_admin create table users (id int primary key);
    create schema \"Vault\" authorization supabase_auth_admin create table secrets (id int primary key);
    create publication \"Everything\" for all tables; create publication inserts for all tables with (publish = insert);
    grant references on auth.users to keeper; set role keeper; create view objects as select 0::lo; create table orders (id int primary key, of int references auth.users)";

pub(super) async fn try_copy(
    source: &Source,
    cluster: &Cluster,
    only_copies: bool,
    bytes: &AtomicU64,
) -> anyhow::Result<(Feed, Vec<Finding>)> {
    let feed = Feed::open(
        source.clone(),
        destination(cluster),
        Plan {
            only_copies,
            ..Plan::default()
        },
    )?;
    let findings = feed
        .copy(
            1,
            &|| Box::pin(async { Ok(()) }),
            &cluster.installation().bin_dir,
            bytes,
        )
        .await?;
    Ok((feed, findings))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_providers_objects_are_omitted_or_followed_through_its_publication() {
    let (postgres, bytes) = (Installation::default_15(), AtomicU64::new(0));
    let mut origin = start(&postgres);
    origin.sql(PROVIDED);
    let scoped = |schema: &str, publication: Option<&str>, only_copies| {
        let scope = Scope {
            omitted_schemas: vec![schema.to_owned()],
            omitted_extensions: vec!["lo".to_owned()],
            publication: publication.map(str::to_owned),
        };
        let target = format!("host={} user=keeper password=p", origin.home().display());
        Source::new(vec![target.parse().unwrap()], "", Vec::new()).limited_to(scope, only_copies)
    };
    let plan = Plan {
        allows_unlimited_retention: true,
        ..Plan::default()
    };
    for (schema, publication, expected) in [
        ("Vault", None, "ownership"),
        ("Vault", Some("inserts"), "publication"),
        ("vault", Some("Everything"), "omitted"),
        ("Vault", Some("Everything"), ""),
    ] {
        let findings = check(&scoped(schema, publication, false), &plan, |_| {
            Some(postgres.bin_dir.clone())
        })
        .await
        .findings;
        assert_eq!(
            String::from_iter(errors(&findings).iter().map(|it| it.check)),
            expected,
            "{findings:#?}"
        );
        assert_mentions(&findings, "keeper (azure_pg_admin)");
        assert!(
            !findings
                .iter()
                .any(|it| it.fix.contains("GRANT") || it.fix.contains("ALTER SYSTEM SET")),
            "{findings:#?}"
        );
    }

    // Version 18 has had fewer minor releases.
    let earlier = |_| Some(Installation::need(18, 6).bin_dir);
    assert_mentions(
        &check(&scoped("Vault", None, true), &plan, earlier).await.findings,
        &format!("the source has Postgres {postgres} and the agent 15."),
    );

    // The foreign key is the last object of the schema.
    let failure = try_copy(
        &scoped("auth", Some("Everything"), false),
        &start(&postgres),
        false,
        &bytes,
    )
    .await
    .err()
    .unwrap();
    assert!(failure.is::<Broken>(), "{failure:#}");
    assert_eq!(
        (
            format!("{bytes:?}"),
            origin.sql("select count(*) from pg_replication_slots")
        ),
        ("0".into(), "0".into())
    );

    let (source, cluster) = (scoped("Vault", Some("Everything"), false), start(&postgres));
    let (feed, findings) = try_copy(&source, &cluster, false, &bytes).await.unwrap();
    assert_mentions(&findings, "VIEW public objects");
    assert_mentions(&findings, "azure_pg_admin in pg_backported");
    origin.sql(r#"insert into "Vault".secrets values (1); insert into health_check default values; truncate health_check;
        insert into auth.users values (1); insert into orders values (1, 1); create index on "Vault".secrets (id)"#);
    let mut follower = Follower::resume(&feed).await.unwrap();
    poll_until(&mut follower, is_current).await;
    origin.sql(
        r#"alter table orders set unlogged; alter table orders set logged; create table "Vault".later ()"#,
    );
    assert_mentions(
        &follower.compare().await.unwrap(),
        r#"table "Vault".later, table public.orders"#,
    );
    drop(follower);
    assert_eq!(cluster.sql(r#"select count(*) from "Vault".secrets"#), "0");
    drop(feed);
    detach(&destination(&cluster), None).await.unwrap();
    let everything = r#"select count(*), to_regnamespace('"Vault"'), to_regclass('health_check'), (select rolsuper from pg_roles where rolname = 'keeper'),
        (select string_agg(extname || extversion, ' ' order by extname) from pg_extension) from orders, auth.users"#;
    assert_eq!(cluster.sql(everything), "1|||f|citext1.4 plpgsql1.0");
    assert_eq!(
        changes_after(&source, 0, lakebed_types::Lsn(u64::MAX))
            .await
            .unwrap(),
        []
    );
    release(&source, 0, 1).await.unwrap();
    assert_eq!(origin.sql("select count(*) from pg_publication"), "2");

    // Like Aurora without logical replication, a standby refuses to tell its WAL's end.
    let (source, nightly) = (scoped("Vault", None, true), start(&postgres));
    origin.stop(Stop::Clean);
    std::fs::write(origin.data_dir().join("standby.signal"), "").unwrap();
    origin.start(&SETTINGS);
    try_copy(&source, &nightly, true, &bytes).await.unwrap();
    assert_eq!(nightly.sql(everything), cluster.sql(everything));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn views_keep_their_results_and_neither_a_lockout_nor_a_migration_is_hindered() {
    for postgres in majors(Installation::newest()) {
        let (origin, cluster) = (start(&postgres), start(&postgres));
        origin.sql("create role keeper login superuser password 'p'; create role app login; create role former;
            alter database postgres set timezone = 'Asia/Tokyo'; alter role app set timezone = 'America/New_York';
            create table sales (id int primary key, at timestamptz default '2024-03-02 03:00Z'); insert into sales values (1);
            create materialized view daily as select at::date, count(*) from sales group by 1; insert into sales values (2);
            create table other (like sales including all); insert into other values (1);
            create materialized view keyed as select id, at, random() from other group by id;
            alter table daily owner to app; grant select on sales to app;
            create schema api; comment on schema api is 'first'; grant usage on schema api to app; revoke usage on schema public from public");
        let (feed, _) = try_copy(&source(&origin, "p"), &cluster, false, &AtomicU64::new(0))
            .await
            .unwrap();
        let contents = "table daily; table keyed;
            select nspacl, obj_description(oid, 'pg_namespace') from pg_namespace where nspname in ('api', 'public') order by nspname";
        assert_eq!(cluster.sql(contents), origin.sql(contents));
        // As after an upgrade.
        cluster.sql("delete from lakebed.follow_state where kind = 'access'");
        let mut follower = Follower::resume(&feed).await.unwrap();
        origin.sql("refresh materialized view daily");
        poll_until(&mut follower, is_current).await;
        assert_eq!(cluster.sql("table daily"), "2024-03-01|2");

        origin.sql("alter role app nologin connection limit 0; revoke all on database postgres from public");
        assert_eq!(follower.compare().await.unwrap(), []);
        assert_mentions(
            &follower.rehearse(true).await.unwrap(),
            "database postgres, role app",
        );
        for (change, undo) in [("login", "nologin"), ("createdb", "nocreatedb")] {
            origin.sql(&format!("alter role former {change}"));
            assert_mentions(&follower.compare().await.unwrap(), "role former");
            origin.sql(&format!("alter role former {undo}"));
        }

        let migration = "alter table public.sales drop constraint sales_pkey; update public.sales set id = -id; alter table public.sales add primary key (id)";
        let client = feed.source.open("postgres").await.unwrap();
        client.execute(migration).await.unwrap_err();
        // The error precedes the rollback.
        client.execute("select").await.unwrap();
        assert_mentions(&follower.compare().await.unwrap(), "publication");
        client.execute(migration).await.unwrap();
    }
}
