//! The admin HTTP API, used through a controller that does not lead.

use std::path::Path;
use std::process::Command;

use lakebed_pgtest::{run, wait_until};
use lakebed_s3test::http::request_with;
use lakebed_tests::deployment::{Deployment, Settings};
use serde_json::{Value, json};

pub struct Api(pub String);

impl Api {
    /// Sends `METHOD PATH`, and returns the status and the body. Every error must be a problem.
    #[track_caller]
    pub fn send(&self, line: &str, headers: &[(&str, &str)], body: &str) -> (u16, Value) {
        let (method, path) = line.split_once(' ').unwrap();
        let headers = [&[("content-type", "application/json")], headers].concat();
        let (status, headers, text) =
            request_with(&self.0, method.parse().unwrap(), path, &headers, body).unwrap();
        let body: Value = serde_json::from_str(&text).unwrap_or_default();
        if status >= 400 {
            assert_eq!(
                (headers["content-type"].to_str().unwrap(), &body["status"]),
                ("application/problem+json", &json!(status)),
                "{line}: {text}"
            );
        }
        if status == 202 {
            assert_eq!(
                headers["location"],
                format!("/v1/operations/{}", body["id"].as_str().unwrap())
            );
        }
        (status, body)
    }

    #[track_caller]
    pub fn expect(&self, status: u16, line: &str, body: Value) -> Value {
        let answer = self.send(
            line,
            &[],
            &if body.is_null() {
                String::new()
            } else {
                body.to_string()
            },
        );
        assert_eq!(answer.0, status, "{line}: {}", answer.1);
        answer.1
    }

    #[track_caller]
    pub fn get(&self, path: &str) -> Value {
        self.expect(200, &format!("GET {path}"), Value::Null)
    }

    /// Starts an operation and waits until it is done.
    fn complete(&self, line: &str, body: Value) {
        let path = format!(
            "/v1/operations/{}",
            self.expect(202, line, body)["id"].as_str().unwrap()
        );
        wait_until(line, || self.get(&path)["state"] != "running");
        assert_eq!(self.get(&path)["state"], "done", "{line}");
    }

    pub fn names(&self, path: &str, key: &str) -> Vec<Value> {
        let (mut all, mut token) = (Vec::new(), json!(""));
        while let Some(next) = token.as_str() {
            let page = self.get(&format!("{path}?page_size=2&page_token={next}"));
            all.extend(
                page["items"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|item| item[key].clone()),
            );
            token = page["next_page_token"].clone();
        }
        all
    }
}

fn start() -> (Deployment, Api) {
    let cluster = Deployment::start(Settings::default(), &["s1", "s2", "s3", "s4", "p101", "p102"]);
    let follower = cluster
        .controllers()
        .into_iter()
        .find(|name| *name != cluster.leader())
        .unwrap();
    let api = Api(cluster.process(&follower).admin.clone());
    (cluster, api)
}

#[test]
fn tenants_branches_shards_and_nodes_are_managed_over_http() {
    const MAIN: &str = "/v1/tenants/acme/branches/main";
    let (cluster, api) = start();
    let new = json!({ "name": "acme", "shards": 1, "postgres_version": 15 });
    let id = api.expect(201, "POST /v1/tenants", new.clone())["id"].clone();
    assert_eq!(api.expect(200, "POST /v1/tenants", new)["id"], id);
    api.expect(409, "POST /v1/tenants", json!({ "name": "acme", "shards": 2 }));
    let changed = api.expect(
        200,
        "PATCH /v1/tenants/acme",
        json!({ "retention": { "seconds": 3600 }, "protected": true }),
    );
    assert_eq!(
        (&changed["retention"]["seconds"], &changed["protected"]),
        (&json!(3600), &json!(true))
    );
    api.expect(409, "DELETE /v1/tenants/acme", Value::Null);
    api.expect(
        409,
        "POST /v1/tenants",
        json!({ "name": "acme", "branch": "trunk" }),
    );
    for (changes, expected) in [
        (json!({ "bytes": 1 << 30 }), json!(3600)),
        (json!({ "seconds": null }), Value::Null),
    ] {
        let changed = api.expect(200, "PATCH /v1/tenants/acme", json!({ "retention": changes }));
        assert_eq!(
            changed["retention"],
            json!({ "seconds": expected, "bytes": 1 << 30 })
        );
    }

    let compute = cluster.compute("acme/main");
    compute.sql(&["create table t as select 1 n"]);
    let restore = json!({ "at": { "lsn": compute.position().to_string() } }).to_string();
    compute.sql(&["insert into t values (2)"]);
    api.expect(
        409,
        &format!("PATCH {MAIN}/settings"),
        json!({ "set": { "work_mem": "9MB" } }),
    );
    // Its last commit is not reported to the safekeepers, so the controllers have to establish it.
    compute.kill();
    let create = |key: &str, name: &str| {
        api.send(
            "POST /v1/tenants/acme/branches",
            &[("idempotency-key", key)],
            &json!({ "name": name }).to_string(),
        )
    };
    let first = create("k1", "dev");
    assert_eq!((first.0, &first), (201, &create("k1", "dev")));
    assert_eq!((create("k1", "other").0, create("k2", "dev").0), (422, 409));
    let restored = [(); 2].map(|()| {
        api.send(
            &format!("POST {MAIN}/restore"),
            &[("idempotency-key", "k3")],
            &restore,
        )
    });
    assert_eq!((restored[0].0, &restored[0]), (200, &restored[1]));
    assert_eq!(
        api.names("/v1/tenants/acme/branches", "name"),
        [
            json!("dev"),
            json!("main"),
            restored[0].1["before"]["name"].clone()
        ]
    );
    let settings = api.expect(
        200,
        &format!("PATCH {MAIN}/settings"),
        json!({ "set": { "cluster_name": "'it's' # \\" }, "isolated": false }),
    );
    assert_eq!(settings["isolated"], false);

    api.complete("PUT /v1/tenants/acme/split", json!({ "shards": 2 }));
    api.complete("POST /v1/tenants/acme/branches/dev/detach", Value::Null);
    api.complete(
        "PUT /v1/tenants/acme/branches/dev/safekeepers",
        json!({ "nodes": [2, 3, 4] }),
    );
    assert_eq!(
        api.get("/v1/tenants/acme/branches/dev/safekeepers")["current"],
        json!([2, 3, 4])
    );
    api.complete("POST /v1/nodes/101/drain", Value::Null);
    assert_eq!(api.get("/v1/nodes/101")["load"], 0);
    api.expect(200, "POST /v1/nodes/101/undrain", Value::Null);
    api.complete("POST /v1/rebalance", Value::Null);
    assert_eq!(api.get("/v1/nodes/101")["load"], 1);
    api.complete("PUT /v1/tenants/acme/shards/0", json!({ "node": 102 }));
    assert_eq!(api.names("/v1/nodes", "id"), [1, 2, 3, 4, 101, 102]);

    api.expect(
        409,
        &format!("DELETE /v1/tenants/acme/branches/dev?timeline={}", "0".repeat(32)),
        Value::Null,
    );
    assert!(
        api.expect(200, "DELETE /v1/tenants/acme/branches/dev", Value::Null)["restorable_until"].is_string()
    );
    api.expect(404, "GET /v1/tenants/acme/branches/dev", Value::Null);
    assert_eq!(
        api.get("/v1/tenants/acme/branches?deleted=true")["items"][0]["state"],
        "deleted"
    );
    api.expect(
        200,
        "POST /v1/tenants/acme/branches/dev/undelete",
        json!({ "name": "back" }),
    );
    assert_eq!(cluster.compute("acme/back").sql(&["select sum(n) from t"]), "3");
    assert_eq!(
        cluster
            .compute("acme/main")
            .sql(&["select sum(n) from t", "show cluster_name"]),
        "1\n'it's' # \\"
    );
    assert_eq!(create("k1", "dev").0, 201, "a deletion frees the key");
    cluster.run(&["branch", "create", "acme/heir", "--from=back"]);
    for (status, keep) in [(409, false), (200, true)] {
        api.expect(
            status,
            &format!("DELETE /v1/tenants/acme/branches/back?keep_children={keep}"),
            Value::Null,
        );
    }
    assert_eq!(
        api.get("/v1/cluster")["leader"].to_string(),
        cluster.leader()[1..]
    );

    let (drain, large) = ("POST /v1/nodes/101/drain", format!("{{{}}}", " ".repeat(70_000)));
    for (status, line, header, body) in [
        (403, drain, Some(("origin", "http://evil.example")), ""),
        (403, drain, Some(("host", "evil.example")), ""),
        (
            403,
            "GET /v1/tenants/acme/branches/main/settings",
            Some(("host", "evil.example")),
            "",
        ),
        (400, "POST /v1/tenants", None, "{"),
        (422, "POST /v1/tenants", None, r#"{"name": "a b"}"#),
        (422, "PATCH /v1/tenants/acme", None, r#"{"protectd": false}"#),
        (413, "PATCH /v1/tenants/acme", None, &large),
        (422, "GET /v1/tenants?page_size=1001", None, ""),
        (405, "PUT /v1/tenants", None, ""),
        (404, "GET /v1/nodes/7", None, ""),
        (404, "GET /v1/nothing", None, ""),
        (422, "GET /v1/tenants?page_token=junk", None, ""),
    ] {
        assert_eq!(
            api.send(line, header.as_slice(), body).0,
            status,
            "{line} {header:?}"
        );
    }
    assert_eq!(api.get("/v1/nodes/101")["draining"], false);
    for line in ["GET /v1/nothing", "GET /v1/nodes/7"] {
        let problem = api.expect(404, line, Value::Null);
        assert_eq!(
            problem["error"],
            json!({ "code": "not_found", "message": problem["detail"] })
        );
    }
    assert_eq!(api.get("/openapi.json"), lakebed_controller::http::openapi());
}

#[test]
#[ignore = "needs Schemathesis: run ./test --full"]
fn schemathesis_finds_nothing() {
    let (mut cluster, api) = start();
    // Without an agent and a gateway, starts, queries and connection strings rightly answer 503.
    cluster.add(&["a1", "g1"]);
    api.expect(201, "POST /v1/tenants", json!({ "name": "acme", "shards": 1 }));
    api.expect(201, "POST /v1/tenants/acme/branches", json!({ "name": "dev" }));
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut schemathesis = Command::new(run(&mut Command::new(tests.join("schemathesis"))).trim_end());
    schemathesis
        .current_dir(cluster.path(""))
        .arg("--config-file")
        .arg(tests.join("schemathesis.toml"));
    let status = schemathesis
        .args(["run", &format!("http://{}/openapi.json", api.0)])
        .status()
        .unwrap();
    assert!(status.success());
}
