//! The end of an endpoint's server log.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::{Path, Query, State};
use lakebed_proto::v1;
use lakebed_proto::v1::endpoint_logs_client::EndpointLogsClient;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::endpoints::EndpointPath;
use super::problem::Problem;
use super::{Answer, Api};
use crate::rfc3339;

const DEFAULT_LINES: u32 = 100;

const MAX_LINES: u32 = 10_000;

const MAX_TEXT_BYTES: usize = 4 << 20;

super::rules::routes! {
    get_server_log: ReadEndpointLog,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
struct Tail {
    /// The most lines in the response.
    #[param(minimum = 1, maximum = 10000, default = 100)]
    tail: Option<u32>,
}

/// The newest lines that Postgres has logged.
#[derive(Serialize, ToSchema)]
struct ServerLog {
    /// Oldest first.
    lines: Vec<ServerLogLine>,
    /// Older lines were left out.
    truncated: bool,
    /// Why other lines may be missing.
    warnings: Vec<String>,
}

/// One line of a server log.
#[derive(Serialize, ToSchema)]
struct ServerLogLine {
    /// When the agent collected it, which may be a few seconds late.
    #[schema(format = DateTime)]
    time: String,
    agent: String,
    file: String,
    line: String,
}

/// Show the end of an endpoint's server log.
///
/// This neither wakes the endpoint nor keeps it awake. The lines have at most 4 MiB of text.
#[utoipa::path(get, path = "/v1/endpoints/{endpoint}/log", tag = "endpoints", params(EndpointPath, Tail), responses((status = 200, description = "The newest lines", body = ServerLog)))]
async fn get_server_log(
    State(api): State<Api>,
    Path(path): Path<EndpointPath>,
    Query(query): Query<Tail>,
) -> Answer<ServerLog> {
    let tail = query.tail.unwrap_or(DEFAULT_LINES);
    if !(1..=MAX_LINES).contains(&tail) {
        return Err(Problem::invalid(format!(
            "`tail` must be between 1 and {MAX_LINES}"
        )));
    }
    let mut client = EndpointLogsClient::new(api.channel().await?);
    let mut request = v1::EndpointLogRequest::default();
    (request.endpoint, request.backward, request.from_unix_micros) = (path.endpoint, true, i64::MAX);
    let (mut lines, mut bytes, mut warnings) = (Vec::new(), 0, BTreeSet::new());
    let truncated = 'pages: loop {
        let page = client.read_endpoint_log(request.clone()).await?.into_inner();
        warnings.extend(page.warnings);
        for block in page.blocks {
            for line in block.text.rsplit_terminator('\n') {
                bytes += line.len();
                if lines.len() == tail as usize || bytes > MAX_TEXT_BYTES {
                    break 'pages true;
                }
                lines.push(ServerLogLine {
                    time: rfc3339::format(block.unix_micros),
                    agent: block.agent.clone(),
                    file: block.file.clone(),
                    line: line.to_owned(),
                });
            }
            request.positions.insert(block.agent, block.unix_micros);
        }
        if !page.more {
            break false;
        }
    };
    lines.reverse();
    Ok(Json(ServerLog {
        lines,
        truncated,
        warnings: warnings.into_iter().collect(),
    }))
}
