//! Dead and drained nodes, with no operator but the one that asks for a drain.

use std::time::Instant;

use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::recorder::{Recorder, TABLE};
use serde_json::{Value, json};

const FILL: &str = "create table t as select n, repeat('x', 200) v from generate_series(1, 60000) n";
const SUM: &str = "select sum(n) from t";
const EXPECTED: &str = "1800030000";

fn node(status: &Value, id: u64) -> &Value {
    status["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .find(|node| node["node_id"] == id)
        .unwrap_or(&Value::Null)
}

fn owners(status: &Value) -> Vec<u64> {
    let mut owners: Vec<u64> =
        serde_json::from_value(status["tenants"][0]["pageservers"].clone()).unwrap_or_default();
    owners.sort();
    owners
}

#[test]
fn a_dead_pageservers_shard_moves_to_its_secondary_and_no_query_fails() {
    let mut cluster = Deployment::start(Settings::default(), &["s1", "s2", "s3", "p101", "p102", "p103"]);
    cluster.create_tenant("acme", 2);
    let compute = cluster.compute("acme/main");
    compute.sql(&[FILL]);
    compute.stop();
    let status = cluster.wait_for("secondaries", |status| {
        status["tenants"][0]["secondaries"][0].is_u64()
    });
    let (owner, secondary) = (
        status["tenants"][0]["pageservers"][0].as_u64().unwrap(),
        status["tenants"][0]["secondaries"][0].as_u64().unwrap(),
    );
    assert_ne!(node(&status, owner)["zone"], node(&status, secondary)["zone"]);

    let compute = cluster.compute("acme/main");
    let (mut session, name) = (compute.connection(), format!("p{owner}"));
    let killed = Instant::now();
    cluster.take(&name).kill();
    assert_eq!(
        session.query_one(SUM, &[]).unwrap().get::<_, i64>(0).to_string(),
        EXPECTED
    );
    println!("a cold scan finished {:?} after kill -9", killed.elapsed());
    let status = cluster.status();
    assert_eq!(
        (
            &status["tenants"][0]["pageservers"][0],
            &node(&status, owner)["liveness"]
        ),
        (&json!(secondary), &json!("down"))
    );
    assert!(
        cluster
            .run(&["status"])
            .contains(&format!("problem: pageserver {owner} is down"))
    );

    // New tenants avoid it, and it gives up its copy when it returns.
    cluster.create_tenant("new", 3);
    assert_eq!(node(&cluster.status(), owner)["load"], 0);
    cluster.up(&name);
    cluster.wait_until_healthy();
    wait_until("the former owner to release its shard", || {
        cluster.process(&name).status()["timelines"] == json!([])
    });
}

#[test]
fn pageservers_that_register_late_get_shards_and_can_be_drained_rebalanced_and_removed() {
    let settings = Settings {
        controllers: 1,
        controller: "settle_s = 1".to_owned(),
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "s2", "s3", "p101"]);
    cluster.create_tenant("acme", 3);
    let compute = cluster.compute("acme/main");
    compute.sql(&[FILL, TABLE]);
    let recorder = Recorder::start(&compute.url(), 0, 0);
    cluster.refuses(
        &["node", "drain", "101", "--wait=1"],
        "no other pageserver can take its shards",
    );
    cluster.run(&["node", "drain", "101", "--undo"]);
    ["p102", "p103"].iter().for_each(|name| cluster.up(name));
    cluster.wait_for("one shard in each zone", |status| {
        owners(status) == [101, 102, 103]
    });

    cluster.run(&["node", "drain", "102"]);
    assert!(!owners(&cluster.status()).contains(&102));
    cluster.refuses(&["tenant", "move-shard", "acme", "0", "102"], "is being drained");
    for shard in ["0", "1", "2"] {
        cluster.run(&["tenant", "move-shard", "acme", shard, "101"]);
    }
    cluster.run(&["node", "drain", "102", "--undo"]);
    assert_eq!(cluster.json(&["node", "rebalance", "--dry-run"]).len(), 2);
    assert_eq!(owners(&cluster.wait_until_healthy()), [101; 3]);
    cluster.run(&["node", "rebalance"]);
    assert_eq!(owners(&cluster.status()), [101, 102, 103]);

    cluster.run(&["node", "decommission", "101"]);
    assert!(cluster.take("p101").stop().success());
    cluster.wait_for("the node to be forgotten", |status| node(status, 101).is_null());
    let record = recorder.stop();
    assert_eq!(record.error, None);
    compute.kill();
    assert_eq!(
        cluster
            .compute("acme/main")
            .sql(&[SUM, "select count(*) from recorded"]),
        format!("{EXPECTED}\n{}", record.acknowledged)
    );
}

#[test]
fn a_safekeeper_that_stays_dead_is_replaced_with_and_without_a_compute() {
    let settings = Settings {
        controllers: 1,
        controller: "safekeeper_timeout_s = 6".to_owned(),
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "s2", "s3", "p101"]);
    cluster.create_tenant("acme", 1);
    let compute = cluster.compute("acme/main");
    compute.sql(&[TABLE]);
    for branch in ["acme/idle", "acme/deleted"] {
        cluster.run(&["branch", "create", branch]);
        let other = cluster.compute(branch);
        other.sql(&["insert into recorded values (9, 1)"]);
        other.kill();
    }
    cluster.run(&["branch", "delete", "acme/deleted"]);
    let recorder = Recorder::start(&compute.url(), 0, 0);
    cluster.destroy("s1");
    cluster.wait_for("advice", |status| {
        status["problems"]
            .to_string()
            .contains("start another safekeeper")
    });
    cluster.up("s4");
    cluster.wait_for("the replacement", |status| {
        node(status, 4)["load"] == 3 && status["problems"].to_string().contains("no data depends on it")
    });
    cluster.run(&["node", "decommission", "1", "--lost"]);
    cluster.wait_until_healthy();
    cluster.run(&["branch", "undelete", "acme/deleted"]);

    // Every branch can lose a second one of its original safekeepers.
    cluster.destroy("s2");
    let before = recorder.acknowledged();
    wait_until("more commits", || recorder.acknowledged() > before + 20);
    assert_eq!(recorder.stop().error, None);
    for branch in ["acme/idle", "acme/deleted"] {
        assert_eq!(
            cluster.compute(branch).sql(&[
                "insert into recorded values (9, 2)",
                "select count(*) from recorded"
            ]),
            "2"
        );
    }
}

#[test]
fn a_second_pageserver_with_the_same_id_is_turned_away_until_the_first_has_stopped() {
    let mut cluster = Deployment::start(
        Settings {
            controllers: 1,
            ..Settings::default()
        },
        &["s1", "s2", "s3", "p101"],
    );
    cluster.create_tenant("acme", 1);
    cluster.up("p0101");
    let status = cluster.wait_for("the duplicate to be reported", |status| {
        status["problems"].to_string().contains("a second pageserver")
    });
    assert_eq!(node(&status, 101)["address"], cluster.address("p101"));
    cluster.take("p101").kill();
    let address = cluster.address("p0101");
    cluster.wait_for("the second to take over", |status| {
        node(status, 101)["address"] == address
    });
    assert_eq!(cluster.compute("acme/main").sql(&["select 1"]), "1");
}
