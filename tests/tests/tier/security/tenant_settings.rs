//! A tenant's settings change together or not at all, and both of its JSON shapes stay as released.

use lakebed_tests::deployment::Deployment;
use serde_json::json;

use super::{Token, assert_fails, https, settings, token};

#[test]
fn settings_change_together_or_not_at_all() {
    const PATH: &str = "/v1/tenants/acme";
    let mut cluster = Deployment::start(settings(3, 1), &["s1", "p101"]);
    cluster.create_tenant("acme", 1);
    let leader = cluster.leader();
    let mut others = cluster.controllers().into_iter();
    let follower = others.find(|name| *name != leader).unwrap();
    let admin = token(&cluster, "alice --role admin");
    let manager = token(&cluster, "ci --role tenant-admin --for acme");
    let get = || https(&cluster, &follower, ("GET", PATH), &admin.curl(), None).1;
    let patch =
        |token: &Token, body: &str| https(&cluster, &follower, ("PATCH", PATH), &token.curl(), Some(body)).0;

    let before = get();
    let shape = json!({
        "id": before["id"], "name": "acme", "state": "active", "postgres_version": 15,
        "shards": [{ "index": 0, "node": 101, "secondary": null, "generation": 1, "attached": true }],
        "splitting_into": null, "retention": { "seconds": 604800, "bytes": null },
        "images": { "deltas": null, "bytes": null }, "protected": false, "secondaries": false,
        "encryption": null, "restorable_until": null,
    });
    assert_eq!(before, shape);
    let shape = json!({
        "tenant": before["id"], "name": "acme", "state": "active", "protected": false, "encryption": null,
        "restorable_until": null, "secondaries": null, "attached": [true], "shards": 1, "split_into": null,
        "former_shards": 0, "pageservers": [101], "window": "7d", "window_seconds": 604800, "window_bytes": null,
        "images_after": "as configured", "image_deltas": null, "image_bytes": null,
    });
    assert_eq!(cluster.json(&["tenant", "list"]), [shape]);

    // A tenant's admin may change only the retention.
    let both = r#"{"retention": {"seconds": 60}, "protected": true}"#;
    assert_eq!(patch(&manager, both), 403);
    for other in ["--secondaries=on", "--image-deltas=9"] {
        let command = format!("tenant set acme --window=1h {other}");
        assert_fails(manager.run(&cluster, &command), "needs the role admin");
    }
    assert_eq!(
        patch(&admin, r#"{"images": {"deltas": 0}, "protected": true}"#),
        422
    );
    assert_eq!(get(), before);

    // Concurrent changes to the two limits of one setting are all kept.
    let limits = [
        ("retention", "seconds"),
        ("retention", "bytes"),
        ("images", "deltas"),
        ("images", "bytes"),
    ];
    for value in 5000..5003 {
        std::thread::scope(|scope| {
            for (setting, limit) in limits {
                let (body, admin) = (json!({ setting: { limit: value } }).to_string(), &admin);
                scope.spawn(move || assert_eq!(patch(admin, &body), 200));
            }
        });
        let tenant = get();
        assert!(
            limits
                .iter()
                .all(|(setting, limit)| tenant[setting][limit] == value),
            "{tenant}"
        );
    }

    assert_eq!(patch(&manager, r#"{"retention": {"bytes": 1048576}}"#), 200);
    assert_eq!(patch(&admin, both), 200);
    cluster.run(&["tenant", "set", "acme", "--image-deltas=9", "--secondaries=on"]);
    cluster.stop(&leader);
    let after = &cluster.json(&["tenant", "list"])[0];
    let fields = [
        "window_seconds",
        "window_bytes",
        "protected",
        "image_deltas",
        "secondaries",
    ];
    assert_eq!(
        json!(fields.map(|field| &after[field])),
        json!([60, 1048576, true, 9, [null]])
    );
    // The new leader knows the release of the stopped one.
    cluster.run(&["tenant", "set", "acme", "--window=1h", "--secondaries=off"]);
}
