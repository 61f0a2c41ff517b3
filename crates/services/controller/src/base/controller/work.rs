//! What the leader's background tasks share with requests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use lakebed_auth::token::Signer;
use lakebed_placement::StateVersion;
use lakebed_proto::v1;
use lakebed_types::{NodeId, TenantId, TimelineId};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::base::nodes::Nodes;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BackupStatus {
    /// Address of the store.
    pub store: Option<String>,
    /// The store has been compared with the state, or waiting for that has timed out.
    pub checked: bool,
    /// The newest backup.
    pub stored: Option<StateVersion>,
    /// The newest backup that every future recovery is certain to see. Kept current while deletions are due.
    pub binding: Option<StateVersion>,
    /// When the newest backup was last found to be current.
    pub confirmed: Option<Instant>,
    /// Why the last attempt failed.
    pub error: Option<String>,
    /// Why the store shows that the state is empty or outdated, and the epoch of that state.
    pub objection: Option<(String, u64)>,
    /// Counts the requests for an immediate attempt.
    pub nudges: u64,
}

/// What the requests on endpoints share.
#[derive(Default)]
pub(crate) struct Endpoints {
    /// Connections to agents.
    pub connections: Nodes,
}

pub(crate) type Reports = BTreeMap<NodeId, v1::HeldTenantKey>;

/// What the leader knows about the tenants' keys.
#[derive(Default)]
pub(crate) struct Keys {
    /// Of the last round. A node that did not answer has none.
    pub reports: Mutex<BTreeMap<TenantId, Reports>>,
    pub unstored: Notify,
    pub stored: Notify,
}

impl Keys {
    /// Announces a new or rotated key.
    pub fn changed(&self) {
        self.unstored.notify_one();
    }
}

/// The timelines under maintenance. Cancelling a token ends it.
#[derive(Default)]
pub(crate) struct Claims(pub Mutex<BTreeMap<TimelineId, CancellationToken>>);

/// The steps that failed or are in progress, for people.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waiting {
    pub lines: Vec<String>,
    /// One for each line.
    pub labels: Vec<v1::StatusLabel>,
    pub progress: Vec<v1::StepProgress>,
}

/// This process's key for tokens, and the time until which it signs.
pub(crate) type Signing = tokio::sync::Mutex<Option<(Arc<Signer>, u64)>>;

/// The work in progress of the HTTP API, whose limits cover all of its ports.
#[derive(Default)]
pub(crate) struct ApiLoad {
    pub requests: std::sync::OnceLock<Arc<tokio::sync::Semaphore>>,
    pub creations: std::sync::OnceLock<Arc<tokio::sync::Semaphore>>,
    pub queries: Arc<crate::base::query::running::Running>,
}
