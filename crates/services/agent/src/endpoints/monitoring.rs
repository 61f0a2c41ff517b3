//! Monitoring of an agent and its computes. Their admin services are local, so the agent passes scrapes on.

use std::sync::Arc;
use std::time::Duration;

use lakebed_admin::ApiError;
use lakebed_admin::axum::Router;
use lakebed_admin::axum::extract::{Path, RawQuery, State};
use lakebed_admin::axum::http::header;
use lakebed_admin::axum::response::{IntoResponse, Response};
use lakebed_admin::axum::routing::get;
use lakebed_admin::error::ErrorCode;
use lakebed_admin::vitals::Process;

use super::Agent;
use super::run::Run;

const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);

impl Agent {
    /// What there is to measure in the process of this agent.
    pub fn process(&self) -> Process {
        Process {
            version: self.info.version.clone(),
            data_dir: Some(self.computes.common.directory.clone()),
            runs_postgres: true,
            has_heartbeats: true,
            ..Process::default()
        }
    }

    /// `GET /metrics/computes/ENDPOINT`, for its admin service. It wakes nothing.
    pub fn metrics_routes(self: &Arc<Self>) -> Router {
        Router::new()
            .route("/metrics/computes/{endpoint}", get(scrape))
            .with_state(self.clone())
    }
}

async fn scrape(
    State(agent): State<Arc<Agent>>,
    Path(endpoint): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    let run = agent.run_of(&endpoint).ok_or_else(|| {
        ApiError::new(
            ErrorCode::NotFound,
            format!("endpoint {endpoint} is not running on this agent"),
        )
    })?;
    fetch(&run, &format!("/metrics?{}", query.unwrap_or_default()))
        .await
        .map_err(|error| {
            ApiError::new(
                ErrorCode::Unavailable,
                format!("cannot scrape endpoint {endpoint}: {error:#}"),
            )
        })
}

async fn fetch(run: &Run, path: &str) -> anyhow::Result<Response> {
    let (status, body) = run.process.admin_get(path, SCRAPE_TIMEOUT).await?;
    // A compute runs as the user of Postgres, so it is not trusted to choose what a browser would render.
    let format = match body.ends_with(b"# EOF\n") {
        true => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        false => "text/plain; version=0.0.4; charset=utf-8",
    };
    Ok((status, [(header::CONTENT_TYPE, format)], body).into_response())
}
