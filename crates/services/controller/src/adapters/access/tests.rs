//! Pins who may call what, and what is audited. `LAKEBED_UPDATE_GOLDEN=1` rewrites the files; review their diff.

use std::fs;

use lakebed_proto::access::Rpc;
use lakebed_proto::v1;
use prost::Message;
use prost::encoding::{string, uint64};

use super::*;

pub(crate) fn assert_golden(name: &str, mut lines: Vec<String>) {
    let path = format!("{}/src/adapters/access/{name}", env!("CARGO_MANIFEST_DIR"));
    lines.sort();
    if std::env::var_os("LAKEBED_UPDATE_GOLDEN").is_some() {
        fs::write(&path, lines.join("\n") + "\n").unwrap();
    }
    let golden = fs::read_to_string(&path).unwrap();
    for (line, expected) in lines.iter().zip(golden.lines()) {
        assert_eq!(line, expected, "{path}");
    }
    assert_eq!(lines.len(), golden.lines().count(), "{path}");
}

async fn inspect(rule: Rule, message: &[u8]) -> Result<Call, Status> {
    let body = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    let request = Request::new(body.into());
    Ok(rule.inspect(request, MAX_REQUEST_BYTES).await?.1)
}

/// A request with every field set: a string to `f://NUMBER`, a number to 1, a message to its default.
async fn full_request(rule: Rule) -> Vec<u8> {
    let mut message = Vec::new();
    for field in 1..=20 {
        let mut candidates = [Vec::new(), Vec::new(), Vec::new()];
        uint64::encode(field, &1, &mut candidates[0]);
        string::encode(field, &format!("f://{field}"), &mut candidates[1]);
        string::encode(field, &String::new(), &mut candidates[2]);
        for candidate in candidates {
            if inspect(rule, &candidate).await.is_ok() {
                message.extend(candidate);
                break;
            }
        }
    }
    message
}

#[tokio::test]
async fn endpoint_options_are_audited_without_the_values_of_settings() {
    let request = v1::UpdateEndpointRequest {
        name: "e".to_owned(),
        change: Some(v1::EndpointChange {
            set: [("primary_conninfo".to_owned(), "password=secret".to_owned())].into(),
            pool_size: Some(0),
            allowed_networks: Some(Default::default()),
            ..Default::default()
        }),
    };
    let call = inspect(Rpc::UpdateEndpoint.rule(), &request.encode_to_vec()).await;
    assert_eq!(
        call.unwrap().details,
        r#"name="e" set=["primary_conninfo"] pool_size=0 allowed_networks=[]"#
    );
}

#[tokio::test]
async fn rpcs_keep_their_rules() {
    let (mut service, mut lines) = ("", Vec::new());
    let schemas = [
        include_str!("../../../../../../proto/controller.proto"),
        include_str!("../../../../../../proto/lake.proto"),
        include_str!("../../../../../../proto/branch_import.proto"),
        include_str!("../../../../../../proto/upgrade.proto"),
        include_str!("../../../../../../proto/unknown.proto"),
        include_str!("../../../../../../proto/branches.proto"),
        include_str!("../../../../../../proto/operations.proto"),
        include_str!("../../../../../../proto/follow.proto"),
        include_str!("../../../../../../proto/platform.proto"),
        include_str!("../../../../../../proto/endpoint_policy.proto"),
        include_str!("../../../../../../proto/history.proto"),
        include_str!("../../../../../../proto/sessions.proto"),
        include_str!("../../../../../../proto/limits.proto"),
        include_str!("../../../../../../proto/accounting.proto"),
        include_str!("../../../../../../proto/deletion.proto"),
        include_str!("../../../../../../proto/kept_files.proto"),
        include_str!("../../../../../../proto/branch_tokens.proto"),
    ];
    for line in schemas.into_iter().flat_map(str::lines) {
        match line.trim().split([' ', '(']).collect::<Vec<_>>()[..] {
            ["service", name, ..] => service = name,
            _ if service == "ComputeLimits" => {}
            [
                "rpc",
                "ProbeReader" | "PrepareLogin" | "ConfirmRevocations" | "YieldCompute",
                ..,
            ] => {}
            // Agents serve the steps of an upgrade, and pageservers the trims.
            ["rpc", method, ..]
                if ![
                    "ComputeSessions",
                    "ComputePlatforms",
                    "UpgradeSteps",
                    "FeedSteps",
                    "FeedTasks",
                    "Meters",
                    "ShardInventories",
                    "TimelineTrims",
                ]
                .contains(&service) =>
            {
                let path = format!("/lakebed.v1.{service}/{method}");
                let rule = rule(&path).expect(method);
                let forwarding = Rpc::from_path(&path).unwrap().forwarding();
                lines.push(format!("{method} audit={:?} {forwarding:?}", rule.audit));
                for (kind, message) in [("empty", Vec::new()), ("full", full_request(rule).await)] {
                    let call = inspect(rule, &message).await.unwrap();
                    let roles = call.roles.unwrap_or(rule.roles);
                    lines.push(format!(
                        "{method} {kind}: {roles:?} {:?} <{}>",
                        call.subject, call.details
                    ));
                }
            }
            _ => {}
        }
    }
    assert_golden("rpcs.golden", lines);
    assert!(rule("/lakebed.v1.Controller/GetAnything").is_none());
}

#[test]
fn a_change_of_settings_is_audited_under_the_released_names() {
    let details = r#"tenant="a image_" window_bytes=5 protected=false"#;
    assert_eq!(
        super::audited_actions("UpdateTenant", details),
        ["SetRetention", "ProtectTenant"]
    );
    assert_eq!(
        super::audited_actions("ProtectBranch", details),
        ["ProtectBranch"]
    );
}

#[test]
fn a_request_id_is_short_and_ascii() {
    let read = |id: &str| {
        let request = lakebed_control_client::operations::with_request_id((), id);
        request
            .and_then(|request| request_id(&request))
            .map_err(|status| status.code())
    };
    assert_eq!(read(""), Ok(None));
    assert_eq!(read(&"a".repeat(255)), Ok(Some("a".repeat(255))));
    for id in [&"a".repeat(256), "é", "a\nb"] {
        assert_eq!(read(id), Err(Code::InvalidArgument), "{id}");
    }
}
