//! Chooses and checks the LSN of a read.

use lakebed_proto::v1;
use lakebed_types::Lsn;
use lakebed_wal::page::boundary_before;
use tonic::Status;

use super::{READ_WAIT, missing, status};
use crate::node::wait_for;
use crate::timeline::{Identity, Timeline};

/// The LSN at which a read is served: min(lsn, last record), once the last record is at or past what it depends on.
pub(super) async fn read_point(timeline: &Timeline, at: Option<v1::ReadPoint>) -> Result<Lsn, Status> {
    let at = at.ok_or_else(|| missing("at"))?;
    timeline.check_key().map_err(|error| status(error.into()))?;
    let segment_bytes = timeline.identity.cluster.wal_segment_bytes;
    // Somebody may ask with what Postgres says that it will write at next.
    let [wanted, needed] =
        [at.lsn, at.not_modified_since].map(|lsn| boundary_before(Lsn(lsn), segment_bytes));
    if timeline.last_record() < needed {
        wait_for(timeline, needed, READ_WAIT).await.map_err(|error| {
            let stopped = timeline
                .stopped()
                .map(|reason| format!("; ingest stopped: {reason}"))
                .unwrap_or_default();
            Status::unavailable(format!("{error}{stopped}"))
        })?;
    }
    let lsn = timeline.last_record().min(wanted);
    check_consistent(timeline, lsn)?;
    Ok(lsn)
}

/// Refuses what is before the timeline's history, in history that was given up, or in the middle of the base backup that it was made of.
pub(super) fn check_consistent(timeline: &Timeline, lsn: Lsn) -> Result<(), Status> {
    let Identity {
        start, consistent, ..
    } = timeline.identity;
    if lsn < start {
        return Err(Status::out_of_range(format!(
            "{lsn} is before the start of this timeline's history at {start}"
        )));
    }
    timeline.check_kept(lsn).map_err(|error| status(error.into()))?;
    if lsn < consistent {
        return Err(Status::out_of_range(format!(
            "{lsn} is before {consistent}, the end of the base backup or upgrade that this timeline was made of: there is no \
             consistent state before it"
        )));
    }
    Ok(())
}
