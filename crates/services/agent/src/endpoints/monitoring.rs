//! Monitoring of an agent and its computes. Their admin ports are on loopback, so the agent passes scrapes on.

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

const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_SCRAPE_BYTES: usize = 1 << 20;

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
    let admin = agent
        .known(&endpoint)
        .and_then(|slot| slot.run())
        .map(|run| run.process.info().admin);
    let admin = admin.ok_or_else(|| {
        ApiError::new(
            ErrorCode::NotFound,
            format!("endpoint {endpoint} is not running on this agent"),
        )
    })?;
    fetch(&format!("http://{admin}/metrics?{}", query.unwrap_or_default()))
        .await
        .map_err(|error| {
            ApiError::new(
                ErrorCode::Unavailable,
                format!("cannot scrape endpoint {endpoint}: {error:#}"),
            )
        })
}

async fn fetch(url: &str) -> anyhow::Result<Response> {
    let client = reqwest::Client::builder()
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .tls_certs_only([])
        .timeout(SCRAPE_TIMEOUT)
        .build()?;
    let (mut response, mut body) = (client.get(url).send().await?, Vec::new());
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        anyhow::ensure!(
            body.len() <= MAX_SCRAPE_BYTES,
            "the response is larger than 1 MiB"
        );
    }
    // A compute runs as the user of Postgres, so it is not trusted to choose what a browser would render.
    let format = match body.ends_with(b"# EOF\n") {
        true => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        false => "text/plain; version=0.0.4; charset=utf-8",
    };
    Ok((response.status(), [(header::CONTENT_TYPE, format)], body).into_response())
}
