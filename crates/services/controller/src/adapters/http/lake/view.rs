//! A lake job as the API and `lakebed lake --json` show it.

use lakebed_lake_spec::{Spec, Status, TableStatus};
use lakebed_proto::v1::{self, EndpointState};
use lakebed_types::Lsn;
use serde::Serialize;
use utoipa::ToSchema;

use crate::adapters::http::values;
use crate::base::wire::values::{text, time};

/// An export, a synced table or a masked copy.
#[derive(Debug, Serialize, ToSchema)]
pub struct LakeJob {
    /// Unique in the cluster.
    pub name: String,
    /// Never reused.
    pub id: u64,
    /// `export`, `sync` or `copy`.
    pub kind: String,
    /// Its tenant.
    pub tenant: String,
    /// That tenant's ID.
    pub tenant_id: String,
    /// Its branch.
    pub branch: String,
    /// What it reads, for people.
    pub source: String,
    /// What it writes, for people.
    pub target: String,
    /// `pending`, `copying`, `following`, `idle`, `paused`, `failed`, `done` or `deleting`.
    pub state: String,
    /// Why the job or one of its tables does not proceed. Lists have only the first line.
    pub error: Option<String>,
    /// WAL that an export has not committed to the lake.
    pub lag_bytes: Option<u64>,
    /// Age of the oldest known change that the target lacks.
    pub lag_seconds: Option<f64>,
    /// Whether a user has paused it.
    pub paused: bool,
    /// Refreshes that were requested.
    pub refreshes: u64,
    /// The last request that was served.
    pub refreshed: u64,
    /// Null if no live worker has it.
    pub worker: Option<String>,
    /// The branch's primary endpoint; for a copy that is done, that of the new tenant.
    pub endpoint: Option<String>,
    /// The hash of its policy's text.
    pub policy_sha256: Option<String>,
    /// When it was created.
    #[schema(format = DateTime)]
    pub created: Option<String>,
    /// Its settings as they are stored, without the policy.
    #[schema(value_type = Object)]
    pub settings: serde_json::Value,
    /// How many tables it has.
    pub table_count: u32,
    /// As last reported; empty in lists.
    pub tables: Vec<LakeTable>,
}

/// A table of a lake job.
#[derive(Debug, Serialize, ToSchema)]
pub struct LakeTable {
    /// As it is written in SQL.
    pub name: String,
    /// As the state of a job.
    pub state: String,
    /// Why it stopped.
    pub error: Option<String>,
    /// Something to know, such as why it was copied again.
    pub notice: Option<String>,
    /// Its directory in the lake.
    pub location: Option<String>,
    /// Rows in the target, or copied so far.
    pub rows: Option<u64>,
    /// The LSN at which the lake table equals Postgres.
    pub lsn: Option<String>,
    /// The Iceberg snapshot ID or Delta version that a synced table equals. It is text, because it may exceed 2^53.
    pub version: Option<String>,
    /// The last commit to the target.
    #[schema(format = DateTime)]
    pub committed: Option<String>,
}

/// A lake job that was just created.
#[derive(Debug, Serialize, ToSchema)]
pub struct CreatedLakeJob {
    /// The job.
    #[serde(flatten)]
    pub job: LakeJob,
    /// `wal_level=logical` was added to the settings of its endpoint.
    pub set_wal_level: bool,
    /// That endpoint is not suspended, so the setting takes a restart.
    pub needs_restart: bool,
    /// No worker is alive.
    pub no_worker: bool,
}

impl From<TableStatus> for LakeTable {
    fn from(table: TableStatus) -> LakeTable {
        LakeTable {
            name: table.name,
            state: table.state.as_str().to_owned(),
            error: table.error,
            notice: table.notice,
            location: table.location,
            rows: table.rows,
            lsn: table.lsn.map(|lsn| Lsn(lsn).to_string()),
            version: table.version.map(|version| version.to_string()),
            committed: table
                .committed_unix_ms
                .and_then(|ms| time(ms.saturating_mul(1000))),
        }
    }
}

impl TryFrom<v1::LakeJobInfo> for LakeJob {
    type Error = serde_json::Error;

    fn try_from(info: v1::LakeJobInfo) -> Result<LakeJob, serde_json::Error> {
        let (spec, status): (Spec, Status) = (
            serde_json::from_str(&info.spec)?,
            serde_json::from_str(&info.status)?,
        );
        let branch = format!("{}/{}", info.tenant_name, info.branch);
        let mut settings: serde_json::Value = serde_json::from_str(&info.spec)?;
        if let Some(fields) = settings.as_object_mut() {
            fields.retain(|name, _| !matches!(name.as_str(), "policy" | "kind" | "erasure"));
        }
        Ok(LakeJob {
            name: info.name,
            id: info.id,
            kind: spec.kind().to_owned(),
            tenant: info.tenant_name,
            tenant_id: values::hex(&info.timeline.unwrap_or_default().tenant),
            branch: info.branch,
            source: spec.source(&branch),
            target: spec.target(&branch),
            state: if info.deleting {
                "deleting"
            } else {
                status.state.as_str()
            }
            .to_owned(),
            error: status.error,
            lag_bytes: status.lag_bytes,
            lag_seconds: status.lag_ms.map(|ms| ms as f64 / 1e3),
            paused: info.paused,
            refreshes: info.refreshes,
            refreshed: status.refreshed,
            worker: text(info.worker),
            endpoint: text(info.endpoint),
            policy_sha256: text(info.policy_sha256),
            created: time(info.created_unix_micros),
            settings,
            table_count: info.table_count,
            tables: status.tables.into_iter().map(LakeTable::from).collect(),
        })
    }
}

impl TryFrom<v1::CreateLakeJobResponse> for CreatedLakeJob {
    type Error = serde_json::Error;

    fn try_from(response: v1::CreateLakeJobResponse) -> Result<CreatedLakeJob, serde_json::Error> {
        let info = response.job.unwrap_or_default();
        let is_stopped = matches!(
            info.endpoint_state(),
            EndpointState::Suspended | EndpointState::Failed
        );
        Ok(CreatedLakeJob {
            job: info.try_into()?,
            set_wal_level: response.set_wal_level,
            needs_restart: response.set_wal_level && !is_stopped,
            no_worker: response.no_worker,
        })
    }
}
