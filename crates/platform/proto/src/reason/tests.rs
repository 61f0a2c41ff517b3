use bytes::BytesMut;
use lakebed_types::{NodeId, TenantId, TimelineId};
use tonic::Request;

use super::*;
use crate::frame::{self, Frame};
use crate::v1;

const FULL: &str = "writing pg_control: No space left on device (os error 28)";

async fn send(status: Status, is_current: bool) -> Status {
    let response = match is_current {
        true => announce(status.into_http()).await,
        false => status.into_http(),
    };
    Status::from_header_map(response.headers()).unwrap()
}

#[tokio::test]
async fn only_the_text_of_an_older_peer_has_a_meaning() {
    for (text, reason) in [
        (FULL, Reason::HostFailure),
        (
            "the tenant's encryption key is revoked: Permission denied (os error 13)",
            Reason::KeyRevoked,
        ),
        (
            "the branch of endpoint a is being created or restored",
            Reason::BranchNotReady,
        ),
        (
            "this safekeeper is shutting down: try again later",
            Reason::ShuttingDown,
        ),
        ("`spec` is not the JSON of a job", Reason::UnsupportedSpec),
        ("the new branch is not started, because", Reason::UnsafeToStart),
        (
            "could not map anonymous shared memory: Cannot allocate memory",
            Reason::Unspecified,
        ),
    ] {
        for (status, is_current, expected) in [
            (Status::aborted(text), false, reason),
            (Status::aborted(text), true, Reason::Unspecified),
            (reason.status(Code::Aborted, "€".repeat(1000)), true, reason),
            (
                Reason::DrainBlocked.status(Code::Aborted, text),
                false,
                Reason::DrainBlocked,
            ),
            (
                Status::with_details(Code::Aborted, text, "unknown".into()),
                false,
                Reason::Unspecified,
            ),
        ] {
            let received = send(status.clone(), is_current).await;
            assert_eq!(Reason::received(&received), expected, "{status:?}");
            let passed_on = send(relayed(received), true).await;
            assert_eq!(Reason::received(&passed_on), expected, "{status:?}");
            assert_eq!(
                (passed_on.code(), passed_on.message()),
                (status.code(), status.message())
            );
        }
    }
}

#[tokio::test]
async fn the_end_of_a_stream_has_its_reason() {
    for (status, current, older) in [
        (
            Reason::ShuttingDown.status(Code::Unavailable, "bye"),
            Reason::ShuttingDown,
            Reason::Unspecified,
        ),
        (
            Status::unavailable("shutting down"),
            Reason::Unspecified,
            Reason::ShuttingDown,
        ),
    ] {
        let (mut bytes, mut inbound) = (BytesMut::new(), Inbound::default());
        frame::put_end(&status, &mut bytes);
        inbound.read(&mut &bytes[..]).await.unwrap();
        let Some(Frame::<()>::End(end)) = inbound.next().unwrap() else {
            panic!("no end")
        };
        assert_eq!(end.reason, status.message());
        assert_eq!(Reason::of_stream_end(&inbound, &end), current);
        assert_eq!(Reason::of_stream_end(&Inbound::default(), &end), older);
    }
}

#[test]
fn a_heartbeat_of_any_size_reports_failures_of_the_host() {
    let on_host = |request| {
        let reasons = Heartbeat::decode(request).reasons.into_iter();
        Vec::from_iter(
            reasons
                .filter(|(_, reason)| reason.may_be_host())
                .map(|(name, _)| name),
        )
    };
    let mut heartbeat = Heartbeat::default();
    heartbeat
        .request
        .endpoints
        .extend((0..10_000).map(|number| v1::EndpointReport {
            name: number.to_string(),
            status: Some(v1::EndpointStatus {
                state: v1::EndpointState::Failed.into(),
                message: if number == 7 { FULL } else { "" }.to_owned(),
                ..Default::default()
            }),
        }));
    assert_eq!(on_host(Request::new(heartbeat.request.clone())), ["7"]);
    assert!(on_host(heartbeat.clone().encode()).is_empty());
    heartbeat
        .reasons
        .extend((10..9999).map(|number| (number.to_string(), Reason::KeyRevoked)));
    heartbeat.reasons.insert("9999".to_owned(), Reason::HostFailure);
    let request = heartbeat.encode();
    assert!(request.metadata().clone().into_headers()[crate::metadata::REPORT_REASONS].len() < 6 << 10);
    assert_eq!(on_host(request), ["9999"]);
}

#[test]
fn lines_of_a_status_are_selected_by_their_labels() {
    let (tenant, timeline) = (TenantId([1; 16]), TimelineId([2; 16]));
    let quoting = format!("attach shard 3 of {tenant}/{timeline}");
    let status = v1::ControllerStatus {
        waiting_for: vec![quoting.clone(), "labelled".to_owned()],
        ..Default::default()
    };
    let label =
        v1::StatusLabel::new(Reason::AttachingShard, Some(NodeId(3))).with_tenant(tenant, Some(timeline));
    let labels = v1::StatusLabels {
        waiting_for: [(1, label)].into(),
        ..Default::default()
    };
    let (tenant, timeline) = (tenant.to_string(), timeline.to_string());
    for (labels, expected) in [(Some(labels), "labelled"), (None, quoting.as_str())] {
        let received = LabelledStatus::decode(LabelledStatus::encode(status.clone(), labels));
        for topic in [
            Topic::Tenant(&tenant),
            Topic::Timeline(&timeline),
            Topic::Node(3),
            Topic::Reason(Reason::AttachingShard),
        ] {
            assert_eq!(received.waiting_for(&[topic]), [expected], "{topic:?}");
            assert!(received.waiting_for(&[topic, Topic::Node(4)]).is_empty());
        }
    }
}
