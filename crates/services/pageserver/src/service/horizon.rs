//! Where history begins that a window keeps, and leases.

use std::ops::Range;

use lakebed_proto::v1;
use lakebed_types::Lsn;
use lakebed_wal::page::boundary_before;
use tonic::Status;

use super::status;
use crate::catalogue::times::undated_end;
use crate::clock::unix_micros;
use crate::node::Closed;
use crate::timeline::Timeline;

/// Longest text that names who holds a lease, in bytes.
const MAX_HOLDER_BYTES: usize = 255;

/// The start of the window, if it is limited by time, and its end.
///
/// Two clocks have to agree that time has passed: the caller's and this node's. One that jumps ahead gives up nothing.
fn window(request: &v1::FindHorizonRequest) -> (Option<i64>, i64) {
    let now = unix_micros().min(request.now_unix_micros);
    let cut = request.window_seconds.map(|seconds| {
        let micros = i64::try_from(seconds)
            .unwrap_or(i64::MAX)
            .saturating_mul(1_000_000);
        now.saturating_sub(micros)
    });
    (cut, now)
}

/// The present horizon of a closed timeline, unless [`find`] might raise it. The controllers ask at least every hour.
pub(super) fn find_closed(
    closed: &Closed,
    request: &v1::FindHorizonRequest,
) -> Option<v1::FindHorizonResponse> {
    let (cut, now) = window(request);
    let summary = &closed.summary;
    let is_retained = |(first, earliest): (Lsn, i64)| {
        let wal_bytes = summary.last_record().0.saturating_sub(first.0);
        cut.is_none_or(|cut| cut < earliest) && request.window_bytes.is_none_or(|bytes| wal_bytes < bytes)
    };
    let (lsn, unix_micros) = summary.horizon;
    summary
        .after_horizon
        .is_none_or(is_retained)
        .then_some(v1::FindHorizonResponse {
            at_end: summary.after_horizon.is_none(),
            lsn: lsn.0,
            unix_micros,
            now_unix_micros: now,
        })
}

/// The end of the last commit before the window, or the timeline's start.
pub(super) fn find(
    timeline: &Timeline,
    request: &v1::FindHorizonRequest,
) -> Result<v1::FindHorizonResponse, Status> {
    let (cut, now) = window(request);
    let by_time = timeline.catalogue(|catalogue| catalogue.horizon_at(cut?, now));
    let horizon_up_to = |end: Lsn| {
        let by_bytes = request.window_bytes.map(|bytes| Lsn(end.0.saturating_sub(bytes)));
        let lsn = by_time.map(|lsn| lsn.min(end)).max(by_bytes)?;
        timeline.catalogue(|catalogue| catalogue.commit_at(lsn))
    };
    // History expires only once it is flushed.
    if let Some((expired, _)) = horizon_up_to(timeline.last_record()) {
        timeline.flush_schedule().request(expired);
    }
    let found = horizon_up_to(timeline.disk_consistent());
    let start = timeline.identity.start;
    let (lsn, unix_micros) = found.filter(|(lsn, _)| *lsn > start).unwrap_or((start, 0));
    let last_commit = timeline.catalogue(|catalogue| catalogue.commit_at(Lsn::MAX));
    Ok(v1::FindHorizonResponse {
        at_end: last_commit.is_none_or(|(end, _)| end <= lsn),
        lsn: lsn.0,
        unix_micros,
        now_unix_micros: now,
    })
}

/// Refuses the time at which a window starts, if the index cannot tell which transactions were prepared then.
pub(super) fn check_dated(timeline: &Timeline, window: Range<i64>) -> Result<(), Status> {
    let horizon = timeline.kept_history().horizon;
    match timeline.catalogue(|catalogue| undated_end(catalogue, window, horizon)) {
        None => Ok(()),
        Some(end) => Err(Status::out_of_range(format!(
            "the state at that time is unknown, because an earlier release did not record when a prepared transaction ended; \
             use the LSN {} to have it prepared, or {end} to have it ended, on timeline {}",
            Lsn(end.0 - 1),
            timeline.identity.timeline
        ))),
    }
}

/// Grants, renews or releases a lease.
pub(super) fn lease(
    timeline: &Timeline,
    request: &v1::LeaseHistoryRequest,
) -> Result<v1::LeaseHistoryResponse, Status> {
    // Reads at the start of a WAL page are served from before its header, so that LSN must be the leased one.
    let lsn = boundary_before(Lsn(request.lsn), timeline.identity.cluster.wal_segment_bytes);
    let holder = request.holder.as_str();
    if holder.is_empty() || holder.len() > MAX_HOLDER_BYTES {
        return Err(Status::invalid_argument(
            "the name of a lease holder must have 1 to 255 bytes",
        ));
    }
    if request.release {
        timeline.release(lsn, holder);
        return Ok(v1::LeaseHistoryResponse::default());
    }
    super::check_consistent(timeline, lsn)?;
    // A new compute reads at this LSN, and must not wait for ingest after a restart of this node.
    if !timeline
        .kept_history()
        .leases
        .iter()
        .any(|lease| lease.holder == holder)
    {
        timeline.flush_schedule().request(lsn);
    }
    let granted = timeline
        .lease(lsn, holder)
        .map_err(|error| status(error.into()))?;
    Ok(v1::LeaseHistoryResponse {
        duration_ms: u32::try_from(granted.as_millis()).unwrap_or(u32::MAX),
        last_record_lsn: timeline.last_record().0,
    })
}
