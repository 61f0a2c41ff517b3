//! `lakebed compute --standby`, which only an agent runs.

use lakebed_admin::axum::routing::put;
use lakebed_admin::axum::{Json, Router};
use lakebed_admin::{AdminServer, Health};
use lakebed_compute::ComputeConfig;
use lakebed_compute::control_plane::Named;
use lakebed_compute::sidecar::Inspect;
use lakebed_compute::standby::Warmer;
use lakebed_scratch::kept::{SAVE_LIST_PATH, WARMER_PATH};
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use super::compute_admin::AdminAddress;

/// Runs until a signal, or until the warmer cannot continue.
pub async fn run(config: ComputeConfig, named: Named, shutdown: CancellationToken) -> anyhow::Result<()> {
    let warmer = Warmer::default();
    let (inspected, limited) = (warmer.clone(), warmer.clone());
    let set_budget = move |Json(bytes): Json<u64>| async move {
        limited.set_budget(bytes);
        Json(limited.status_json())
    };
    let server = AdminServer::new(
        (|| Health::Ok, move || inspected.status_json()),
        Registry::default(),
    )
    .with_routes(Router::new().route(WARMER_PATH, put(set_budget)));
    AdminAddress::of(&config)
        .serve(server, String::new(), &[], shutdown.clone())
        .await?;
    warmer.run(config, named, shutdown).await
}

/// The route of a primary that may have a standby.
pub fn primary_routes(inspect: Inspect) -> Router {
    Router::new().route(
        SAVE_LIST_PATH,
        put(move || async move { inspect.save_prewarm_list().await }),
    )
}
