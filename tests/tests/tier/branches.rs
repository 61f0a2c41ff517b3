//! Branches: isolated, writable, at any position or time, and refused where they cannot be.

use std::collections::BTreeMap;

use lakebed_pgtest::{Installation, is_full_run, wait_until};
use lakebed_tests::pages::Pages;
use lakebed_tests::{Compute, Shape, Tier};
use lakebed_types::Lsn;
use serde_json::Value;

fn rows(compute: &Compute) -> String {
    compute.sql(&["select string_agg(n::text, ',' order by n) from t"])
}

/// The position that everything so far is at or below.
fn position(compute: &Compute) -> String {
    compute.sql(&["select pg_current_wal_flush_lsn()"])
}

/// The database's clock, in the form of `--at-time`.
fn now(compute: &Compute) -> String {
    compute
        .sql(&["select to_char(clock_timestamp() at time zone 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')"])
}

/// Bytes of the relations of each branch, as the list of branches tells.
fn sizes(tier: &Tier) -> BTreeMap<String, u64> {
    let list = tier.client(&["branch", "list", "--json"]);
    let size = |line| {
        let branch: Value = serde_json::from_str(line).expect("JSON");
        let name = branch["name"].as_str().expect("a name").to_owned();
        (name, branch["logical_bytes"].as_u64().unwrap_or(0))
    };
    list.lines().map(size).collect()
}

#[test]
fn a_branch_is_as_large_as_its_relations() {
    let tier = Tier::start(&Shape::default());
    let main = tier.compute("main", "main");
    // Catalogues of Postgres grow by a few pages with each table.
    let about = |size: u64, expected: u64| size.abs_diff(expected) < 1 << 20;
    let before = sizes(&tier)["main"];
    let files =
        main.sql(&["select sum(pg_database_size(oid)) + pg_tablespace_size('pg_global') from pg_database"]);
    assert!(
        about(before, files.parse().expect("a number")),
        "{before} {files}"
    );
    // Several stripes for each shard, and far more than the tolerance.
    let megabytes: u64 = if is_full_run() { 80 } else { 16 };
    let count = megabytes * 1000;
    main.sql(&[&format!(
        "create table filler as select repeat('x', 1000) from generate_series(1, {count})"
    )]);
    let table = main.sql(&["select pg_table_size('filler')"]);
    let table: u64 = table.parse().expect("a number");
    assert!(table > megabytes << 20);
    wait_until("the table to count", || {
        about(sizes(&tier)["main"], before + table)
    });
    let at = position(&main);
    main.sql(&["insert into filler select * from filler"]);
    wait_until("it to count twice", || {
        about(sizes(&tier)["main"], before + 2 * table)
    });

    // A branch is as large as its parent was there, and then for itself.
    tier.client(&["branch", "create", "side", "--at-lsn", &at]);
    assert!(about(sizes(&tier)["side"], before + table));
    let side = tier.compute("side", "side");
    side.sql(&["drop table filler"]);
    wait_until("what was dropped not to count", || {
        about(sizes(&tier)["side"], before)
    });
    main.sql(&["truncate filler"]);
    wait_until("what was truncated not to count", || {
        about(sizes(&tier)["main"], before)
    });
    side.stop();
    main.stop();
}

/// What a compute acknowledged just before it was killed is on a branch, though no safekeeper was told that it is committed.
#[test]
fn a_branch_has_the_last_commit_of_a_killed_compute() {
    let tier = Tier::start(&Shape::default());
    let mut main = tier.compute("main", "main");
    main.sql(&["create table t (n int primary key)"]);
    for n in 1..=3 {
        let mut connection = main.connection_to("postgres");
        let inserted = connection.execute("insert into t values ($1)", &[&n]);
        main.kill();
        inserted.expect("a commit");
        let name = format!("after-{n}");
        tier.client(&["branch", "create", &name]);
        main = tier.compute(&name, &name);
        let expected: Vec<String> = (1..=n).map(|n| n.to_string()).collect();
        assert_eq!(rows(&main), expected.join(","));
        main.stop();
        main = tier.compute("main", "main");
    }
    main.stop();
}

#[test]
fn branches_are_isolated_and_start_where_they_are_told() {
    let tier = Tier::start(&Shape::default());
    let main = tier.compute("main", "main");
    main.sql(&["create table t (n int primary key)"]);
    let empty = position(&main);
    main.sql(&["insert into t values (1)"]);
    let first = position(&main);
    main.sql(&["insert into t values (2)"]);
    let time = now(&main);
    main.sql(&["insert into t values (3)"]);

    // At the head: everything that was acknowledged.
    tier.client(&["branch", "create", "head"]);
    tier.client(&["branch", "create", "early", "--at-lsn", &first]);
    tier.client(&["branch", "create", "timed", "--at-time", &time]);
    let head = tier.compute("head", "head");
    assert_eq!(rows(&head), "1,2,3");
    let early = tier.compute("early", "early");
    assert_eq!(rows(&early), "1");
    let timed = tier.compute("timed", "timed");
    assert_eq!(rows(&timed), "1,2");
    timed.stop();

    // Writes of one are seen by no other; both write the same blocks at the same positions.
    early.sql(&["insert into t values (100)", "create table only_here (a int)"]);
    main.sql(&["insert into t values (4)", "delete from t where n = 1"]);
    head.sql(&["update t set n = n + 1000"]);
    assert_eq!(rows(&early), "1,100");
    assert_eq!(rows(&main), "2,3,4");
    assert_eq!(rows(&head), "1001,1002,1003");

    // A branch of a branch: before and after its parent's own writes.
    let own = position(&early);
    early.sql(&["insert into t values (101)"]);
    tier.client(&[
        "branch",
        "create",
        "grandchild",
        "--from",
        "early",
        "--at-lsn",
        &own,
    ]);
    let grandchild = tier.compute("grandchild", "grandchild");
    assert_eq!(rows(&grandchild), "1,100");
    assert_eq!(grandchild.sql(&["select count(*) from only_here"]), "0");
    grandchild.sql(&["insert into t values (500)"]);
    assert_eq!(rows(&early), "1,100,101");
    // A position before a branch's own start is its ancestor's.
    tier.client(&[
        "branch",
        "create",
        "past",
        "--from",
        "grandchild",
        "--at-lsn",
        &empty,
    ]);
    let past = tier.compute("past", "past");
    assert_eq!(rows(&past), "");
    past.stop();
    // What was written stays over a restart of the compute.
    grandchild.stop();
    let grandchild = tier.compute("grandchild", "again");
    assert_eq!(rows(&grandchild), "1,100,500");
    grandchild.stop();

    let list = tier.branches();
    let parent = |name: &str| list[name]["parent"].as_str().map(str::to_owned);
    assert_eq!(parent("main"), None);
    assert_eq!(parent("head").as_deref(), Some("main"));
    assert_eq!(parent("grandchild").as_deref(), Some("early"));
    assert_eq!(parent("past").as_deref(), Some("main"));
    assert!(
        list.values().all(|branch| branch["state"] == "active"),
        "{list:?}"
    );
    let start = |name: &str| {
        let start = list[name]["start_lsn"].as_str().expect("a position");
        start.parse::<Lsn>().expect("a position")
    };
    let limit: Lsn = first.parse().expect("a position");
    assert!(start("early") <= limit && start("timed") > limit && start("head") > start("timed"));
    assert!(start("past") < start("early"));

    for compute in [main, head, early] {
        compute.stop();
    }
}

/// Ends WAL with a record that fills its page, and returns where Postgres says that the next one will start: behind the
/// header of a page of which nothing is written yet.
fn fill_a_page(compute: &Compute) -> Lsn {
    let mut session = compute.connection();
    let mut insert = |message: u64| {
        let write = "select pg_logical_emit_message(false, '', repeat('x', $1::int8::int))";
        if message > 0 {
            session.execute(write, &[&(message as i64)]).expect("a record");
        }
        let row = session.query_one("select pg_current_wal_insert_lsn()::text", &[]);
        let text: String = row.expect("a position").get(0);
        text.parse::<Lsn>().expect("a position").0
    };
    let mut found = Lsn(0);
    wait_until("a record that ends with its page", || {
        let before = insert(0);
        let after = insert(1000);
        let room = 8192 - after % 8192;
        // Of two pages, or nearly at the end of one: another turn begins further on.
        if after / 8192 == before / 8192 && room >= after - before {
            found = Lsn(insert(1000 + room - (after - before)));
        }
        found.0 % 8192 == 24
    });
    found
}

/// `pg_current_wal_insert_lsn()` is what people have at hand, and no record ends there now and then.
#[test]
fn a_position_behind_a_page_header_is_the_end_of_the_page_before() {
    let tier = Tier::start(&Shape::default());
    let main = tier.compute("main", "main");
    main.sql(&["create table t (n int primary key)", "insert into t values (1)"]);
    let insert = fill_a_page(&main);
    let page = Lsn(insert.0 - 24);
    let flushed = || main.sql(&["select pg_current_wal_flush_lsn()"]);
    wait_until("the page to be flushed", || {
        flushed().parse::<Lsn>().expect("a position") >= page
    });
    let relations = Pages::of(&tier, "main").relations(insert, (1663, 5));
    assert!(relations.len() > 100, "{relations:?}");
    tier.client(&["branch", "create", "side", "--at-lsn", &insert.to_string()]);
    assert_eq!(tier.branches()["side"]["start_lsn"], page.to_string());
    let side = tier.compute("side", "side");
    assert_eq!(rows(&side), "1");
    side.stop();
    main.stop();
}

#[test]
fn what_cannot_be_is_refused_in_words() {
    let tier = Tier::start(&Shape::default());
    let main = tier.compute("main", "main");
    main.sql(&["create table t (n int primary key)", "insert into t values (1)"]);
    let at = position(&main);
    tier.client(&["branch", "create", "b", "--at-lsn", &at]);
    tier.client(&["branch", "create", "c", "--from", "b"]);

    let create = |name: &str, more: &[&str]| {
        let mut arguments = vec!["branch", "create", name];
        arguments.extend(more);
        tier.refused_client(&arguments)
    };
    let said = [
        (create("b", &[]), "exists"),
        (create("x", &["--at-lsn", "0/10"]), "before the history"),
        (create("x", &["--at-lsn", "FFFF/0"]), "beyond the end"),
        (create("x", &["--at-lsn", "nonsense"]), "nonsense"),
        (
            create("x", &["--at-time", "2001-01-01T00:00:00Z"]),
            "before the history of this branch, which starts at 20",
        ),
        (create("x", &["--at-time", "2999-01-01T00:00:00Z"]), "future"),
        (create("x", &["--from", "nowhere"]), "nowhere"),
        (create("No Name", &[]), "No Name"),
        (tier.refused_client(&["branch", "delete", "b"]), "b"),
        (tier.refused_client(&["branch", "delete", "main"]), "main"),
        (tier.refused_client(&["branch", "delete", "nowhere"]), "nowhere"),
    ];
    for (text, expected) in said {
        println!("{}", text.trim_end());
        assert!(
            text.contains(expected) && !text.contains("panicked"),
            "`{expected}`: {text}"
        );
        let lines = text.trim_end().lines();
        let message = lines.skip_while(|line| line.starts_with("waiting for the branch ["));
        assert_eq!(message.count(), 1, "{text}");
    }
    let names = || tier.branches().into_keys().collect::<Vec<_>>();
    assert_eq!(names(), ["b", "c", "main"]);

    // Children first; then the name is free again, for another position.
    tier.client(&["branch", "delete", "c"]);
    tier.client(&["branch", "delete", "b"]);
    assert_eq!(names(), ["main"]);
    main.sql(&["insert into t values (2)"]);
    tier.client(&["branch", "create", "b"]);
    let again = tier.compute("b", "b");
    assert_eq!(rows(&again), "1,2");
    let gone = Compute::try_start(
        &Installation::default_15(),
        &tier.connect("c"),
        &tier.home().join("c"),
        &[],
    );
    let why = gone.expect_err("no compute on a deleted branch");
    assert!(why.contains('c') && why.contains("branch"), "{why}");
    again.stop();
    main.stop();
}
