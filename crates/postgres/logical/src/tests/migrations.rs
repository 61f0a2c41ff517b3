//! Migrations that a subscription would apply wrongly.

use super::*;

const SCHEMA: &str = "create role app; grant create on database postgres to app; grant all on schema public to app; set role app;
    create type mood as enum ('up', 'down'); create domain moods as mood[]; create domain stamp as timestamptz default now();
    create table a (id int primary key, x int, y int, m moods) partition by hash (id);
    create table a0 partition of a for values with (modulus 1, remainder 0);
    create schema s; create schema t; create table s.b (id int primary key); create table t.b (like s.b including all); create table s.c (like s.b including all)";
const ROWS: &str = "table a order by id; select 's', * from s.b union select 't', * from t.b union select 'c', * from s.c order by 1, 2";
const SWAP: &str = "alter table s.b rename to z; alter table s.c rename to b; alter table s.z rename to c";

/// The errors and warnings of one transaction.
fn messages(cluster: &Cluster, statements: &str) -> String {
    let mut psql = cluster.client("psql");
    let output = psql
        .args(["-Xc", &format!("set role app; {statements}")])
        .output()
        .unwrap();
    String::from_utf8(output.stderr).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_migration_stops_the_way_back_at_its_place_or_is_refused() {
    for installation in majors(Installation::default_15()) {
        let [branch, origin] = [(); 2].map(|()| {
            let mut cluster = Cluster::init_with(&installation, &Default::default());
            cluster.start(&["wal_level=logical", "wal_retrieve_retry_interval=50"]);
            cluster.sql(SCHEMA);
            cluster
        });
        let promoted = destination(&branch);
        way_back::prepare(&promoted, &["postgres".to_owned()])
            .await
            .unwrap();
        way_back::open(&promoted.open("postgres").await.unwrap())
            .await
            .unwrap();
        let url = format!("postgresql://postgres@/?host={}", branch.home().display());
        origin.sql(&way_back::instructions(&promoted, &url).await.unwrap()[0].fix);
        let writes = |id| {
            format!(
                "insert into a (id, x, y, m) values ({id}, 1, 2, '{{up}}'); insert into s.b values ({id})"
            )
        };

        for (id, migration) in [
            SWAP,
            "alter index s.b rename to z; alter index s.c rename to b; alter index s.z rename to c",
            "alter table s.b set schema public; alter table t.b set schema s; alter table b set schema t",
            "alter schema t rename to u; create schema t; alter table u.b set schema t",
            "alter table a rename x to z; alter table a rename y to x; alter table a rename z to y",
            "alter table a alter x type bigint using concat(x, '00')::int",
            "alter table a drop y, add y int",
            "alter table a add u date default '2020-01-01'; alter table a alter u set default now()",
            "alter table a add v varchar(9) default 'x'; alter table a alter v drop default",
            "alter type mood rename value 'up' to 'z'; alter type mood rename value 'down' to 'up'",
            "drop table s.b; create table s.b (id int primary key)",
        ]
        .into_iter()
        .enumerate()
        {
            branch.sql(&writes(2 * id));
            let before = branch.sql(ROWS);
            let warning = messages(
                &branch,
                &format!(
                    "{migration}; {}; alter table s.b set (fillfactor = 90)",
                    writes(2 * id + 1)
                ),
            );
            assert!(!warning.contains("ERROR"), "{migration}: {warning}");
            let after = |words| {
                warning
                    .split_once(words)
                    .expect(migration)
                    .1
                    .lines()
                    .next()
                    .unwrap()
            };
            wait_until(migration, || origin.log().contains(after("transaction, at ")));
            assert_eq!(origin.sql(ROWS), before, "{migration}");
            origin.sql(&format!("{migration}; {}", after("changes there, and run ")));
            origin.sql("alter subscription lakebed_way_back_0 refresh publication");
            wait_until(migration, || origin.sql(ROWS) == branch.sql(ROWS));
        }

        let backfill = |column| {
            format!(
                "alter table a add {column} int default 1; update a set {column} = 2; alter table a alter {column} set not null;"
            )
        };
        let warning = messages(&branch, &(backfill("p") + &backfill("q")));
        assert!(
            warning.contains("waits") && !warning.contains("ERROR"),
            "{warning}"
        );
        for migration in [
            "alter table a add n timestamptz default now()",
            "alter table a add n date default current_date",
            "alter table a add n uuid default gen_random_uuid()",
            "alter table a add n stamp",
            "alter table a add n date default 'today'",
            "alter table a alter u type date using coalesce(u, current_date)",
            "create function f() returns int stable return (select max(id) from s.b); alter table a alter x type int using F ()",
            "alter table a add n serial",
            "alter table s.b add n int generated always as identity",
            "update a set x = 1; alter table a alter x type int using x + 1",
            "update a set y = x; alter table a drop x",
            "delete from a; alter type mood rename value 'z' to 'zz'",
            "delete from t.b; alter schema t rename to v",
            "truncate s.c; drop table s.c",
            "update s.c set id = id; drop table s.c",
            "update a set x = 1; alter table a add n int default 1; alter table a alter n drop default",
            &format!("truncate s.c; {SWAP}"),
            "reset role; create publication everything for all tables; drop table s.c",
        ] {
            let error = messages(&branch, migration);
            assert!(error.contains("ERROR:  the way back"), "{migration}: {error}");
            let forced = messages(
                &branch,
                &format!("begin; set lakebed.guard_way_back = off; {migration}; rollback"),
            );
            assert!(!forced.contains("ERROR"), "{migration}: {forced}");
        }
        for migration in [
            "update a set x = 1; alter table a alter u set default clock_timestamp(); alter type mood add value 'new'",
            "delete from s.c; reset role; alter schema s owner to postgres; alter table s.c owner to postgres; grant all on schema s to app",
            "create index on a (x); grant select on a to public",
            "create table d as select 1 as id; alter table d add n serial; update d set id = 2; alter table d rename to e",
            "create materialized view totals as table a; create unlogged table scratch (); select lo_create(0)",
            "refresh materialized view totals",
        ] {
            let warning = messages(&branch, migration);
            assert!(
                warning.matches("the way back to").count() == 1
                    && !warning.contains("ERROR")
                    && !warning.contains("waits"),
                "{migration}: {warning}"
            );
        }
        assert_eq!(
            messages(
                &branch,
                "create temp table z (id serial primary key); alter table z alter id type bigint; drop table z"
            ),
            ""
        );

        origin.sql("alter subscription lakebed_way_back_0 disable");
        wait_until("the worker's exit", || {
            origin.sql("select count(pid) from pg_stat_subscription") == "0"
                && branch.sql("select bool_or(active) from pg_replication_slots") == "f"
        });
        branch.sql("create database later;\n\\c later\ncreate table new ()");
        let findings = way_back::close(&promoted).await.unwrap();
        assert_mentions(
            &findings,
            "of: large objects, materialized view public.totals, table public.scratch",
        );
        assert_mentions(&findings, "of: table public.new");
        assert_eq!(messages(&branch, "alter table a add n serial"), "");
    }
}
