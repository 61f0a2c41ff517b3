//! What the clients of a pooled backend share, and how gateways share a pool.

use std::collections::BTreeSet;

use bytes::BytesMut;
use lakebed_pgtest::{Installation, wait_until};
use lakebed_pgwire::frontend;
use lakebed_tests::released_build;

use super::handover::{PATIENT, handover};
use super::pooling::{DIRECT, POOLED, hosted, port, port_of};
use super::rig::{Raw, assert_has};

const BACKEND: &str = "select pg_backend_pid()";

fn connect(port: u16, endpoint: &str, options: &str) -> Raw {
    let (mut packet, database) = (BytesMut::new(), format!("postgres@{endpoint}"));
    frontend::startup(
        &mut packet,
        &[("user", "app"), ("database", &database), ("options", options)],
    );
    let mut raw = Raw::open(port, &packet);
    assert_eq!(raw.responses(), "R K Z");
    raw
}

#[test]
fn clients_share_caches_but_nothing_that_they_could_notice() {
    for postgres in [Installation::default_15(), Installation::newest()] {
        let cluster = hosted(&postgres);
        cluster.sql(DIRECT,
            "create sequence s cache 1000; create sequence plain;
             create function counted() returns bigint language plpgsql as $$ begin return (select count(*) from pg_am); end $$;
             create function guarded() returns bigint language plpgsql security definer set search_path = pg_catalog
                 as $$ declare n bigint; begin select count(*) into n from pg_am; return n; end $$;
             create function midnight() returns float8 language plpgsql
                 as $$ begin return extract(epoch from '2020-01-01'::timestamptz); end $$;
             create function folded() returns text immutable language plpgsql
                 as $$ begin return current_setting('app.tenant', true); end $$;
             create function tenant() returns text language plpgsql as $$ begin return folded(); end $$;
             create domain own as text check (value = folded())");
        cluster.update(DIRECT, &["--pool-size=1"]);
        let mut pair = [(); 2].map(|()| connect(port(&cluster), POOLED, ""));
        no_transaction_separates_two_clients(&mut pair);
        sequence_caches_survive(&mut pair);
        plans_survive(&mut pair);
        the_unnamed_statement_waits_for_its_bind(&mut pair);
        plans_follow_settings(&mut pair);
        variables_have_the_callers_types(&mut pair);
        no_function_is_compiled_for_another_role_or_path(&mut pair);
        // Since 19, `standard_conforming_strings` is always on.
        if postgres.major < 19 {
            backslashes_follow_the_caller(&mut pair);
        }
        statistics_are_the_clients_own(&mut pair);
        ignored_requests_are_counted(&mut pair);
        let sql = "SET application_name=own; select current_query()";
        assert_has(&pair[0].query(sql), sql);
        startup_settings_apply(port(&cluster));

        cluster.sql(DIRECT, "alter role app password 'changed'");
        pair[0].query("select pg_terminate_backend(pg_backend_pid())");
        assert_has(&pair[1].query("select"), "password is no longer valid");
    }
}

fn no_transaction_separates_two_clients(pair: &mut [Raw; 2]) {
    let number = |client: &mut Raw| {
        let row = client.query("select min(virtualtransaction) from pg_locks where pid = pg_backend_pid()");
        row.split(['/', ')']).nth(1).unwrap().parse::<u32>().unwrap()
    };
    // Postgres occasionally starts one itself.
    assert!((0..5).any(|_| number(&mut pair[0]) + 1 == number(&mut pair[1])));
}

fn sequence_caches_survive(pair: &mut [Raw; 2]) {
    let steps = [
        ("select nextval('plain'), nextval('s')", "(1,1)"),
        ("select currval('plain')", "[55000"),
        ("select nextval('s')", "(2)"),
        ("select currval('s')", "[55000"),
        ("select nextval('s'); set work_mem = '5MB'", "(3)"),
        ("select nextval('s'); select currval('s'), lastval()", "(4,4)"),
        (
            "select nextval('plain'); select lastval(), current_setting('lakebed.sequences')",
            "(2,)",
        ),
        ("select nextval('s')", "(5)"),
        ("select lastval()", "(2)"),
        ("select nextval('s') = currval('s')", "(t)"),
        (
            "discard sequences; select setval('plain', 7); select lastval()",
            "[55000",
        ),
        ("select setval('s', 1, false); select nextval('s')", "(1) C Z"),
        (
            "alter sequence s restart; select nextval('s'); select currval('s')",
            "(1) C Z",
        ),
    ];
    for (turn, (sql, expected)) in steps.into_iter().enumerate() {
        let responses = pair[turn % 2].query(sql);
        assert!(responses.contains(expected), "{sql}: {responses}");
    }
}

fn plans_survive(pair: &mut [Raw; 2]) {
    for function in ["counted", "guarded"] {
        let sql = format!(
            "set local client_min_messages = log; set local debug_print_plan = on; select {function}()"
        );
        let [first, second] = pair
            .each_mut()
            .map(|client| client.query(&sql).matches('N').count());
        assert!(first > 1 && second == 1, "{function}: {first}, {second}");
    }
}

fn the_unnamed_statement_waits_for_its_bind([first, second]: &mut [Raw; 2]) {
    first.prepare("", "select 7");
    second.query("select");
    first.send(b'D', b"S\0");
    first.send(b'S', &[]);
    assert_eq!(first.responses(), "t T Z");
    second.query("select");
    assert_eq!(first.execute(""), "2 (7) C Z");
}

fn plans_follow_settings([first, second]: &mut [Raw; 2]) {
    let define = |expression| {
        format!(
            "create or replace function f() returns text language plpgsql as $$ begin return {expression}; end $$"
        )
    };
    for (setting, expression, usual, changed) in [
        (
            "'transform_null_equals', 'on'",
            "(1 = null)::text",
            "()",
            "(false)",
        ),
        (
            "'quote_all_identifiers', 'on'",
            "length(quote_ident('a'))",
            "(1)",
            "(3)",
        ),
        (
            "'bytea_output', 'escape'",
            "length('a'::bytea::text)",
            "(4)",
            "(1)",
        ),
        ("'extra_float_digits', '-12'", "length(pi()::text)", "(17)", "(4)"),
    ] {
        second.query(&define(expression));
        assert_has(&first.query("select f()"), usual);
        assert_has(
            &second.query(&format!("select set_config({setting}, true); select f()")),
            changed,
        );
        assert_has(&first.query("select f()"), usual);
    }
}

fn variables_have_the_callers_types([first, second]: &mut [Raw; 2]) {
    first.query(
        "create schema s1; create schema s2;
         create table z as select true v; create table s1.z as select 1 v; create table s2.z as select 2.5 v;
         create function g() returns text language plpgsql
             as $$ declare /* begin */ r Z%rowtype; begin select * into r from z; return r.v; end $$",
    );
    let call = |schema| format!("set local search_path = {schema}; select public.g()");
    for _ in 0..2 {
        assert_has(&second.query(&call("s1")), "(1)");
        assert_has(&first.query(&call("s2")), "(2.5)");
        assert_has(&second.query(&call("public")), "(true)");
        assert_has(&first.query(&call("s2")), "(2.5)");
    }

    // The path changes between the lookup of `g` and its call.
    first.query(
        "create function enter(s text) returns void language plpgsql as $$ begin execute 'set local search_path = ' || s; end $$;
         create role s1 superuser; create role s2 superuser",
    );
    for change in [
        "set_config('search_path', '?', true)",
        "enter('?')",
        "set_config('role', '?', true)",
    ] {
        let call = |schema| format!("select {}, public.g()", change.replace('?', schema));
        assert_has(&second.query(&call("s1")), ",1)");
        assert_has(&first.query(&call("s2")), ",2.5)");
    }

    // Only the function's owner can see the schemas.
    first.query("create role visitor; alter function g security definer");
    assert_has(
        &second.query(&format!("set local role visitor; {}", call("s1"))),
        "(1)",
    );
    assert_has(
        &first.query(&format!("set local role visitor; {}", call("s2"))),
        "(2.5)",
    );

    // A client's first call sees its own migration, and nothing of one that was rolled back.
    first.query("create function h() returns numeric language plpgsql as $$ declare n s2.z.v%type = 1.2345; begin return n; end $$");
    let migrate = |scale| format!("alter table s2.z alter v type numeric(9, {scale}); select h()");
    assert_has(&second.query(&migrate(1)), "(1.2)");
    assert_has(&first.query(&migrate(3)), "(1.235)");
    assert_has(
        &second.query(&format!("begin; {}; rollback", migrate(2))),
        "(1.23)",
    );
    assert_has(&first.query("select h()"), "(1.235)");
}

/// Continues with the tables and roles of [`variables_have_the_callers_types`].
fn no_function_is_compiled_for_another_role_or_path([first, second]: &mut [Raw; 2]) {
    let body = "language plpgsql as $$ declare r z%rowtype; begin select * into r from z; return r.v; end $$";
    let created = first.query(&format!(
        r#"create function plain() returns text {body};
         create function own() returns text set search_path = "$user", public {body};
         create function visible() returns text set search_path = s1, s2 {body};
         create function as_s1(c refcursor, out t text) security definer language plpgsql as $$ begin fetch c into t; end $$;
         create function as_s2(c refcursor, out t text) security definer language plpgsql as $$ begin fetch c into t; end $$;
         alter function as_s1 owner to s1; alter function as_s2 owner to s2;
         create function fill() returns trigger security definer language plpgsql
             as $$ declare r z%rowtype; begin select * into r from z; new.t = r.v; return new; end $$;
         create table filled (t text); create trigger fill before insert on filled for each row execute function fill();
         create function qualified() returns int language plpgsql as $$ begin return (select count(*) from s1.z); end $$;
         create function ambiguous(v int) returns int language plpgsql as $$ begin return (select v from s1.z); end $$;
         create role of_s1; grant usage on schema s1 to of_s1; grant usage on schema s2 to public;
         grant select on s1.z, s2.z to public"#
    ));
    assert!(!created.contains('['), "{created}");
    for sql in [
        "set local role ?; select own()",
        "set local session authorization ?; select own()",
        "set local search_path = ?; insert into public.filled select returning t",
        // No setting changes between the lookup and the call.
        "begin; declare c cursor for select plain(); select as_?('c'); commit",
    ] {
        assert_has(&second.query(&sql.replace('?', "s1")), "(1)");
        assert_has(&first.query(&sql.replace('?', "s2")), "(2.5");
    }

    // Postgres checks the privileges on a schema when it parses a statement.
    assert_has(&second.query("set local role of_s1; select qualified()"), "(1)");
    assert_has(
        &first.query("set local role visitor; select qualified()"),
        "[42501",
    );
    let visit = "set local role visitor; select visible()";
    assert_has(&second.query(&format!("grant of_s1 to visitor; {visit}")), "(1)");
    assert_has(
        &first.query(&format!("revoke of_s1 from visitor; {visit}")),
        "(2.5",
    );

    let prefer = |kind| format!("set local plpgsql.variable_conflict = use_{kind}; select ambiguous(7)");
    assert_has(&second.query(&prefer("column")), "(1)");
    assert_has(&first.query(&prefer("variable")), "(7)");
}

fn backslashes_follow_the_caller([first, second]: &mut [Raw; 2]) {
    first.query(r"create or replace function f() returns text language plpgsql as $$ begin return length('\n'); end $$");
    assert_has(
        &second.query("set local standard_conforming_strings = off; select f()"),
        "(1)",
    );
    assert_has(&first.query("select f()"), "(2)");

    first.query(r"create function raises() returns int language plpgsql as $$ begin raise '<\x41>'; end $$");
    let off = "select set_config('standard_conforming_strings', 'off', true), raises()";
    assert_has(&second.query(off), "<A>");
    assert_has(&first.query("select raises()"), r"<\x41>");
    assert_has(&second.query(off), "<A>");

    first.query(
        r"create procedure commits(out t text) language plpgsql as $$ begin commit; t = E'\x41'; end $$",
    );
    assert_eq!(second.query("call commits(null)"), "T (A) C Z");

    // A cursor outlasts a failed compilation of its function.
    first.query(
        r"create function slash() returns int language plpgsql as $$ begin return length('\'); end $$",
    );
    second
        .query("begin; declare c cursor for select slash() from generate_series(1, 2); fetch c; savepoint s");
    assert_has(
        &second.query("set standard_conforming_strings = off; select slash()"),
        "[42601",
    );
    assert_eq!(second.query("rollback to s; fetch c; commit"), "C T (1) C C Z");

    // Two statements prevent inlining. Postgres 18 keeps their parse trees.
    first.query(r"create function lexed() returns text language sql as $$ select; select '<\x41>' $$");
    assert_has(&first.query("select lexed()"), "x41");
    assert_has(&second.query(&off.replace("raises", "lexed")), "<A>");
}

fn statistics_are_the_clients_own([first, second]: &mut [Raw; 2]) {
    let sql = "insert into z values (true); select n_tup_ins from pg_stat_xact_user_tables where relid = 'z'::regclass";
    assert_has(&first.query(sql), "run the transaction again");
    for client in [first, second] {
        assert_eq!(client.query(sql), "C T (1) C Z");
    }
}

fn ignored_requests_are_counted([first, second]: &mut [Raw; 2]) {
    first.query("create view v as table z");
    for (sql, kinds, expected) in [
        ("copy v from stdin", "ScS", &["G [42809", "Z"][..]),
        ("copy z from stdin", "SScS", &["G C Z"]),
        ("select 1/0", "QS", &["[22012"]),
        ("select 1/0", "QQS", &["[22012"]),
        ("select 1", "QS", &["(1) C I Z", "Z"]),
    ] {
        let parse = format!("\0{sql}\0\0\0");
        let start = [(b'P', parse.as_bytes()), (b'B', &[0; 8]), (b'E', &[0; 5])];
        let rest = kinds
            .bytes()
            .map(|kind| (kind, &b"\0"[..usize::from(kind == b'Q')]));
        let mut pipeline = Vec::new();
        for (kind, body) in start.into_iter().chain(rest) {
            pipeline.extend([kind, 0, 0, 0, 4 + body.len() as u8]);
            pipeline.extend(body);
        }
        first.write(&pipeline);
        for part in expected {
            assert_has(&first.responses(), part);
        }
        assert_eq!(second.query("select 2"), "T (2) C Z", "{sql}, {kinds}");
        assert_eq!(first.query("select 3"), "T (3) C Z", "{sql}, {kinds}");
    }
}

fn startup_settings_apply(port: u16) {
    let mut clients = [
        "-c search_path=a,public -c statement_timeout=100s -c app.tenant=1 -c timezone=Asia/Tokyo",
        r"-c search_path=b,\ public -c statement_timeout=200s -c app.tenant=2 -c timezone=UTC -c application_name=b",
        "-e -c default_transaction_read_only=on -c ignore_system_indexes=off",
        "",
    ].map(|options| [DIRECT, POOLED].map(|endpoint| connect(port, endpoint, options)));
    let observe = "select name, setting, reset_val from pg_settings where context in ('user', 'backend') and name !~ '^plpgsql'";
    for sql in [
        observe,
        "select midnight()",
        "select tenant()",
        "select '1'::own",
        "set search_path = c",
        observe,
        "reset all",
        observe,
    ] {
        for [direct, pooled] in &mut clients {
            assert_eq!(pooled.query(sql), direct.query(sql), "{sql}");
        }
    }
    assert_eq!(clients[0][1].query(BACKEND), clients[1][1].query(BACKEND));
    assert_has(
        &connect(port, POOLED, "-c statement_timeout=500").query("select pg_sleep(600)"),
        "statement timeout",
    );

    // The loaded library rejects the second value, so that client needs a new backend.
    let [mut valid, mut invalid] =
        ["off", "never"].map(|value| connect(port, POOLED, &format!("-c plpgsql.check_asserts={value}")));
    valid.query("select counted()");
    assert_eq!(invalid.query("show plpgsql.check_asserts"), "T (never) C Z");
}

#[test]
fn an_unused_backend_keeps_its_sequence_values_and_obstructs_nothing() {
    let cluster = hosted(&Installation::default_15());
    cluster.sql(DIRECT, "create sequence s cache 1000");
    cluster.update(DIRECT, &["--pool-size=2"]);
    let [mut client, mut other] = [(); 2].map(|()| connect(port(&cluster), POOLED, ""));
    client.prepare("", &format!("select 7 -- {}", "x".repeat(20_000)));
    wait_until("the pin", || {
        cluster
            .sql(DIRECT, "show lakebed.pins")
            .contains("unnamed statement")
    });
    assert_eq!(client.execute(""), "2 (7) C Z");

    let next = "select nextval('s')";
    other.query("begin");
    assert_has(&client.query(next), "(1)");
    other.query("commit");
    assert_has(&client.query(next), "(2)");
    cluster.sql(DIRECT, "select setval('s', 5000)");
    assert_has(&client.query(next), "(5001)");

    // Like DROP DATABASE, this waits 5 seconds for other backends.
    cluster.sql(DIRECT, "create database copied template postgres");
    assert_has(&client.query(next), "(6001)");

    // A demoted role must not get a backend that it started as a superuser.
    cluster.sql(
        DIRECT,
        "create role boss superuser; alter role app nosuperuser; grant all on s to app",
    );
    let mut demoted = connect(port(&cluster), POOLED, "");
    assert_has(&demoted.query("set session authorization boss"), "[42501");

    // A backend refuses a loan that the gateway begins too early.
    let port = cluster.sql(DIRECT, "show port").parse().unwrap();
    let mut backend = Raw::open(port, &Raw::startup(0, "app", "postgres"));
    backend.responses();
    backend.query("begin");
    backend.send(b'l', b"a");
    assert_has(&backend.responses(), "[08P01");

    demoted.query(next);
    wait_until("the suspension", || {
        cluster.try_run(&["endpoint", "suspend", DIRECT]).is_ok()
    });
}

#[test]
fn the_size_holds_across_gateways() {
    let mut cluster = hosted(&Installation::default_15());
    cluster.0.add(&["g2"]);
    cluster.update(DIRECT, &["--pool-size=2"]);
    let mut clients = ["g1", "g1", "g2", "g2"].map(|gateway| connect(port_of(&cluster, gateway), POOLED, ""));
    let fits = |size| format!("select count(*) <= {size} from pg_stat_activity where usename = 'app'");
    std::thread::scope(|scope| {
        for client in &mut clients {
            scope.spawn(move || (0..50).for_each(|_| assert_eq!(client.query(&fits(2)), "T (t) C Z")));
        }
    });

    // A waiting client gets another gateway's slot, an added one, and that of a gateway that has stopped.
    let [first, second, third, fourth] = &mut clients;
    first.query("begin");
    second.query("begin");
    third.begin(&format!("begin; {}", fits(2)));
    second.query("commit");
    assert_eq!(third.responses(), "C T (t) C Z");
    fourth.begin("begin");
    cluster.update(DIRECT, &["--pool-size=3"]);
    assert_eq!(fourth.responses(), "C Z");
    second.begin("select 1");
    assert!(cluster.0.take("g2").stop().success());
    assert_eq!(second.responses(), "T (1) C Z");

    first.query("commit");
    cluster.update(DIRECT, &["--pool-size=none"]);
    wait_until("the end of the pool", || {
        first.query("select").contains("no longer has a pool")
    });
}

#[test]
#[ignore = "compiles three releases: run ./test --full"]
fn pooled_sessions_work_in_a_rolling_upgrade() {
    let mut cluster = hosted(&Installation::default_15());
    cluster.update(DIRECT, &["--pool-size=1"]);
    for (node, release, backends) in [
        ("a1", Some("4170961"), 1),
        ("a1", Some("eb0d878d"), 1),
        ("a1", Some("ee1b79c0"), 1),
        ("a1", None, 1),
        ("g1", Some("ee1b79c0"), 1),
        ("g1", Some("eb0d878d"), 1),
        ("g1", Some("4170961"), 2),
    ] {
        assert!(cluster.0.take(node).stop().success());
        cluster.0.settings.released = release.map(released_build);
        cluster.0.up(node);
        wait_until("the pool", || cluster.try_client(POOLED).is_ok());
        let mut clients = ["a", "b"].map(|name| (name, connect(port(&cluster), POOLED, "")));
        for (name, client) in &mut clients {
            client.query(&format!("set app.tenant = {name}"));
            client.prepare("s", &format!("select '{name}', current_setting('app.tenant')"));
        }
        let mut seen = BTreeSet::new();
        for (name, client) in &mut clients {
            assert_eq!(client.execute("s"), format!("2 ({name},{name}) C Z"));
            seen.insert(client.query(BACKEND));
        }
        assert_eq!(seen.len(), backends, "{node}, {release:?}");
    }
}

#[test]
#[ignore = "compiles the fourth release: run ./test --full"]
fn pooled_sessions_move_to_an_agent_without_reports_and_back() {
    let mut cluster = hosted(&Installation::default_15());
    cluster.update(DIRECT, &["--pool-size=1"]);
    cluster.0.settings.released = Some(released_build("eb0d878d"));
    cluster.0.add(&["a2"]);
    wait_until("the agent", || cluster.process("a2").health().0 == 200);
    let mut clients = ["a", "it's"].map(|name| (name, connect(port(&cluster), POOLED, "")));
    for (name, client) in &mut clients {
        client.query(&format!(
            "create sequence if not exists s; set app.tenant = $${name}$$; select nextval('s')"
        ));
    }
    for agent in ["--to-agent=a2", "--to-agent=a1"] {
        cluster.run(&handover(&[PATIENT, &[agent]]));
        for (name, client) in &mut clients {
            assert_has(&client.query("select lastval()"), "[55000");
            let sql = format!("select current_setting('app.tenant') = $${name}$$ from nextval('s')");
            assert_eq!(client.query(&sql), "T (t) C Z", "{agent}");
        }
    }
}
