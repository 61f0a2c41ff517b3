//! The restores, resets and upgrades of a branch.

use axum::Json;
use axum::extract::{Path, State};
use lakebed_proto::v1;
use lakebed_proto::v1::branch_histories_client::BranchHistoriesClient;
use lakebed_types::Lsn;
use serde::Serialize;
use utoipa::ToSchema;

use super::values::{self, BranchPath};
use super::{Answer, Api};
use crate::base::wire::values::{text, time};
use crate::rfc3339;

super::rules::routes! {
    get_branch_history: GetBranchHistory,
}

/// How far back a branch can be read, and what has replaced its state.
#[derive(Serialize, ToSchema)]
struct BranchHistory {
    /// Every time from this one on can be read.
    #[schema(format = DateTime)]
    since: Option<String>,
    /// Newest first; at most 1000.
    events: Vec<HistoryEvent>,
}

/// A change that gave a branch another timeline.
#[derive(Serialize, ToSchema)]
pub struct HistoryEvent {
    /// Rounded down, so the branch at this time has a state from before the change.
    #[schema(format = DateTime)]
    time: String,
    /// `restore`, `reset`, `upgrade` or `switch`.
    kind: String,
    /// Where the new timeline starts.
    lsn: String,
    /// The time that a restore asked for.
    #[schema(format = DateTime)]
    as_of: Option<String>,
    /// The branch or snapshot that was taken, as it was named then.
    source: Option<String>,
    /// The major version from then on.
    postgres_version: u32,
    /// The branch that has the previous state; null if that is deleted.
    previous: Option<String>,
    previous_timeline: String,
    /// Times just before the change can be read.
    previous_readable: bool,
}

impl From<v1::HistoryEvent> for HistoryEvent {
    fn from(event: v1::HistoryEvent) -> HistoryEvent {
        HistoryEvent {
            time: rfc3339::format(event.unix_micros.saturating_sub(1)),
            kind: event.kind,
            lsn: Lsn(event.lsn).to_string(),
            as_of: time(event.as_of_unix_micros),
            source: text(event.source),
            postgres_version: event.postgres_major,
            previous: text(event.previous_name),
            previous_timeline: values::hex(&event.previous_timeline),
            previous_readable: event.previous_readable,
        }
    }
}

impl std::fmt::Display for HistoryEvent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}  {} to ", self.time, self.kind)?;
        match self.kind.as_str() {
            "upgrade" => write!(f, "Postgres {}", self.postgres_version)?,
            _ => f.write_str(self.source.as_ref().or(self.as_of.as_ref()).unwrap_or(&self.lsn))?,
        }
        let previous = match (&self.previous, self.previous_readable) {
            (Some(name), _) => name,
            (None, true) => "deleted, still readable",
            (None, false) => "gone",
        };
        write!(f, " (previous state: {previous})")
    }
}

/// List a branch's restores, resets and upgrades.
#[utoipa::path(get, path = "/v1/tenants/{tenant}/branches/{branch}/history", tag = "branches", params(BranchPath), responses((status = 200, description = "The history", body = BranchHistory)))]
async fn get_branch_history(State(api): State<Api>, Path(path): Path<BranchPath>) -> Answer<BranchHistory> {
    let mut request = v1::GetBranchHistoryRequest::default();
    (request.tenant, request.branch) = path.names()?;
    let mut client = BranchHistoriesClient::new(api.channel().await?);
    let history = client.get_branch_history(request).await?.into_inner();
    Ok(Json(BranchHistory {
        since: values::start_time(history.since_unix_micros),
        events: history.events.into_iter().map(HistoryEvent::from).collect(),
    }))
}
