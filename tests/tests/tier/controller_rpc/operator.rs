//! What an operator sees of a controller.

use lakebed_pgtest::{free_port, wait_until};
use lakebed_proto::v1;
use lakebed_tests::deployment::{Deployment, Settings};

use super::client::Api;

/// Starts `c7` alone.
fn start(settings: &str) -> (Deployment, Api) {
    let mut tier = Deployment::new(Settings {
        controllers: 1,
        controller: format!("raft_tick_ms = 20\n{settings}"),
        ..Settings::default()
    });
    tier.up("c7");
    let api = Api::new(tier.address("c7"));
    (tier, api)
}

fn registration() -> v1::RegisterNodeRequest {
    v1::RegisterNodeRequest {
        node_id: 1,
        role: v1::NodeRole::Safekeeper.into(),
        address: format!("127.0.0.1:{}", free_port()),
        incarnation: 1,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn health_status_and_metrics_tell_what_is_known() {
    let (mut tier, api) = start("");
    let node = registration();
    api.controller().await.register_node(node.clone()).await.unwrap();
    let controller = tier.process("c7");
    assert_eq!(controller.health().0, 200);
    let status = controller.status();
    assert_eq!(status["leader_id"], 7);
    assert_eq!(status["state"]["nodes"]["1"]["address"], node.address);
    wait_until("the metrics to follow", || {
        controller.metrics().contains("controller_nodes 1\n")
    });
    tier.stop("c7");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_that_cannot_write_any_more_ends_so_that_it_is_started_again() {
    let (mut tier, api) = start("snapshot_every_entries = 1");
    let mut client = api.controller().await;

    // It finds no place for its next snapshot.
    let (raft, aside) = (tier.path("c7/raft"), tier.path("c7/aside"));
    std::fs::rename(&raft, &aside).unwrap();
    let _ = client.register_node(registration()).await;
    let mut ended = tier.take("c7");
    assert!(!ended.wait().success());
    assert!(ended.log().contains("the raft member stopped"), "{}", ended.log());

    std::fs::rename(&aside, &raft).unwrap();
    tier.up("c7");
    wait_until("it to lead", || tier.process("c7").health().0 == 200);
    tier.stop("c7");
}
