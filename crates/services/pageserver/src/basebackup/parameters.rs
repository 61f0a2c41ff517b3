//! Keeps the settings in `pg_control` in step with the WAL.
//!
//! Postgres logs `XLOG_PARAMETER_CHANGE` only when its settings differ from `pg_control`. With stale values there, a
//! change back to them would reach neither standbys nor the pageservers.

use bytes::Bytes;
use lakebed_ingest::{ControlState, Parameters};
use lakebed_types::Lsn;
use lakebed_wal::control::ControlFile;

use super::BasebackupError;
use crate::timeline::Timeline;

/// The last logged settings, in the layout of `pg_control`. Absent until they first change.
pub(crate) const FILE: &str = ".lakebed/parameters";

/// The content of [`FILE`].
pub(crate) fn encode(logged: &Parameters) -> Bytes {
    let words = [
        logged.wal_level as i32,
        logged.wal_log_hints.into(),
        logged.max_connections,
        logged.max_worker_processes,
        logged.max_wal_senders,
        logged.max_prepared_transactions,
        logged.max_locks_per_transaction,
    ];
    words.into_iter().flat_map(i32::to_le_bytes).collect()
}

/// The `imported` control file with the settings in force at `lsn`.
pub(super) fn apply(
    timeline: &Timeline,
    lsn: Lsn,
    state: &ControlState,
    imported: &[u8],
) -> Result<Vec<u8>, BasebackupError> {
    let mut control = ControlFile::decode(imported)?;
    if let Some(stored) = timeline.catalogue(|catalogue| catalogue.file(FILE, lsn)) {
        let corrupt =
            |_| BasebackupError::State(lsn, format!("{FILE} has an invalid length of {}", stored.len()));
        control.set_parameters(stored[..].try_into().map_err(corrupt)?);
    }
    control.set_commit_timestamps(state.commit_ts_active());
    Ok(control.encode())
}
