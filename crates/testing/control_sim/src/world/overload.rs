//! Slow is not failed: bursts of requests, and nodes that respond after many seconds.

use std::time::Duration;

use futures::FutureExt;
use lakebed_placement::state::FORMAT;
use lakebed_proto::metadata::REQUEST_ID;
use lakebed_proto::v1;
use tokio::time::sleep;
use tonic::{Code, Status};

use crate::agents::{AGENTS, starts};
use crate::grpc::{self, Pending};
use crate::network::Link;
use crate::site::{site, wait};
use crate::tests::scenario;
use crate::users::{self, TENANT};
use crate::{followers, nodes};

fn create(name: &str, request_id: &str) -> Pending<v1::BranchInfo> {
    rpc!(
        create_branch,
        CreateBranchRequest {
            tenant: TENANT,
            name: name,
            request_id: request_id
        }
    )
}

fn reset(name: &str, request_id: &str) -> Pending<v1::RestoreBranchResponse> {
    rpc!(
        reset_branch,
        grpc::with(
            REQUEST_ID,
            request_id,
            message!(ResetBranchRequest {
                tenant: TENANT,
                branch: name
            })
        )
    )
}

async fn start() {
    super::form(FORMAT).await;
    users::create_tenant(message!(CreateTenantRequest { name: TENANT }))
        .await
        .unwrap();
}

/// Makes a request for each branch at once, and returns the errors.
async fn each<F: Future<Output = Result<T, Status>> + Send + 'static, T: Send + 'static>(
    count: usize,
    request: fn(String) -> F,
) -> Vec<String> {
    let all =
        futures::future::join_all((0..count).map(|number| tokio::spawn(request(format!("pr-{number}")))))
            .await;
    all.into_iter()
        .filter_map(|it| Some(it.unwrap().err()?.message().to_owned()))
        .collect()
}

fn burst(count: usize, longest_ms: u64) {
    scenario(1, async move {
        start().await;
        site(|s| {
            s.network.slow = nodes::all()
                .chain(AGENTS)
                .map(|node| (node, longest_ms))
                .collect()
        });
        assert_eq!(each(count, |name| create(&name, "")).await, [""; 0]);
        assert_eq!(each(count, starts::connect).await, [""; 0]);
        assert_eq!(each(count, |name| reset(&name, &name)).await, [""; 0]);
        assert_eq!(each(count, starts::connect).await, [""; 0]);
        let notices =
            site(|s| s.operations(|view| Vec::from_iter(view.all().flat_map(|it| it.notices.clone()))));
        assert_eq!(notices, [""; 0]);
    });
}

#[test]
fn requests_finish_on_nodes_that_take_many_seconds() {
    burst(16, 12_000);
}

/// At these sizes, a request can be alone in the queue when its first wait ends.
#[test]
fn the_last_request_of_a_queue_finishes() {
    (8..10).for_each(|count| burst(count, 12_000));
}

#[test]
#[ignore = "a larger size: run ./test --full"]
fn two_hundred_requests_queue_and_finish() {
    burst(200, 3000);
}

#[test]
fn a_reset_waits_for_a_silent_agent_and_then_names_it() {
    for (silence, expected) in [(20, ""), (600, "an agent that sends no heartbeats")] {
        scenario(1, async move {
            start().await;
            create("dev", "").await.unwrap();
            starts::connect("dev".to_owned()).await.unwrap();
            site(|s| s.network.down = AGENTS.map(|agent| (Link::From(agent), Duration::MAX)).into());
            tokio::spawn(wait(silence).map(|()| site(|s| s.network.down.clear())));
            wait(6).await;
            let error = reset("dev", "1")
                .await
                .err()
                .map(|it| it.message().to_owned())
                .unwrap_or_default();
            assert!(
                error.contains(expected) && error.is_empty() == expected.is_empty(),
                "{error}"
            );
        });
    }
}

#[test]
fn a_first_start_waits_for_late_heartbeats_and_then_names_the_agent() {
    for (asked, silence, expected) in [(3, 4, ""), (6, 20, ""), (6, 600, "sends no heartbeats")] {
        scenario(1, async move {
            start().await;
            create("dev", "").await.unwrap();
            site(|s| s.network.down = AGENTS.map(|agent| (Link::From(agent), Duration::MAX)).into());
            tokio::spawn(wait(silence).map(|()| site(|s| s.network.down.clear())));
            wait(asked).await;
            let error = starts::connect("dev".to_owned()).await.err();
            let error = error.as_ref().map_or("", Status::message);
            assert!(
                error.contains(expected) && error.is_empty() == expected.is_empty(),
                "{error}"
            );
        });
    }
}

#[test]
fn one_request_id_serves_one_kind_of_request() {
    scenario(1, async {
        start().await;
        create("dev", "first").await.unwrap();
        assert_eq!(
            reset("dev", "first").await.err().map(|it| it.code()),
            Some(Code::InvalidArgument)
        );
        reset("dev", "second").await.unwrap();
        assert_eq!(
            create("other", "second").await.err().map(|it| it.code()),
            Some(Code::InvalidArgument)
        );
        let (created, reset) = tokio::join!(create("other", "third"), reset("dev", "third"));
        assert_ne!(created.is_ok(), reset.is_ok());
    });
}

#[test]
fn a_drain_waits_for_a_followers_refresh() {
    scenario(1, async {
        super::form(FORMAT).await;
        followers::create(false).await.unwrap();
        wait(15).await;
        let tenant = || site(|s| s.log.state.tenants.values().next().unwrap().clone());
        followers::refresh().await.unwrap();
        while !tenant().has_import() {
            sleep(Duration::from_millis(50)).await;
        }
        let node = tenant().shards[0].node;
        rpc!(
            drain_node,
            DrainNodeRequest {
                node_id: node.0,
                draining: true
            }
        )
        .await
        .unwrap();
        wait(30).await;
        let events = site(|s| s.log.events.clone());
        assert!(tenant().shards[0].node != node && events.contains(&"refresh".to_owned()));
        assert!(!events.contains(&"refused import".to_owned()));
    });
}
