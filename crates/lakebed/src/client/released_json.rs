//! Pins the JSON of endpoints and branches, as `--json` and the HTTP API print it. A field may be added, but not changed.

use lakebed_controller::http::{Branch, Endpoint};
use lakebed_proto::{convert, v1};
use lakebed_types::{TenantId, TimelineId};
use serde_json::{Value, json};

use super::{branch, endpoint};

const DAY_MICROS: i64 = 86_400_000_000;

/// Checks the fields that the two have in common, and those of each.
#[track_caller]
fn check(case: &str, cli: Value, http: Value) {
    let golden: Value = serde_json::from_str(include_str!("released_json.json")).unwrap();
    for (interface, actual) in [("cli", cli), ("http", http)] {
        let mut expected = golden[case]["both"].as_object().unwrap().clone();
        expected.extend(golden[case][interface].as_object().cloned().unwrap_or_default());
        for (field, value) in &expected {
            assert_eq!(
                actual.get(field),
                Some(value),
                "{field} of {case}, {interface}: {actual}"
            );
        }
    }
}

#[test]
#[allow(clippy::needless_update, reason = "a new option needs no change here")]
fn endpoints() {
    let bare = v1::EndpointInfo {
        name: "dev".into(),
        tenant_name: "acme".into(),
        branch: "main".into(),
        mode: v1::EndpointMode::Primary.into(),
        ..Default::default()
    };
    let full = v1::EndpointInfo {
        mode: v1::EndpointMode::Fixed.into(),
        lsn: 0x10,
        agent: "a1".into(),
        gateway: Some(v1::GatewayInfo {
            public_address: "gateway:5432".into(),
            domain: "example.com".into(),
            tls: true,
            ..Default::default()
        }),
        options: Some(v1::EndpointOptions {
            idle_timeout_ms: 1500,
            idle_policy: v1::IdlePolicy::Park.into(),
            settings: [("work_mem".into(), "8MB".into())].into(),
            memory_bytes: 1 << 30,
            cpu_millis: 2000,
            pool_size: 20,
            allowed_networks: vec!["10.0.0.0/8".into()],
            custom_settings: vec!["app.tenant".into()],
            admin_role: "owner".into(),
            ..Default::default()
        }),
        status: Some(v1::EndpointStatus {
            state: v1::EndpointState::Running.into(),
            awake_because: vec!["a query".into()],
            message: "a message".into(),
            notices: vec!["a notice".into()],
            connections: 3,
            starts: 4,
            started_unix_micros: DAY_MICROS,
            admin: "host:1".into(),
            replay_lsn: 0x20,
            lag_bytes: Some(0),
            lag_seconds: Some(0.25),
        }),
        ..bare.clone()
    };
    for (case, info) in [("bare endpoint", bare), ("full endpoint", full)] {
        check(case, endpoint::json_of(&info), json!(Endpoint::from(info)));
    }
}

#[test]
fn branches() {
    let bare = v1::BranchInfo {
        name: "dev".into(),
        tenant_name: "acme".into(),
        timeline: Some(convert::timeline_ref(
            TenantId([0x11; 16]),
            TimelineId([0x22; 16]),
        )),
        state: v1::BranchState::Active.into(),
        start_lsn: 0x10,
        created_unix_micros: DAY_MICROS,
        ..Default::default()
    };
    let full = v1::BranchInfo {
        parent: vec![0x33; 16].into(),
        parent_name: "main".into(),
        endpoint: "acme-dev".into(),
        detaching: true,
        protected: true,
        logical_bytes: Some(8192),
        horizon_lsn: 0x20,
        horizon_unix_micros: 2 * DAY_MICROS,
        expires_unix_micros: 3 * DAY_MICROS,
        purge_unix_micros: 4 * DAY_MICROS,
        retention: Some(v1::Retention {
            window_seconds: Some(3600),
            window_bytes: None,
        }),
        membership: Some(v1::Membership {
            current: vec![1, 2, 3],
            ..Default::default()
        }),
        ..bare.clone()
    };
    for (case, info) in [("bare branch", bare), ("full branch", full)] {
        check(case, branch::json_of(&info), json!(Branch::from(info)));
    }
}
