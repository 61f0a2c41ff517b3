//! `PUT /v1/limits` of a compute, through which its agent sets the limits and learns their usage.

use lakebed_admin::axum::routing::put;
use lakebed_admin::axum::{Json, Router};
use lakebed_compute::limits::Limits;
use serde::Deserialize;

/// 0 is no limit.
#[derive(Deserialize)]
struct Wanted {
    database_bytes: u64,
    local_disk_bytes: u64,
}

/// The route.
pub fn routes(limits: Limits) -> Router {
    let set = move |Json(wanted): Json<Wanted>| async move {
        limits.set(wanted.database_bytes, wanted.local_disk_bytes);
        Json(limits.status_json())
    };
    Router::new().route("/v1/limits", put(set))
}
