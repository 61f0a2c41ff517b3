//! SQL and usage over HTTP.

use std::io::Write;
use std::net::TcpStream;
use std::{fs, thread};

use lakebed_pgtest::{temp_dir, wait_until};
use lakebed_tests::deployment::{Deployment, Settings};
use postgres::{Config, NoTls};
use serde_json::{Value, json};

use crate::endpoints::{Hosted, PASSWORD, value};
use crate::http_api::Api;

const QUERY: &str = "POST /v1/tenants/acme/branches/main/query";
const MAIN: &str = "acme-main";

fn api(cluster: &Hosted) -> Api {
    Api(cluster.process("c1").admin.clone())
}

fn body(sql: &str, more: &Value) -> Value {
    let mut body = json!({ "sql": sql, "password": PASSWORD, "timeout_ms": 300_000 });
    body.as_object_mut()
        .unwrap()
        .extend(more.as_object().cloned().unwrap());
    body
}

#[track_caller]
fn ends(api: &Api, status: &str, sql: &str, more: Value) -> Value {
    let outcome = api.expect(200, QUERY, body(sql, &more));
    assert_eq!(outcome["status"], status, "{sql}: {}", outcome["error"]);
    outcome
}

#[test]
fn results_are_text_and_say_what_was_left_out_or_undone() {
    let cluster = Hosted::start(&["a1"]);
    let api = api(&cluster);
    let ok = |sql| ends(&api, "ok", sql, json!({}));
    let plain = ok("create table t (n int); select 9007199254740993 as big, 1.10, null, '', 'é\"'");
    assert_eq!(
        plain["results"][1]["rows"],
        json!([["9007199254740993", "1.10", null, "", "é\""]])
    );
    assert_eq!(
        plain["results"][1]["columns"][0],
        json!({ "name": "big", "type_oid": 20, "type_name": "int8" })
    );
    assert_eq!([&plain["truncated"], &plain["rolled_back"]], [false; 2]);

    let many = ends(
        &api,
        "ok",
        "insert into t select generate_series(1, 5) returning n",
        json!({ "max_rows": 2 }),
    );
    let result = &many["results"][0];
    assert_eq!(
        json!([result["rows"], result["row_count"], result["truncated"]]),
        json!([[["1"], ["2"]], 5, true])
    );
    let huge = ok("select repeat('€', 5000000), 'next'");
    assert_eq!(huge["results"][0]["rows"], json!([["€".repeat(21_845), "next"]]));
    assert_eq!(
        huge["results"][0]["truncated_values"],
        json!([{ "row": 0, "column": 0, "bytes": 15_000_000 }])
    );
    let wide = ok("select repeat('x', 60000) from generate_series(1, 200)");
    assert_eq!(wide["results"][0]["rows"].as_array().unwrap().len(), 139);
    let noisy = ok("do $$ begin for i in 1..200 loop raise notice '%', i; end loop; end $$");
    assert_eq!(noisy["notices"].as_array().unwrap().len(), 100);
    assert!(
        [many, huge, wide, noisy]
            .iter()
            .all(|outcome| outcome["truncated"] == true)
    );

    assert_eq!(ok("begin; delete from t")["rolled_back"], true);
    let failed = ends(&api, "error", "delete from t; table absent", json!({}));
    assert_eq!(
        json!([
            failed["rolled_back"],
            failed["error"]["code"],
            failed["error"]["position"]
        ]),
        json!([true, "42P01", 22])
    );
    assert_eq!(
        ok("copy (select count(*) from t) to stdout")["results"][0]["rows"],
        json!([["5\n"]])
    );
    assert_eq!(
        ok("declare c binary cursor for select 1; fetch c")["results"][1]["rows"],
        json!([["\\x00000001"]])
    );
    ends(&api, "error", "copy t from stdin", json!({}));
    ends(
        &api,
        "unknown",
        "select pg_terminate_backend(pg_backend_pid())",
        json!({}),
    );
    for bad in [
        json!({ "max_rows": 10_001 }),
        json!({ "role": "r".repeat(64) }),
        json!({ "sql": "\0" }),
        json!({ "at": { "time": "2999-01-01T00:00:00Z" } }),
    ] {
        api.expect(422, QUERY, body("", &bad));
    }

    let string = api.get("/v1/endpoints/acme-main/connection-string?database=template1");
    for form in ["connection", "portable_connection"] {
        let mut config: Config = string[form].as_str().unwrap().parse().unwrap();
        let mut client = config.password(PASSWORD).connect(NoTls).unwrap();
        assert_eq!(value(&mut client, "select current_database()"), "template1");
    }
    api.expect(
        409,
        "GET /v1/endpoints/acme-main/connection-string?pooled=true",
        Value::Null,
    );
    let usage = || api.get("/v1/endpoints/acme-main/usage");
    wait_until("samples", || {
        let usage = usage();
        ["connections", "cpus", "memory_bytes"].iter().all(|series| {
            usage[series]
                .as_array()
                .unwrap()
                .iter()
                .any(|it| it["value"].as_f64() > Some(0.0))
        })
    });
    cluster.run(&["endpoint", "suspend", MAIN, "--force"]);
    wait_until("the size", || usage()["logical_bytes"].as_u64() > Some(1 << 20));
    assert_eq!(cluster.show(MAIN)["state"], "suspended");
}

#[test]
fn a_query_ends_whatever_its_sql_does() {
    const STUBBORN: &str = "set statement_timeout = 0; set client_connection_check_interval = 0;
        do $$ begin loop begin perform pg_sleep(999); exception when query_canceled then end; end loop; end $$";
    let mut cluster = Hosted::start(&["a1"]);
    let (api, mut observer) = (api(&cluster), cluster.client(MAIN));
    let mut sleepers = |count: &str| {
        wait_until(&format!("{count} sleeping queries"), || {
            value(
                &mut observer,
                "select count(*) from pg_stat_activity where wait_event = 'PgSleep'",
            ) == count
        });
    };
    ends(
        &api,
        "timed_out",
        "select pg_sleep(999)",
        json!({ "timeout_ms": 100 }),
    );
    ends(
        &api,
        "timed_out",
        "select generate_series(1, 1e15::int8)",
        json!({ "timeout_ms": 500 }),
    );
    thread::scope(|scope| {
        scope.spawn(|| ends(&api, "cancelled", STUBBORN, json!({ "id": "q" })));
        sleepers("1");
        api.expect(204, &format!("{QUERY}/cancel"), json!({ "id": "q" }));
    });
    sleepers("0");
    api.expect(404, &format!("{QUERY}/cancel"), json!({ "id": "q" }));

    let send = |sql| {
        let (mut socket, body) = (
            TcpStream::connect(&api.0).unwrap(),
            body(sql, &json!({})).to_string(),
        );
        let headers = format!(
            "host: localhost\r\ncontent-type: application/json\r\ncontent-length: {}",
            body.len()
        );
        write!(socket, "{QUERY} HTTP/1.1\r\n{headers}\r\n\r\n{body}").unwrap();
        socket
    };
    let (_stays, leave) = (send("select pg_sleep(999)"), [STUBBORN; 7].map(send));
    sleepers("8");
    api.expect(429, QUERY, body("", &json!({})));
    drop(leave);
    sleepers("1");
    cluster.0.take("c1").kill();
    sleepers("0");
}

#[test]
fn the_past_is_read_with_present_passwords_on_temporary_computes() {
    let mut cluster = Hosted::start(&["a1"]);
    let api = api(&cluster);
    let change = |sql: &str| {
        cluster.sql(MAIN, sql);
        json!({ "lsn": cluster.sql(MAIN, "select pg_current_wal_flush_lsn()") })
    };
    change("create database gone");
    let at = change(
        "set password_encryption = 'scram-sha-256'; create role app login password 'old'; create table t as select 0 n; grant all on t to app",
    );
    change("drop database gone");
    change("set password_encryption = 'scram-sha-256'; alter role app password 'new'");
    let later = [(); 4].map(|()| change("update t set n = n + 1"));
    let temporary = |cluster: &Hosted| {
        let mut names = self::api(cluster).names("/v1/endpoints", "name");
        names.retain(|name| name.as_str().unwrap().starts_with("past-"));
        names
    };
    let app = |password| json!({ "role": "app", "password": password, "at": at });
    ends(&api, "password_required", "table t", app("old"));
    assert_eq!(temporary(&cluster).len(), 0);
    assert_eq!(
        ends(&api, "ok", "table t", app("new"))["results"][0]["rows"],
        json!([["0"]])
    );
    assert_eq!(
        ends(&api, "error", "table pg_authid", app("new"))["error"]["code"],
        "42501"
    );
    assert_eq!(
        ends(&api, "error", "delete from t", app("new"))["error"]["code"],
        "25006"
    );
    ends(&api, "ok", "select", json!({ "database": "gone", "at": at }));
    let [name] = &temporary(&cluster)[..] else {
        panic!("the compute was not reused")
    };
    assert!(
        cluster
            .try_client(name.as_str().unwrap())
            .err()
            .unwrap()
            .contains("does not allow")
    );

    // These points precede the branch.
    cluster.run(&["branch", "create", "acme/dev"]);
    for (n, at) in (1..).zip(later) {
        let outcome = api.expect(
            200,
            &QUERY.replace("main", "dev"),
            body("table t", &json!({ "at": at })),
        );
        assert_eq!(
            outcome["results"][0]["rows"],
            json!([[n.to_string()]]),
            "{outcome}"
        );
    }
    let names = temporary(&cluster);
    assert!((1..=4).contains(&names.len()), "{names:?}");
    for name in names {
        // This only shortens the wait.
        let _ = cluster.try_run(&["endpoint", "suspend", name.as_str().unwrap(), "--force"]);
    }
    cluster.0.take("c1").kill();
    cluster.0.up("c1");
    wait_until("the next leader to remove them", || {
        cluster
            .try_run(&["endpoint", "list"])
            .is_ok_and(|list| !list.contains("past-"))
    });
}

#[test]
fn a_time_before_a_reset_or_restore_gives_the_rows_of_that_time() {
    let cluster = Hosted::start(&["a1"]);
    let (api, dev) = (api(&cluster), "/v1/tenants/acme/branches/dev");
    let write = |text: &str| {
        cluster.sql("acme-dev", &format!("update t set v = '{text}'"));
        cluster.sql("acme-dev", "select to_json(now()) #>> '{}'")
    };
    cluster.sql(MAIN, "create table t as select 'main' v");
    cluster.run(&["branch", "create", "acme/dev"]);
    let first = write("first");
    let lsn = cluster.sql("acme-dev", "select pg_current_wal_flush_lsn()");
    cluster.sql(MAIN, "create table filler as select generate_series(1, 50000)");
    cluster.run(&["branch", "reset", "acme/dev"]);
    let second = write("second");
    let refusal = |at: &str| {
        let created = cluster.try_run(&["branch", "create", "acme/x", "--from=dev", "--at", at]);
        created.unwrap_err().to_string()
    };
    assert!(refusal(&lsn).contains("ambiguous"));

    // The reset has deleted that state.
    let query = body("table t", &json!({ "at": { "time": first } }));
    let outcome = api.expect(200, &format!("POST {dev}/query"), query);
    assert_eq!(outcome["results"][0]["rows"], json!([["first"]]), "{outcome}");
    for name in api
        .names("/v1/endpoints", "name")
        .iter()
        .filter_map(Value::as_str)
    {
        if name.starts_with("past-") {
            cluster.run(&["endpoint", "delete", name]);
        }
    }
    assert_eq!(api.names("/v1/tenants/acme/branches", "name"), ["dev", "main"]);

    cluster.run(&["restore", "acme/dev", "--at", &first, "--keep-as=wrong"]);
    assert_eq!(cluster.sql("acme-dev", "table t"), "first");
    cluster.run(&["endpoint", "create", "then", "--branch=acme/dev", "--at", &second]);
    assert_eq!(cluster.sql("then", "table t"), "second");
    let history = api.get(&format!("{dev}/history"));
    assert_eq!(history["events"][0]["previous"], "wrong");
    assert_eq!(
        history["since"],
        api.get("/v1/tenants/acme/branches/main")["history_since"]
    );
    let shown = cluster.run(&["branch", "show", "acme/dev"]);
    assert!(
        shown.contains("reset to main (previous state: deleted, still readable)"),
        "{shown}"
    );

    cluster.run(&["branch", "delete", "acme/wrong", "--purge"]);
    let refused = refusal(&second);
    assert!(refused.contains("purged; use a time since"), "{refused}");
}

#[test]
fn a_follower_runs_queries_but_not_for_other_web_pages() {
    let settings = Settings {
        controller: "default_safekeepers = 1".to_owned(),
        ..Settings::default()
    };
    let cluster = Hosted::on(Deployment::start(settings, &["s1", "p101", "g1", "a1"]));
    let follower = if cluster.leader() == "c1" { "c2" } else { "c1" };
    let api = Api(cluster.process(follower).admin.clone());
    let rows = |sql, more: Value| {
        let mut answer = (0, Value::Null);
        // During an election, the query does not run.
        wait_until("a leader", || {
            answer = api.send(QUERY, &[], &body(sql, &more).to_string());
            answer.0 != 503 && answer.1["status"] != "login_refused"
        });
        assert_eq!(answer.1["status"], "ok", "{answer:?}");
        answer.1["results"][0]["rows"].take()
    };
    rows("create table t as select 1 n", json!({}));
    let lsn = rows("select pg_current_wal_flush_lsn()", json!({}));
    rows("update t set n = 2", json!({}));
    let delete = body("delete from t", &json!({})).to_string();
    for headers in [
        &[("origin", "http://localhost:3000")][..],
        &[("origin", "null")],
        &[("sec-fetch-site", "cross-site")],
        &[("host", "rebound.example"), ("origin", "http://rebound.example")],
    ] {
        assert_eq!(api.send(QUERY, headers, &delete).0, 403, "{headers:?}");
    }
    assert_eq!(rows("table t", json!({})), json!([["2"]]));
    assert_eq!(
        rows("table t", json!({ "at": { "lsn": lsn[0][0] } })),
        json!([["1"]])
    );
}

#[test]
fn a_generated_client_compiles_and_works() {
    let (cluster, directory) = (Hosted::start(&["a1"]), temp_dir());
    let api = api(&cluster);
    fs::write(
        directory.path().join("openapi.json"),
        api.get("/openapi.json").to_string(),
    )
    .unwrap();
    let context = json!({ "url": format!("http://{}", api.0), "directory": directory.path() });
    crate::console::drive("generated-client.js", &context);
}
