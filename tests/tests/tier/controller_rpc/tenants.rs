//! Creating a tenant, also when clients, controllers and nodes stop on the way.

use std::time::Duration;

use lakebed_controller::bootstrap::{
    BootstrapError, ImportSource, ImportTarget, create_tenant, create_tenant_from,
};
use lakebed_pgtest::DEADLINE;
use lakebed_proto::v1;
use lakebed_types::TenantId;
use tonic::Code;

use super::client::{new_tenant, refused, safekeeper, soon, until};
use super::{controller_settings, fresh_cluster, start};

fn create(name: &str, shards: u32) -> v1::CreateTenantRequest {
    v1::CreateTenantRequest {
        name: name.to_owned(),
        shards,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_that_is_there_is_found_and_a_different_one_refused() {
    let (_tier, api) = start(3, 1);
    let first = api.bootstrap("acme", &fresh_cluster()).await.unwrap();
    let again = api.bootstrap("acme", &fresh_cluster()).await.unwrap();
    assert!(again.existed && again.branch == first.branch);
    let other = api.controller().await.create_tenant(create("acme", 3)).await;
    refused(other, Code::AlreadyExists, "with 2 shards");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_that_its_client_left_is_thrown_away_and_done_again() {
    let (_tier, api) = start(3, 2);
    let mut controller = api.controller().await;
    let left = controller
        .create_tenant(create("acme", 0))
        .await
        .unwrap()
        .into_inner();
    let left = left.tenant.unwrap();
    assert_eq!(left.state(), v1::TenantState::Importing);
    // Its client died a moment ago, so its lease has not ended yet.
    let id = TenantId::from_slice(&left.tenant).unwrap();
    let lease = v1::AcquireLeaseRequest {
        name: format!("import-{id}"),
        holder: "the one that died".to_owned(),
        duration_ms: 300,
    };
    controller.acquire_lease(lease).await.unwrap();
    let made = api.bootstrap("acme", &fresh_cluster()).await.unwrap();
    assert_ne!(made.branch.timeline.unwrap().tenant, left.tenant);
    let gone = v1::GetTenantRequest {
        tenant: id.to_string(),
    };
    refused(
        controller.get_tenant(gone).await,
        Code::NotFound,
        "there is no tenant",
    );
    // A client that lost its lease cannot finish for somebody else.
    let late = v1::FinishImportRequest {
        tenant: id.to_string(),
        start_lsn: made.branch.start_lsn,
        last_record_start: made.branch.last_record_start,
        cluster: made.branch.cluster,
        consistent_lsn: 0,
    };
    refused(
        controller.finish_import(late).await,
        Code::NotFound,
        "there is no tenant",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_that_restarts_between_import_and_safekeepers_goes_on() {
    let (mut tier, api) = start(3, 1);
    tier.stop("s1");
    tier.stop("s2");
    tier.stop("c1");
    tier.settings.controller = controller_settings(5000);
    tier.up("c1");
    let unfinished = api.bootstrap("acme", &fresh_cluster()).await;
    let Err(BootstrapError::Controller(status)) = unfinished else {
        panic!("{unfinished:?}");
    };
    assert_eq!(status.code(), Code::DeadlineExceeded, "{status}");
    assert!(status.message().contains("on safekeeper 1"), "{status}");
    let info = api.resolve("acme", "main").await.unwrap();
    assert_eq!(info.state(), v1::BranchState::Creating);

    tier.stop("c1");
    tier.settings.controller = controller_settings(30_000);
    tier.up("c1");
    let waiting = tokio::spawn({
        let (controller, tenant) = (tier.address("c1"), new_tenant("acme"));
        async move { create_tenant(&controller, &tenant, &fresh_cluster(), DEADLINE).await }
    });
    // One more is a quorum; the third comes later.
    tier.up("s2");
    let made = soon("the tenant", waiting).await.unwrap().unwrap();
    assert_eq!(made.branch.timeline, info.timeline, "the finished import is kept");
    assert_eq!(
        api.resolve("acme", "main").await.unwrap().state(),
        v1::BranchState::Active
    );
    tier.up("s1");
    until("the third safekeeper to have the timeline", || async {
        let name = info.timeline.clone().unwrap();
        safekeeper(&tier, 1).await.get_timeline_status(name).await.ok()
    })
    .await;
}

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

/// Takes its time, and then has nothing.
struct Slow(Duration);

impl ImportSource for Slow {
    async fn import(&self, _: &ImportTarget) -> Result<v1::ImportResponse, BootstrapError> {
        tokio::time::sleep(self.0).await;
        Err(BootstrapError::Source {
            reason: "all was read".to_owned(),
            hopeless: true,
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_directory_may_take_longer_than_everything_else() {
    let (tier, _) = start(3, 1);
    let patience = Duration::from_secs(15);
    let (controller, tenant, source) = (tier.address("c1"), new_tenant("acme"), Slow(patience));
    let made = create_tenant_from(&controller, &tenant, &source, patience).await;
    let error = made.unwrap_err().to_string();
    assert_eq!(error, "all was read");
}
