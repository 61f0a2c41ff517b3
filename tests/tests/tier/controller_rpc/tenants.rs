//! Creating a tenant from a real data directory, and deleting it from real nodes.

use std::time::Duration;

use lakebed_controller::bootstrap::create_tenant;
use lakebed_proto::v1;
use tonic::Code;

use super::client::{new_tenant, refused, safekeeper, until};
use super::{fresh_cluster, start};

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_is_deleted_with_its_branches_and_its_name_is_free() {
    let (tier, api) = start(3, 1);
    let made = api.bootstrap("acme", &fresh_cluster()).await.unwrap();
    api.branch("acme", "child", None).await.unwrap();
    let mut controller = api.controller().await;
    let delete = v1::DeleteTenantRequest {
        tenant: "acme".to_owned(),
        ..Default::default()
    };
    controller.delete_tenant(delete).await.unwrap();
    until("the tenant to be gone", || async {
        let ask = v1::GetTenantRequest {
            tenant: "acme".to_owned(),
        };
        let asked = api.controller().await.get_tenant(ask).await;
        asked.err().filter(|status| status.code() == Code::NotFound)
    })
    .await;
    let name = made.branch.timeline.clone().unwrap();
    let asked = safekeeper(&tier, 1).await.get_timeline_status(name).await;
    refused(asked, Code::NotFound, "no timeline");
    let again = api.bootstrap("acme", &fresh_cluster()).await.unwrap();
    assert_ne!(again.branch.timeline, made.branch.timeline);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_is_no_fresh_cluster_is_refused() {
    let (tier, api) = start(3, 1);
    let copy = tempfile::tempdir().unwrap();
    let error = api.bootstrap("acme", copy.path()).await.unwrap_err().to_string();
    assert!(error.contains("pg_control"), "{error}");
    let mut cluster = lakebed_pgtest::Cluster::init();
    cluster.start(&[]);
    let error = api
        .bootstrap("acme", &cluster.data_dir())
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("not shut down"), "{error}");
    cluster.stop(lakebed_pgtest::Stop::Clean);
    std::os::unix::fs::symlink("/tmp", cluster.data_dir().join("pg_tblspc/16400")).unwrap();
    let error = api
        .bootstrap("acme", &cluster.data_dir())
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("pg_tblspc/16400 cannot be imported"), "{error}");
    // Nothing half-made is in the way.
    let patience = Duration::from_secs(60);
    create_tenant(
        &tier.address("c1"),
        &new_tenant("acme"),
        &fresh_cluster(),
        patience,
    )
    .await
    .unwrap();
}
