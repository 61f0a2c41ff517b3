//! An operation as JSON.

use lakebed_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::base::wire::values::{text, time};

/// Work that continues in the background. Poll the URL in the `Location` header until it is no longer running.
#[derive(Serialize, ToSchema)]
pub(in crate::adapters::http) struct Operation {
    pub(super) id: String,
    /// Its goal, for people.
    pub(super) title: String,
    pub(super) state: OperationState,
    /// Null when it is not known.
    pub(super) remaining: Option<Remaining>,
    /// Steps that failed and are being retried.
    pub(super) waiting_for: Vec<String>,
    /// Null unless it is a change of a branch.
    pub(super) change: Option<OperationDetails>,
}

/// `aborted`: the cluster is no longer moving toward this goal, because it was cancelled, timed out or superseded. Only a change of a branch can be `failed`.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum OperationState {
    Running,
    Done,
    Aborted,
    Failed,
}

/// The work that is left.
#[derive(Serialize, ToSchema)]
pub(super) struct Remaining {
    pub count: u64,
    /// The work that is known so far, done or not; null if only the rest is known.
    pub total: Option<u64>,
    /// `pages`, `layers`, `bytes`, `files`, `shards` or `timelines`.
    pub unit: String,
}

/// What the controllers record about a change of a branch.
#[derive(Serialize, ToSchema)]
pub(super) struct OperationDetails {
    /// Such as `restore`, `reset`, `rename`, `upgrade`, `switch` or `handover`.
    kind: String,
    tenant: String,
    /// Its name when the operation began.
    branch: String,
    /// The `Idempotency-Key` of its request.
    request_id: Option<String>,
    /// The present step, for people; null once it has ended.
    phase: Option<String>,
    /// Whether the caller can cancel it now.
    cancellable: bool,
    /// Why it failed. Null for a viewer.
    error: Option<String>,
    /// What did not carry over. Empty for a viewer.
    notices: Vec<String>,
    #[schema(format = DateTime)]
    started: Option<String>,
    #[schema(format = DateTime)]
    ended: Option<String>,
}

impl From<v1::OperationInfo> for Operation {
    fn from(info: v1::OperationInfo) -> Operation {
        Operation {
            state: match info.state() {
                v1::OperationState::Running => OperationState::Running,
                v1::OperationState::Done => OperationState::Done,
                v1::OperationState::Aborted => OperationState::Aborted,
                _ => OperationState::Failed,
            },
            id: info.id,
            title: info.title,
            remaining: None,
            waiting_for: text(info.obstacle).into_iter().collect(),
            change: Some(OperationDetails {
                kind: info.kind,
                tenant: info.tenant_name,
                branch: info.branch,
                request_id: text(info.request_id),
                phase: text(info.phase),
                cancellable: info.cancellable,
                error: text(info.error),
                notices: info.notices,
                started: time(info.started_unix_micros),
                ended: time(info.ended_unix_micros),
            }),
        }
    }
}
