//! Nodes that come, restart, move and lose their disks.

use lakebed_pgtest::{free_port, wait_until};
use lakebed_proto::v1;
use lakebed_tests::deployment::Deployment;

use super::client::{safekeeper, until};
use super::{fresh_cluster, start};

/// Restarts `p11`, and waits until the new process has registered.
fn restart_pageserver(tier: &mut Deployment) {
    let incarnation =
        |tier: &Deployment| tier.process("c1").status()["state"]["nodes"]["11"]["incarnation"].clone();
    let before = incarnation(tier);
    assert!(!before.is_null());
    tier.stop("p11");
    tier.up("p11");
    wait_until("the new process to register", || incarnation(tier) != before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_pageserver_gets_its_shards_back_at_the_next_generation() {
    let (mut tier, api) = start(3, 1);
    let main = api.bootstrap("acme", &fresh_cluster()).await.unwrap().branch;
    assert!(main.shards.iter().all(|shard| shard.generation == 1));
    restart_pageserver(&mut tier);
    let main = api.resolve("acme", "main").await.unwrap();
    assert!(
        main.shards.iter().all(|shard| shard.generation == 2),
        "{:?}",
        main.shards
    );
    // It serves the timeline, and takes a new one.
    api.branch("acme", "child", None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_at_another_address_is_called_there() {
    let (mut tier, api) = start(3, 1);
    let main = api.bootstrap("acme", &fresh_cluster()).await.unwrap().branch;
    let nowhere = format!("127.0.0.1:{}", free_port());
    tier.settings.node = format!("advertise = '{nowhere}'");
    restart_pageserver(&mut tier);
    until("the obstacle to be told", || async {
        let status = api
            .controller()
            .await
            .get_status(v1::GetControllerStatusRequest::default())
            .await;
        let waiting = status.unwrap().into_inner().waiting_for;
        waiting
            .iter()
            .any(|text| text.contains(&format!("pageserver 11: cannot connect to {nowhere}")))
            .then_some(())
    })
    .await;
    tier.settings.node.clear();
    restart_pageserver(&mut tier);
    let child = api.branch("acme", "child", None).await.unwrap();
    assert!(
        child.shards.iter().all(|shard| shard.generation == 3),
        "{:?}",
        child.shards
    );
    assert_eq!(
        child.shards[0].node.as_ref().unwrap().address,
        tier.address("p11")
    );
    assert_eq!(child.start_lsn, main.start_lsn);
    until("nothing to be waited for", || async {
        let status = api
            .controller()
            .await
            .get_status(v1::GetControllerStatusRequest::default())
            .await;
        status.unwrap().into_inner().waiting_for.is_empty().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_safekeeper_keeps_its_wal_when_the_one_that_it_replaces_leaves() {
    let (mut tier, api) = start(3, 1);
    let main = api.bootstrap("acme", &fresh_cluster()).await.unwrap().branch;
    // Its disk is lost, and its machine runs safekeeper 4 now.
    tier.stop("s1");
    tier.reuse_address("s4", "s1");
    tier.add(&["s4"]);
    let change = v1::ChangeSafekeepersRequest {
        tenant: "acme".to_owned(),
        safekeepers: vec![2, 3, 4],
        ..Default::default()
    };
    let mut controller = api.controller().await;
    controller.change_safekeepers(change).await.unwrap();
    // What the branch's proposer would report.
    let caught_up = v1::ReportCaughtUpRequest {
        timeline: main.timeline.clone(),
        attempt: 1,
    };
    controller.report_caught_up(caught_up).await.unwrap();
    for generation in [2, 3] {
        let settled = v1::ReportSettledRequest {
            timeline: main.timeline.clone(),
            generation,
        };
        controller.report_settled(settled).await.unwrap();
    }
    let lost = v1::DrainSafekeeperRequest {
        node_id: 1,
        draining: true,
        lost: true,
    };
    until("the loss to be believed", || async {
        let mut controller = api.controller().await;
        controller.drain_safekeeper(lost).await.ok()
    })
    .await;
    until("the change to be over", || async {
        let request = v1::GetSafekeepersRequest {
            tenant: "acme".to_owned(),
            branch: String::new(),
        };
        let info = api.controller().await.get_safekeepers(request).await;
        let info = info.unwrap().into_inner();
        (info.settled && info.safekeepers.iter().all(|node| !node.leaving && node.created)).then_some(())
    })
    .await;
    let kept = safekeeper(&tier, 4)
        .await
        .get_timeline_status(main.timeline.unwrap())
        .await;
    assert!(kept.is_ok(), "{kept:?}");
}
