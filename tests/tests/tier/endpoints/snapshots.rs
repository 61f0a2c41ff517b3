//! Snapshots, renames and expiry, through the command line and HTTP.

use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::{Deployment, Settings};
use serde_json::{Value, json};

use super::Hosted;
use crate::http_api::Api;

const BRANCHES: &str = "/v1/tenants/acme/branches";
const SNAPSHOTS: &str = "/v1/tenants/acme/snapshots";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn a_snapshot_outlives_the_retention_period_and_cannot_be_written() {
    let mut cluster = Hosted::start(&["a1"]);
    cluster.update("acme-main", &["--set=lock_timeout=7min"]);
    cluster.sql(
        "acme-main",
        "create table orders as select generate_series(1, 1000) n",
    );
    cluster.run(&words("branch create acme/dev"));
    cluster.sql("acme-main", "insert into orders values (0)");
    let taken = cluster
        .json(&words("snapshot create acme/main --name launch"))
        .remove(0);
    let lsn = |value: &Value| value.as_str().unwrap().parse::<lakebed_types::Lsn>().unwrap();
    cluster.run(&words("tenant set acme --window 1s"));
    let api = Api(cluster.process("c1").admin.clone());
    wait_until("the snapshot is older than the retained history", || {
        cluster.sql("acme-main", "truncate orders");
        // History ends no later than what is flushed. This command flushes, which otherwise takes 30 seconds.
        cluster.run(&words("branch activate acme/main"));
        lsn(&api.get(&format!("{BRANCHES}/main"))["history_lsn"]) > lsn(&taken["lsn"])
    });
    cluster.run(&words("tenant set acme --window 1d"));

    for line in [
        "endpoint create writer --branch acme/launch",
        "branch reset acme/launch --from main",
        "config set acme/launch work_mem=1MB",
    ] {
        cluster.refuses(&words(line), "read-only");
    }
    let writer = lakebed_control_client::Named {
        controllers: vec![cluster.address("c1")],
        tenant: "acme".to_owned(),
        name: "launch".to_owned(),
    };
    let refusal = tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(writer.first_answer())
        .unwrap_err();
    assert!(format!("{refusal:#}").contains("read-only"), "{refusal:#}");
    cluster.refuses(&words("snapshot delete acme/dev"), "no snapshot");
    cluster.refuses(&words("connection-string acme/launch"), "acme/NAME --from launch");
    let shown = cluster.run(&words("branch show acme/launch"));
    assert!(
        shown.contains("kind: snapshot") && !shown.contains("resets to"),
        "{shown}"
    );

    let contents = "select count(*) || current_setting('lock_timeout') from orders";
    cluster.run(&words("branch create acme/audit --from launch"));
    assert_eq!(cluster.sql("acme-audit", contents), "10017min");
    cluster.run(&words("snapshot restore acme/launch --keep-as bad"));
    assert_eq!(cluster.sql("acme-main", contents), "10017min");
    cluster.refuses(&words("snapshot delete acme/launch"), "audit, main");
    assert_eq!(api.names(BRANCHES, "name"), ["audit", "dev", "main", "bad"]);
    let listed = api.get(BRANCHES);
    assert_eq!(
        [&listed["items"][1]["source"], &listed["items"][3]["backup_of"]],
        ["main"; 2]
    );

    let output = |line: &str| -> Value {
        serde_json::from_str(&cluster.run(&words(&format!("{line} --output json")))).unwrap()
    };
    assert_eq!(output("branch list --tenant acme")[3]["backup_of"], "main");
    assert_eq!(output("branch show acme/bad")["backup_of"], "main");
    assert_eq!(output("branch show acme/dev")["source"], "main");
    assert!(
        cluster
            .run(&words("branch show acme/dev"))
            .contains("parent: main\n")
    );
    wait_until("its size", || {
        output("branch show acme/main")["logical_bytes"].is_u64()
    });
    assert!(!cluster.run(&words("tenant show acme")).contains("launch"));

    // The head is unknown without the safekeeper.
    cluster.run(&words("endpoint suspend acme-main --force"));
    cluster.0.stop("s1");
    cluster.run(&words("snapshot schedule acme/main --monthly 2"));
    cluster.0.stop("c1");
    cluster.0.up("c1");
    let is_reported = |status: &Value| {
        status["problems"]
            .to_string()
            .contains("monthly snapshot of branch acme/main")
    };
    cluster.wait_for("the failure is reported", is_reported);
    cluster.0.up("s1");
    let api = Api(cluster.process("c1").admin.clone());
    wait_until("the scheduled snapshot", || {
        api.names(SNAPSHOTS, "period").contains(&json!("monthly"))
    });
    cluster.wait_for("the problem has ended", |status| {
        status.is_object() && !is_reported(status)
    });
}

#[test]
fn a_renamed_branch_keeps_its_connection_string_and_its_isolation() {
    let cluster = Hosted::start(&["a1"]);
    let api = Api(cluster.process("c1").admin.clone());
    let patch = |status, branch: &str, body| api.expect(status, &format!("PATCH {BRANCHES}/{branch}"), body);
    let is_isolated = |endpoint| cluster.sql(endpoint, "show max_logical_replication_workers") == "0";
    cluster.run(&words("branch create acme/dev --ttl 1d"));
    cluster.sql("acme-main", "create table orders as select 1 n");
    cluster.refuses(&words("branch rename acme/main dev"), "already exists");
    cluster.run(&words("branch rename acme/main live"));
    assert_eq!(cluster.sql("acme-main", "table orders"), "1");
    assert!(!is_isolated("acme-main"));
    assert_eq!(api.get(&format!("{BRANCHES}/main"))["name"], "live");
    cluster.refuses(&words("branch show acme/main"), "renamed to 'live'");

    let before = api.get(&format!("{BRANCHES}/dev"));
    let after = patch(200, "dev", json!({ "name": "main", "ttl_seconds": 864_000 }));
    assert!(after["expires"].as_str() > before["expires"].as_str());
    assert!(is_isolated("acme-dev"));
    assert_eq!(cluster.sql("acme-main", "table orders"), "1");
    patch(422, "main", json!({ "ttl_seconds": 0 }));
    assert!(patch(200, "main", json!({ "ttl_seconds": null }))["expires"].is_null());

    // The previous state was activated under the name that it gets back.
    cluster.run(&words("branch reset acme/live --from main --keep-as old"));
    cluster.run(&words("branch rename acme/live spare"));
    cluster.run(&words("branch rename acme/old live"));
    assert!(is_isolated("acme-old"));
}

#[test]
fn a_restore_that_loses_its_leader_is_activated_before_the_endpoint_starts() {
    let mut cluster = Hosted::start(&["a1"]);
    let lsn = cluster.sql("acme-main", "select pg_current_wal_flush_lsn()");
    let api = Api(cluster.process("c1").admin.clone());
    let timeline = || api.get(&format!("{BRANCHES}/main"))["timeline"].clone();
    let before = timeline();
    let mut restore = cluster
        .command(&["restore", "acme/main", "--activate", "--at", &lsn])
        .spawn()
        .unwrap();
    // No pause, so that the kill usually precedes the activation. The result must be the same if it does not.
    while restore.try_wait().unwrap().is_none() && timeline() == before {}
    assert_ne!(timeline(), before);
    cluster.0.take("c1").kill();
    restore.wait().unwrap();
    cluster.0.up("c1");
    wait_until("the endpoint starts", || {
        cluster.try_run(&words("endpoint start acme-main")).is_ok()
    });
    assert_eq!(
        cluster.sql("acme-main", "show max_logical_replication_workers"),
        "4"
    );
}

#[test]
fn the_first_snapshot_waits_for_the_release_of_every_controller() {
    let settings = Settings {
        controllers: 3,
        controller: "default_safekeepers = 1".to_owned(),
        ..Settings::default()
    };
    let mut cluster = Deployment::start(settings, &["s1", "p101"]);
    cluster.wait_until_healthy();
    cluster.create_tenant("acme", 1);
    for name in ["c3", "c2", "c1"] {
        cluster.stop(name);
    }
    cluster.up_all(&["c1", "c2"]);
    let schedule = words("snapshot schedule acme/main --daily 1");
    wait_until("a refusal", || {
        cluster.refusal(&schedule).contains("operation: controller 3")
    });
    cluster.up("c3");
    wait_until("the schedule is accepted", || cluster.try_run(&schedule).is_ok());
}
