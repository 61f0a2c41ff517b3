//! Endpoints over HTTP, and replicas through the gateway.

use lakebed_pgtest::wait_until;
use postgres::{Client, NoTls};
use serde_json::{Value, json};

use super::{Hosted, value};
use crate::http_api::Api;

#[test]
fn endpoints_are_managed_over_http() {
    let cluster = Hosted::start(&["a1"]);
    let api = Api(cluster.process("c1").admin.clone());
    let branch = api.expect(201, "POST /v1/tenants/acme/branches", json!({ "name": "dev" }));
    let path = format!("/v1/endpoints/{}", branch["endpoint"].as_str().unwrap());
    let options =
        json!({ "idle_policy": "keep", "idle_timeout_seconds": 60, "settings": { "work_mem": "9MB" } });
    api.expect(200, &format!("PATCH {path}"), options);
    assert_eq!(api.get(&path), cluster.show("acme-dev"));
    let password = api.expect(200, &format!("POST {path}/password"), json!({}));
    let mut client = Client::connect(password["connection"].as_str().unwrap(), NoTls).unwrap();
    assert_eq!(value(&mut client, "show work_mem"), "9MB");
    api.expect(
        409,
        &format!("POST {path}/password"),
        json!({ "role": "x\"; select '" }),
    );
    api.expect(409, &format!("POST {path}/suspend"), Value::Null);
    assert_eq!(
        api.expect(200, &format!("POST {path}/suspend?force=true"), Value::Null)["state"],
        "suspended"
    );
    let cleared = api.expect(
        200,
        &format!("PATCH {path}"),
        json!({ "settings": { "work_mem": null } }),
    );
    assert_eq!(
        (&cleared["settings"], &cleared["idle_policy"]),
        (&json!({}), &json!("keep"))
    );
    let lists = json!({ "allowed_networks": ["127.0.0.0/8"], "custom_settings": ["app.tenant"] });
    assert_eq!(
        api.expect(200, &format!("PATCH {path}"), lists)["allowed_networks"][0],
        "127.0.0.0/8"
    );
    api.expect(
        422,
        &format!("PATCH {path}"),
        json!({ "allowed_networks": ["everyone"] }),
    );
    assert_eq!(
        api.expect(200, "POST /v1/tenants/acme/branches/dev/reset", json!({}))["before"]["state"],
        "deleted"
    );
    let mut client = Client::connect(password["connection"].as_str().unwrap(), NoTls).unwrap();
    assert_eq!(value(&mut client, "select 1"), "1");

    let new = json!({ "name": "other", "tenant": "acme", "branch": "dev" });
    api.expect(409, "POST /v1/endpoints", new.clone());
    api.expect(204, &format!("DELETE {path}"), Value::Null);
    api.expect(404, &format!("GET {path}"), Value::Null);
    api.expect(201, "POST /v1/endpoints", new);
    assert_eq!(
        api.expect(200, "POST /v1/endpoints/other/start", Value::Null)["state"],
        "running"
    );
    assert_eq!(api.names("/v1/endpoints", "name"), ["acme-main", "other"]);
    assert_eq!(api.get("/v1/cluster")["agents"][0]["name"], "a1");
}

#[test]
fn replicas_run_on_another_agent_and_leave_the_primary_asleep() {
    let cluster = Hosted::start(&["a1", "a2"]);
    cluster.sql("acme-main", "create table t as select 1 n");
    let at = format!(
        "--at-lsn={}",
        cluster.sql("acme-main", "select pg_current_wal_flush_lsn()")
    );
    cluster.run(&["endpoint", "create", "past", "--branch=acme/main", &at]);
    cluster.run(&["endpoint", "create", "reports", "--branch=acme/main", "--replica"]);
    cluster.sql("acme-main", "update t set n = 2");
    wait_until("a suspension", || {
        cluster.try_run(&["endpoint", "suspend", "acme-main"]).is_ok()
    });
    let mut reader = cluster.client("reports");
    assert_eq!(
        (value(&mut reader, "table t"), cluster.sql("past", "table t")),
        ("2".to_owned(), "1".to_owned())
    );
    let primary = cluster.show("acme-main");
    assert_eq!(primary["state"], "suspended");
    assert_ne!(primary["agent"], cluster.show("reports")["agent"]);

    cluster.sql("acme-main", "update t set n = 3");
    wait_until("the replica to follow", || value(&mut reader, "table t") == "3");
    assert!(reader.batch_execute("delete from t").is_err());
    cluster.wait_for_endpoint("reports", "its lag", |row| row["lag_bytes"] == 0);
    cluster.update("reports", &["--idle-timeout=1s"]);
    cluster.wait_until_suspended("reports");
    assert_eq!(cluster.sql("reports", "table t"), "3");
}
