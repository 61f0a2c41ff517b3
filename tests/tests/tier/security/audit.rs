//! What people do with tokens, and how it is recorded.

use std::fs;
use std::path::Path;

use lakebed_pgtest::wait_until;
use lakebed_tests::deployment::Deployment;
use serde_json::Value;

use super::{assert_fails, https, settings, token};

fn text_below(directory: &Path) -> String {
    let entries = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    entries
        .map(|path| {
            if path.is_dir() {
                text_below(&path)
            } else {
                String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
            }
        })
        .collect()
}

#[test]
fn changes_and_refusals_are_recorded_without_secrets_and_outlive_the_controllers() {
    let mut cluster = Deployment::start(settings(3, 1), &["s1", "p101"]);
    cluster.create_tenant("acme", 1);
    let leader = cluster.leader();
    let follower = cluster
        .controllers()
        .into_iter()
        .find(|name| *name != leader)
        .unwrap();
    let alice = token(&cluster, "alice --role admin");
    assert_eq!(
        https(
            &cluster,
            &follower,
            ("POST", "/v1/tenants"),
            &alice.curl(),
            Some(r#"{"name": "other", "shards": 1}"#)
        )
        .0,
        201
    );
    let ci = token(&cluster, "ci --role tenant-admin --for acme");
    ci.run(&cluster, "branch create acme/dev").unwrap();
    ci.run(&cluster, "config set acme/dev primary_conninfo=password=hunter2")
        .unwrap();
    assert!(
        ci.run(&cluster, "config show acme/dev")
            .unwrap()
            .contains("hunter2")
    );
    assert_fails(ci.run(&cluster, "branch create acme/dev"), "already exists");
    assert_fails(
        ci.run(&cluster, "branch create other/dev"),
        "limited to another tenant",
    );
    assert_fails(
        ci.run(&cluster, "token create boss --role admin"),
        "needs the role admin",
    );
    assert_fails(ci.run(&cluster, "node list"), "whole cluster");
    assert_fails(
        token(&cluster, "eve --role viewer").run(&cluster, "config show acme/dev"),
        "permission denied",
    );
    assert!(!ci.run(&cluster, "tenant list").unwrap().contains("other"));
    let detach = https(
        &cluster,
        &follower,
        ("POST", "/v1/tenants/acme/branches/dev/detach"),
        &ci.curl(),
        None,
    );
    assert_eq!(detach.0, 202, "{}", detach.1);
    let operation = format!("/v1/operations/{}", detach.1["id"].as_str().unwrap());
    wait_until("the detach", || {
        https(&cluster, &follower, ("GET", &operation), &ci.curl(), None).1["state"] == "done"
    });
    assert_eq!(
        https(
            &cluster,
            &follower,
            ("DELETE", "/v1/tenants/acme"),
            &ci.curl(),
            None
        )
        .0,
        403
    );
    cluster.refuses(&["token", "revoke", &ci.secret], "no unexpired token has this ID");

    let seen_by_ci = ci.run(&cluster, "audit").unwrap();
    assert!(
        seen_by_ci.contains("DetachBranch") && !seen_by_ci.contains("other"),
        "{seen_by_ci}"
    );
    cluster.run(&["token", "revoke", &ci.id]);
    wait_until("the revocation", || {
        ci.run(&cluster, "tenant list")
            .is_err_and(|error| error.contains("was revoked"))
    });

    let everything = |cluster: &Deployment| cluster.json(&["audit", "--limit=1000"]);
    let before = everything(&cluster);
    let (by_ci, by_alice) = (format!("token:ci/{}", ci.id), format!("token:alice/{}", alice.id));
    for (who, action, details, result) in [
        ("controllers", "RegisterNode", "node_id=101", "ok"),
        ("certificate:admin/test", "CreateTenant", "acme", "ok"),
        (&by_alice, "CreateTenant", "other", "ok"),
        (&by_ci, "CreateBranch", "dev", "ok"),
        (&by_ci, "CreateBranch", "dev", "failed: "),
        (&by_ci, "ChangeSettings", "primary_conninfo", "ok"),
        (&by_ci, "CreateToken", "boss", "refused: "),
        (&by_ci, "DetachBranch", "dev", "ok"),
        (&by_ci, "DELETE /v1/tenants/{tenant}", "acme", "refused: "),
        ("certificate:admin/test", "CreateToken", "ci", &ci.id),
        ("certificate:admin/test", "RevokeToken", &ci.id, "ok"),
        ("unknown", "ListTenants", "", "refused: token"),
    ] {
        let has = |record: &Value, field: &str, text| {
            record[field]
                .as_str()
                .is_some_and(|value| value.contains::<&str>(text))
        };
        let is_it = |record: &Value| {
            record["who"] == who
                && record["action"] == action
                && has(record, "details", details)
                && has(record, "result", result)
        };
        assert!(
            before.iter().any(is_it),
            "{who} {action} {details} {result}: {before:#?}"
        );
    }

    // Enough for an archive.
    for _ in 0..64 {
        cluster.run(&["tenant", "protect", "acme"]);
    }
    wait_until("an archive", || cluster.path("objects/audit").exists());
    // It changes nothing else, and is too new for an archive.
    cluster.refuses(&["tenant", "protect", "the-last-one"], "no tenant");
    let in_store = || {
        ["objects/audit", "objects/control"]
            .map(|name| text_below(&cluster.path(name)))
            .concat()
    };
    wait_until("the newest record to be stored", || {
        in_store().contains("the-last-one")
    });
    let logs: String = ["c1", "c2", "c3", "s1", "p101"]
        .map(|name| cluster.process(name).log())
        .concat();
    let stored = ["c1", "objects/audit", "objects/control"]
        .map(|name| text_below(&cluster.path(name)))
        .concat();
    for secret in ["hunter2", &ci.secret, &alice.secret] {
        assert!(!logs.contains(secret) && !stored.contains(secret), "{secret}");
    }
    cluster.run(&["scrub", &cluster.store()]);

    for name in cluster.controllers() {
        cluster.destroy(&name);
    }
    crate::disaster::forget_pulse(&cluster);
    for name in cluster.controllers() {
        cluster.up(&name);
    }
    cluster.wait_for("the nodes to report", |status| {
        status["problems"].to_string().contains("lakebed recover")
    });
    cluster.run(&["recover", "--from", &cluster.store()]);
    let after = everything(&cluster);
    assert_eq!(after[..before.len()], before);
    assert_eq!(
        after
            .iter()
            .filter(|record| record["action"] == "ProtectTenant")
            .count(),
        65
    );
    assert!(after.iter().any(|record| record["action"] == "Recover"));
    alice.run(&cluster, "tenant list").unwrap();
    assert_fails(ci.run(&cluster, "tenant list"), "was revoked");
}
