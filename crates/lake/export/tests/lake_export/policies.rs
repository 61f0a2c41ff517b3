//! Masks and row filters.

use lakebed_lake_spec::State;
use lakebed_pgtest::Installation;
use lakebed_policy::{Mask, MaskKey, Rule};

use crate::world::World;

const POLICY: &str = r#"
version = 1
[tables.public.people]
where = "not hidden"
[tables.public.people.columns]
id = "keep"
name = "hash"
phone = "null"
hidden = "keep"
story = "keep"

[tables.public.visits.columns]
id = "null"
n = "keep"

[tables.public.parts]
where = "100 / n > 10"
columns = "keep"

[tables.public.sessions]
rows = "none"

[tables.public.recent]
where = "at < now()"
columns = "keep"
"#;

#[test]
fn policies_apply_to_the_copy_and_to_changes() {
    Installation::default_15().or_each(|installation| {
        let mut world = World::new(installation);
        world.sql(
            "create table people (id int primary key, name text, phone text, hidden bool, story text);
             alter table people alter story set storage external;
             insert into people select i, 'Ada', '555', i % 2 = 0, repeat(i::text, 3000) from generate_series(1, 6) i;
             create table visits (id int primary key, n int); insert into visits values (1, 1), (2, 1), (3, 2);
             create table parts (id int primary key, n int) partition by range (id);
             create table parts0 partition of parts for values from (0) to (10); insert into parts values (1, 1), (2, 20);
             create table sessions (token text primary key); insert into sessions values ('secret');
             create table recent (at timestamptz primary key)",
        );
        world.spec.policy = Some(POLICY.to_owned());
        world.start(&["people", "visits", "parts", "sessions", "recent"]);
        world.assert_stopped("recent", "immutable functions");
        assert_eq!(
            world.query("select relreplident from pg_class where relname = 'recent'"),
            "d"
        );

        let mask = Mask::new(&Rule::Hash, "text").unwrap();
        let ada = mask
            .apply(&MaskKey::new(&world.job.job.mask_key), "Ada")
            .unwrap()
            .unwrap();
        let people =
            format!("select id, '{ada}' as name, null as phone, hidden, story from people where not hidden");
        let parts = "select * from parts where 100 / n > 10";
        for sql in [
            "",
            "update people set hidden = not hidden where id < 4; delete from people where id > 4;
             delete from visits where id = 2; update visits set id = 4, n = 4 where id = 3;
             update parts set n = 21 - n; insert into sessions values ('other')",
            "create table parts1 partition of parts for values from (10) to (20); insert into parts values (11, 2), (12, 50)",
            "update parts set n = 52 - n where id > 10",
        ] {
            world.sql(sql);
            world.expect_query("people", &people);
            world.expect_query("visits", "select null as id, n from visits");
            world.expect_query("parts", parts);
            world.expect_query("sessions", "select * from sessions where false");
        }

        world.sql("alter table people add ssn text; update people set ssn = '078-05-1120'");
        world.assert_stopped("people", "unclassified");
        // A filter that fails in the walsender must not halt the other tables for good.
        world.sql("insert into parts values (5, 0); insert into visits values (9, 9)");
        world.assert_stopped("parts", "row filter");
        world.expect_query("visits", "select null as id, n from visits");
        world.sql("alter table people drop ssn; delete from parts where n = 0");
        world.expect_query("people", &people);
        world.expect_query("parts", parts);
        let lake = format!("{:?}", world.verify());
        assert!(lake.contains(&*ada) && !lake.contains("078-05") && !lake.contains("\"Ada\""));
    });
}

#[test]
fn renames_misspellings_and_old_snapshots_do_not_get_past_a_policy() {
    let mut world = World::new(&Installation::default_15());
    world.sql(
        "create table r (id int primary key, name text); insert into r values (1, 'Ada');
         create table f (id int primary key, hidden bool, other bool); insert into f values (1, true, false);
         create table old (n int); insert into old values (1)",
    );
    world.start(&["old"]);
    world.settle();
    world.remove();
    let policy = "version = 1
        [tables.public.r.columns]
        id = 'keep'
        email = 'null'
        name = 'keep'
        [tables.public.f]
        where = 'not hidden'
        columns = 'keep'
        [tables.public.old]
        columns = 'keep'
    ";
    world.job.job.id = 2;
    for (scope, error) in [
        ("Postgres.tables.public.r", "database \"Postgres\""),
        ("postgres.tables.public.R", "public.\"R\""),
    ] {
        world.spec.policy = Some(format!("{policy}[databases.{scope}]\nrows = 'none'"));
        world.start(&["r", "f", "old"]);
        let status = world.until("a refusal", |status| status.state == State::Failed);
        assert!(status.error.as_ref().unwrap().contains(error), "{status:?}");
        assert_eq!(status.tables[0].lsn, None);
        world.kill();
        world
            .job
            .job
            .status
            .send_modify(|status| status.state = State::Pending);
    }
    world.spec.policy = Some(policy.to_owned());
    world.spawn();
    world.assert_stopped("old", "export to a new location");

    // The masked column is in no commit before it takes the name of a kept one.
    world.sql(
        "alter table r add email text; update r set email = 'ada@example.org';
         alter table r drop name; alter table r rename email to name;
         alter table f rename hidden to was; alter table f rename other to hidden",
    );
    world.assert_stopped("r", "\"email\" was renamed to \"name\"");
    world.assert_stopped("f", "\"hidden\" was renamed");
    world.kill();
    world.spawn();
    world.assert_stopped("r", "was renamed");
    world.sql("alter table r rename name to email");
    world.expect_query("r", "select id, null as email from r");
    assert!(!format!("{:?}", world.verify()).contains("example.org"));
}
