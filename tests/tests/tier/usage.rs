//! `lakebed usage`, its routes and its metrics, against the files of the store.

use std::path::Path;

use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::{Deployment, Settings};
use lakebed_tests::http_get;
use serde_json::Value;

use crate::endpoints::Hosted;
use crate::http_api::Api;

/// Random, so that it takes 3 MB however it is compressed.
const ROWS: &str = "select array_agg(gen_random_uuid()) from generate_series(1, 200000) n group by n / 100";
const MOST_OF_THEM: u64 = 2_500_000;

/// The size of the files whose paths contain `part`.
fn listed(path: &Path, part: &str) -> u64 {
    match path.read_dir() {
        Ok(entries) => entries.flatten().map(|entry| listed(&entry.path(), part)).sum(),
        Err(_) if path.to_string_lossy().contains(part) => path.metadata().map_or(0, |file| file.len()),
        Err(_) => 0,
    }
}

/// The row with this name, or null.
fn named<'a>(rows: &'a Value, name: &str) -> &'a Value {
    rows.as_array()
        .into_iter()
        .flatten()
        .find(|row| row["name"] == name)
        .unwrap_or(&Value::Null)
}

fn freed(usage: &Value, name: &str) -> u64 {
    named(&usage["retainers"], name)["freed_bytes"]
        .as_u64()
        .unwrap_or(0)
}

#[test]
fn usage_matches_the_bucket_predicts_deletions_and_admits_gaps() {
    let settings = Settings {
        controllers: 1,
        controller: "default_safekeepers = 1".to_owned(),
        pageserver: "lease_s = 10\nrewind_s = 0\nidle_s = 1\n".to_owned(),
        ..Settings::default()
    };
    let mut cluster = Hosted::on(Deployment::start(settings, &["s1", "p101", "g1", "a1"]));
    let (api, store) = (Api(cluster.process("c1").admin.clone()), cluster.store());
    let stored = |part: &str| {
        listed(
            &Path::new(store.strip_prefix("file://").unwrap()).join("tenants"),
            part,
        )
    };
    let usage_when = |what: &str, condition: &dyn Fn(&Value) -> bool| {
        let mut usage = Value::Null;
        wait_until(what, || {
            usage = api.get("/v1/tenants/acme/usage");
            condition(&usage)
        });
        usage
    };

    let current = |usage: &Value| named(&usage["branches"], "main")["usage"]["current_bytes"].as_u64();
    let empty = current(&usage_when("the size", &|usage| current(usage).is_some())).unwrap();

    // Only the snapshot needs the dropped table, and only the branch its own.
    cluster.sql("acme-main", &format!("select pg_create_physical_replication_slot('forgotten', true); create table old as {ROWS}; select 1"));
    cluster.run(&["snapshot", "create", "acme/main", "--name=before"]);
    cluster.sql("acme-main", "drop table old; select 1");
    cluster.sql("acme-main", "create table later (); select 1");
    cluster.run(&["branch", "create", "acme/dev"]);
    cluster.run(&["branch", "create", "acme/idle"]);
    let size = cluster.sql(
        "acme-dev",
        &format!("create table new as {ROWS}; select sum(pg_database_size(oid)) from pg_database"),
    );
    for endpoint in ["acme-main", "acme-dev"] {
        cluster.run(&["endpoint", "suspend", endpoint, "--force"]);
    }
    cluster.wait_until_uploaded();
    cluster.run(&["tenant", "set", "acme", "--window=1s"]);
    let usage = usage_when("compacted history, in figures that equal the listing", &|usage| {
        let (total, dev) = (&usage["total"], named(&usage["branches"], "dev"));
        freed(usage, "before") > MOST_OF_THEM
            && current(usage) < Some(empty + MOST_OF_THEM / 8)
            && usage["gaps"][0].is_null()
            && total["awaiting_deletion_bytes"] == 0
            && total["bucket_bytes"] == stored("")
            && total["wal_bytes"] == stored("/wal/")
            && dev["usage"]["bucket_bytes"] == stored(dev["timeline"].as_str().unwrap())
    });
    let printed = cluster.run(&["usage"]);
    println!("{printed}");
    assert!(printed.contains("before (snapshot)") && printed.contains("replication slot forgotten on main"));
    let figure =
        |branch: &str, name: &str| named(&usage["branches"], branch)["usage"][name].as_f64().unwrap();
    let ratio = figure("dev", "database_bytes") / size.parse::<f64>().unwrap();
    assert!((0.95..1.05).contains(&ratio), "{ratio}");
    assert!(figure("main", "history_bytes") > MOST_OF_THEM as f64);
    for name in ["write_requests", "compute_seconds", "cpu_seconds"] {
        assert!(figure("dev", name) > 0.0, "{name}");
    }
    assert_eq!(figure("idle", "compute_seconds"), 0.0);
    wait_until("the metrics", || {
        http_get(&api.0, "/metrics")
            .contains(r#"lakebed_usage_branch_bucket_bytes{tenant="acme",branch="dev",kind="wal"}"#)
    });
    // Background work may fall between two measurements, but not between every two.
    let cost = |usage: &Value| {
        (
            usage["total"]["requests"].as_u64().unwrap(),
            api.get("/v1/status")["applied_index"].as_u64().unwrap(),
        )
    };
    usage_when(
        "a measurement without a node's request or a log entry",
        &|usage| cost(usage) == cost(&api.get("/v1/usage")["items"][0]),
    );

    cluster.run(&["branch", "delete", "acme/dev"]);
    let dev = cluster.json(&["usage", "--branch=acme/dev"]).remove(0);
    let deleted = &dev["branches"][0]["usage"];
    assert!(deleted["bucket_bytes"].as_u64() > Some(MOST_OF_THEM));
    assert_eq!(deleted["awaiting_deletion_bytes"], deleted["bucket_bytes"]);
    // A later commit lets the horizon pass all versions in the history layers.
    cluster.sql("acme-main", "select txid_current()");
    cluster.run(&["endpoint", "suspend", "acme-main", "--force"]);
    for name in ["dev", "before"] {
        let usage = usage_when("no unfinished compaction", &|usage| {
            let main = named(&usage["branches"], "main");
            let status = cluster.process("p101").status();
            let own = status["timelines"]
                .as_array()
                .unwrap()
                .iter()
                .find(|it| it["timeline"] == main["timeline"]);
            let layers = stored(&format!("{}/layers/", main["timeline"].as_str().unwrap()));
            own.unwrap()["layer_bytes"] == layers && usage["total"]["bucket_bytes"] == stored("")
        });
        let (before, estimate) = (
            usage["total"]["bucket_bytes"].as_u64().unwrap(),
            freed(&usage, name),
        );
        cluster.run(&["branch", "delete", &format!("acme/{name}"), "--purge"]);
        wait_until(&format!("{name} to free {estimate} of {before} bytes"), || {
            stored("").abs_diff(before - estimate) < estimate / 5
        });
        println!(
            "{name}: estimated {estimate}, freed {}",
            before.saturating_sub(stored(""))
        );
    }
    cluster.refuses(&["usage", "--branch=acme/dev"], "has no branch dev");
    cluster.refuses(&["usage", "--last=32d"], "1h to 31d");

    // `main` now has a parent, but is still not something to purge.
    cluster.run(&["branch", "reset", "acme/main", "--from=idle", "--keep-as=old"]);
    let usage = usage_when("the reset", &|usage| {
        named(&usage["retainers"], "old").is_object() && current(usage) > Some(0)
    });
    assert!(named(&usage["retainers"], "main").is_null(), "{usage}");

    for node in ["p101", "a1"] {
        cluster.0.take(node).kill();
    }
    let usage = usage_when("the size without a pageserver", &|usage| {
        usage["total"]["wal_bytes"] == stored("/wal/")
    });
    let total = &usage["total"];
    for name in [
        "database_bytes",
        "current_bytes",
        "history_bytes",
        "compute_seconds",
    ] {
        assert!(total[name].is_null(), "{name} in {usage}");
    }
    assert!(
        total["bucket_bytes"].is_u64() && total["requests_partial"] == true && usage["retainers"].is_null()
    );
    let printed = cluster.run(&["usage", "--tenant=acme"]);
    assert!(printed.contains(" ? ") && printed.contains(">= "), "{printed}");
    cluster.0.up("p101");
    let usage = usage_when("the restart", &|usage| {
        usage["total"]["history_bytes"].is_u64()
            && usage["gaps"]
                .to_string()
                .contains("pageserver-101 has counts only since")
    });
    assert_eq!(usage["total"]["requests_partial"], true);
}
