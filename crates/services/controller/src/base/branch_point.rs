//! Where a new branch starts: a record boundary in the history of another branch.
//!
//! * **head**: what a quorum of the parent's safekeepers has committed, so that a branch made after a commit was
//!   acknowledged has it; also if that quorum's other half does not answer now;
//! * **LSN**: moved down to the last record boundary by a safekeeper that holds it committed;
//! * **time**: on the timeline that [served the branch then](lakebed_placement::history), by the index of the pageserver that
//!   keeps shard 0, after that has ingested the head.
//!
//! Nothing is changed here. The result goes into a command, and the state machine checks it once more.

mod alternatives;
mod ask;
mod error;
mod wait;

use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};
use lakebed_placement::branch_point::{Head, history_start, holder};
use lakebed_placement::history::History;
use lakebed_placement::{State, Tenant, Timeline};
use lakebed_types::{Lsn, TenantId, TimelineId};
use lakebed_wal::page::boundary_before;
use tokio::time::timeout;

use crate::base::nodes::Nodes;
pub(crate) use alternatives::explain;
use ask::{Ask, Reports};
pub(crate) use error::BranchPointError;
use wait::committed_head;

/// How much longer than for the head it is waited for a committed boundary that was asked for beside it.
const LAST_PATIENCE: Duration = Duration::from_millis(5);

/// How far a time may lie in the future of this controller's clock.
const CLOCK_TOLERANCE_MICROS: i64 = 60_000_000;

/// What a person asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum At {
    /// Everything that is committed now.
    Head,
    /// The last boundary at or below.
    Lsn(Lsn),
    /// The last commit at or before, in microseconds since 1970.
    Time(i64),
}

/// Where a branch starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BranchPoint {
    /// The timeline whose own WAL holds it: the one asked for, an ancestor, or a previous state of the branch.
    pub parent: TimelineId,
    /// A record boundary.
    pub lsn: Lsn,
    /// Start of the record that ends there.
    pub last_record: Lsn,
}

/// Finds where a branch of `timeline` starts. Works on a copy of the state: nodes are asked on the way.
pub(crate) async fn find(
    nodes: &Nodes,
    state: &State,
    (tenant_id, tenant): (TenantId, &Tenant),
    (timeline, history): (TimelineId, &History),
    at: At,
    now_unix_micros: i64,
) -> Result<BranchPoint, BranchPointError> {
    let ask = Ask {
        nodes,
        state,
        tenant_id,
        tenant,
    };
    let mut seen = None;
    let lsn = match at {
        At::Head => {
            let look = look_at_head(&ask, timeline).await?;
            let known = look.head.known;
            seen = Some((timeline, look));
            known
        }
        // Often what `pg_current_wal_insert_lsn()` told, which may lie behind the header of a page that is not written yet.
        At::Lsn(lsn) => match state.cluster_of(tenant_id, timeline) {
            Some(cluster) => boundary_before(lsn, cluster.wal_segment_bytes),
            None => lsn,
        },
        At::Time(micros) if micros > now_unix_micros.saturating_add(CLOCK_TOLERANCE_MICROS) => {
            return Err(BranchPointError::Future);
        }
        At::Time(micros) => return by_time(&ask, history, micros).await,
    };
    if let Some((from, to)) = state.gap_around(tenant, timeline, lsn) {
        return Err(BranchPointError::InUpgrade { lsn, from, to });
    }
    let parent = holder(tenant, timeline, lsn).ok_or_else(|| BranchPointError::BeforeHistory {
        lsn,
        start: history_start(tenant, timeline),
    })?;
    if let (At::Lsn(_), Some(previous)) = (at, history.rival(parent, lsn))
        && lsn <= ask.head(previous).await?.0.possible
    {
        return Err(BranchPointError::Ambiguous { lsn });
    }
    // Who told the head need not be asked for it again.
    let seen = seen.and_then(|(of, seen)| (of == parent).then_some(seen));
    boundary(&ask, parent, lsn, seen).await
}

/// What is known of a timeline's end.
struct Look {
    head: Head,
    reports: Reports,
    /// A committed boundary, if somebody was asked for one: often the last.
    boundary: Option<(Lsn, Lsn)>,
}

/// The head, and at the same time the last boundary of what one safekeeper knows as committed: mostly that is the head, and nobody
/// needs to be asked again.
async fn look_at_head(ask: &Ask<'_>, timeline: TimelineId) -> Result<Look, BranchPointError> {
    let one = get(ask.tenant, timeline)?
        .safekeepers
        .members()
        .into_iter()
        .next();
    let last = async {
        match one {
            Some(one) => ask.last_committed(one, timeline).await,
            None => None,
        }
    };
    let (told, last) = (
        pin!(committed_head(|| ask.head(timeline), timeline, None)),
        pin!(last),
    );
    let ((head, reports), boundary) = match select(told, last).await {
        // Who does not answer is not waited for: another one may be asked.
        Either::Left((told, last)) => (told?, timeout(LAST_PATIENCE, last).await.ok().flatten()),
        Either::Right((last, told)) => (told.await?, last),
    };
    Ok(Look {
        head,
        reports,
        boundary,
    })
}

fn get(tenant: &Tenant, timeline: TimelineId) -> Result<&Timeline, BranchPointError> {
    tenant
        .timelines
        .get(&timeline)
        .ok_or(BranchPointError::NoTimeline(timeline))
}

/// The last boundary at or below `lsn`, which lies at or after the timeline's start.
async fn boundary(
    ask: &Ask<'_>,
    id: TimelineId,
    lsn: Lsn,
    seen: Option<Look>,
) -> Result<BranchPoint, BranchPointError> {
    let timeline = get(ask.tenant, id)?;
    // Before safekeepers are asked, which may not have the WAL any more either.
    let horizon = timeline.horizon;
    if lsn < horizon.lsn {
        return Err(BranchPointError::NotKept {
            lsn,
            horizon: horizon.lsn,
            horizon_unix_micros: horizon.unix_micros,
        });
    }
    let start = BranchPoint {
        parent: id,
        lsn: timeline.start_lsn,
        last_record: timeline.start_last_record,
    };
    if lsn == timeline.start_lsn {
        return Ok(start);
    }
    let Look {
        head,
        reports,
        boundary,
    } = match seen {
        Some(seen) => seen,
        None => {
            let (head, reports) = committed_head(|| ask.head(id), id, Some(lsn)).await?;
            Look {
                head,
                reports,
                boundary: None,
            }
        }
    };
    if lsn > head.known {
        return Err(BranchPointError::BeyondEnd { lsn, end: head.known });
    }
    let (boundary, last_record) = match boundary {
        Some(found) if found.0 == lsn => found,
        _ => ask.boundary(id, lsn, reports).await?,
    };
    if boundary == timeline.start_lsn {
        return Ok(start);
    }
    if boundary > lsn || boundary < timeline.start_lsn || last_record < timeline.start_lsn {
        return Err(BranchPointError::Nonsense {
            lsn,
            boundary,
            last_record,
        });
    }
    Ok(BranchPoint {
        parent: id,
        lsn: boundary,
        last_record,
    })
}

/// What the branch's clients saw at a time.
async fn by_time(ask: &Ask<'_>, history: &History, micros: i64) -> Result<BranchPoint, BranchPointError> {
    let lsn_on = async |timeline| {
        let (head, _) = committed_head(|| ask.head(timeline), timeline, None).await?;
        ask.at_time(timeline, micros, head.known).await
    };
    for period in history.contenders(micros) {
        let lsn = lsn_on(period.timeline).await?;
        if lsn > get(ask.tenant, period.timeline)?.start_lsn {
            return boundary(ask, period.timeline, period.point(lsn)?, None).await;
        }
    }
    let period = history.resolve(micros)?;
    let lsn = period.point(lsn_on(period.timeline).await?)?;
    boundary(ask, period.timeline, lsn, None).await
}
