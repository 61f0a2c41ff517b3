use lakebed_types::{TenantId, TimelineId};

use super::*;

/// Lets a call begin, and drops it where it waits.
async fn give_up_at_once<T>(call: impl Future<Output = T>) {
    tokio::select! {
        biased;
        _ = call => panic!("it did not have to wait"),
        () = std::future::ready(()) => {}
    }
}

pub(super) async fn soon(holds: impl Fn() -> bool) {
    let wait = async {
        while !holds() {
            tokio::task::yield_now().await;
        }
    };
    let patience = Duration::from_secs(60);
    tokio::time::timeout(patience, wait).await.expect("it goes on");
}

pub(super) fn request() -> v1::CreateSafekeeperTimelineRequest {
    v1::CreateSafekeeperTimelineRequest {
        start_lsn: 3 << 24,
        cluster: Some(v1::ClusterIdentity {
            system_identifier: 7,
            postgres_major: 16,
            wal_segment_bytes: 1 << 24,
            ..Default::default()
        }),
        membership: Some(v1::Membership {
            generation: 1,
            current: vec![1],
            ..Default::default()
        }),
        ..Default::default()
    }
}

#[tokio::test]
async fn whoever_gave_up_waiting_for_a_timeline_finds_it_made() {
    let home = tempfile::tempdir().unwrap();
    let config = serde_json::json!({"data_dir": home.path(), "listen": "127.0.0.1:0", "node_id": 1});
    let config = serde_json::from_value(config).unwrap();
    let safekeeper = Safekeeper::open(config).await.unwrap();
    let name = (TenantId([7; 16]), TimelineId([8; 16]));
    let request = request();
    give_up_at_once(safekeeper.create(name, request.clone(), Admission::default())).await;
    soon(|| safekeeper.directory(name).exists()).await;
    let timeline = safekeeper
        .create(name, request.clone(), Admission::default())
        .await
        .unwrap();
    assert!(timeline.working.is_some());

    give_up_at_once(safekeeper.delete(name, Epoch::ORIGINAL, Admission::default())).await;
    soon(|| !safekeeper.directory(name).exists()).await;
    let timeline = safekeeper
        .create(name, request, Admission::default())
        .await
        .unwrap();
    assert_eq!(timeline.view().borrow().stopped, None);
    assert!(safekeeper.directory(name).exists());
}
