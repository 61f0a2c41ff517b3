//! Requests that collide.

use lakebed_proto::v1;
use tonic::Code;

use super::client::refused;
use super::start;

fn text(text: &str) -> String {
    text.to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_has_one_holder_and_outlives_a_restart() {
    let (mut tier, api) = start(0, 0);
    let lease = |holder| v1::AcquireLeaseRequest {
        name: text("compute-main"),
        holder: text(holder),
        duration_ms: 3_600_000,
    };
    api.controller().await.acquire_lease(lease("a")).await.unwrap();
    tier.stop("c1");
    tier.up("c1");
    let mut controller = api.controller().await;
    refused(
        controller.acquire_lease(lease("b")).await,
        Code::FailedPrecondition,
        "held by 'a'",
    );
    controller.acquire_lease(lease("a")).await.unwrap();
    let release = v1::ReleaseLeaseRequest {
        name: text("compute-main"),
        holder: text("a"),
    };
    controller.release_lease(release).await.unwrap();
    controller.acquire_lease(lease("b")).await.unwrap();
}
