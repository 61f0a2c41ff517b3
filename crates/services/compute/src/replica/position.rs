//! Where a replica starts: the branch that holds that WAL, and the last record before it.

use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use lakebed_control_client::Named;
use lakebed_control_client::branch::Branch;
use lakebed_control_client::unanswered::Unanswered;
use lakebed_page_client::catalogue::CatalogueClient;
use lakebed_page_client::pages::Placement;
use lakebed_proposer::quorum::Safekeepers;
use lakebed_proto::convert;
use lakebed_proto::v1::BranchInfo;
use lakebed_types::{Lsn, TimelineId};
use lakebed_wal::page::boundary_before;
use tokio::sync::watch;
use tokio::time::Instant;

use super::members::{Commits, Members, RETRY};

/// Limit on finding the position.
const TIMEOUT: Duration = Duration::from_secs(90);
/// How long a requested LSN may take to be committed. Postgres flushes asynchronous commits within 600 ms by default.
const COMMIT_WAIT: Duration = Duration::from_secs(2);

/// What a replica shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The head of the branch, which it then follows.
    Head,
    /// The state at an LSN, rounded down to the end of a record.
    Lsn(Lsn),
    /// What the branch's clients saw at a time, in microseconds since 1970.
    Time(i64),
}

/// A resolved [`Target`].
#[derive(Debug)]
pub struct Position {
    /// The branch whose own history contains it: the requested one or an ancestor.
    pub branch: Branch,
    pub(super) named: Named,
    pub(super) follows: bool,
    pub(super) lsn: Lsn,
    /// Start of the record that ends at `lsn`.
    pub(super) previous: Lsn,
    pub(super) commits: Commits,
    pub(super) began: Instant,
}

impl Position {
    /// Resolves a target on a branch.
    ///
    /// # Errors
    /// The branch does not exist, the target is outside its history, or the tier does not respond ([`Unanswered`]).
    pub async fn find(named: Named, target: Target) -> anyhow::Result<Position> {
        let found = tokio::time::timeout(TIMEOUT, Box::pin(find(named, target))).await;
        found.map_err(|_| {
            anyhow!("the safekeepers or shard 0 did not respond within {TIMEOUT:?}; check `lakebed status`")
                .context(Unanswered)
        })?
    }
}

async fn find(mut named: Named, mut target: Target) -> anyhow::Result<Position> {
    let began = Instant::now();
    let mut holder = None;
    if let Target::Time(micros) = target {
        let (present, _) = named.first_answer_as(true).await?;
        if let Some(resolved) = named.resolve_time(micros).await? {
            let (_, timeline) = convert::timeline(resolved.holder.unwrap_or_default().timeline.as_ref())?;
            if timeline != present.timeline {
                named.name = timeline.to_string();
            }
            (target, holder) = (Target::Lsn(Lsn(resolved.lsn)), Some(timeline));
        }
    } else if named.name.parse::<TimelineId>().is_ok() {
        check_not_purged(&named).await?;
    }
    // An ancestor's history counts only up to the start of the branch that descends from it.
    let mut limit = Lsn::MAX;
    loop {
        let (branch, info) = named.first_answer_as(true).await?;
        ensure!(
            holder.is_none_or(|holder| holder == branch.timeline),
            "branch {} was restored or reset during startup: start again",
            branch.name
        );
        let members = Members::new(&branch, watch::channel(Safekeepers::from(&branch)).1);
        let mut commits = members.first_commits().await;
        let parent = TimelineId::from_slice(&info.parent).ok();
        let lsn = match target {
            Target::Head => Some(commits.highest()),
            Target::Lsn(lsn) => Some(boundary_before(lsn, branch.segment_bytes)),
            // Only with controllers of an earlier release.
            Target::Time(micros) => {
                let found = lsn_by_time(&branch, commits.highest().min(limit), micros).await?;
                let own = found.filter(|found| *found >= branch.start);
                let existed = own.is_none()
                    && micros >= info.created_unix_micros
                    && (parent.is_none() || is_upgrade(&named, &info).await?);
                own.or(existed.then_some(branch.start)).map(|lsn| lsn.min(limit))
            }
        };
        let Some(lsn) = lsn.filter(|lsn| *lsn >= branch.start) else {
            let parent = parent.with_context(|| {
                format!(
                    "the requested point is before the history of {}, which begins at {}",
                    branch.name, branch.start
                )
            })?;
            // Only the controller knows where the old version's part of this history ends.
            ensure!(
                !is_upgrade(&named, &info).await?,
                "the requested point is before the major-version upgrade of {}; read it on {}, or create a branch at that point",
                branch.name,
                info.parent_name
            );
            (named.name, limit) = (parent.to_string(), limit.min(branch.start));
            continue;
        };
        let deadline = Instant::now() + COMMIT_WAIT;
        while commits.highest() < lsn {
            let (name, end) = (&branch.name, commits.highest());
            ensure!(
                Instant::now() < deadline,
                "{lsn} is after the committed WAL of {name}, which ends at {end}"
            );
            tokio::time::sleep(RETRY).await;
            commits = members.first_commits().await;
        }
        let (previous, lsn) = members.last_record(&commits, lsn).await?;
        return Ok(Position {
            branch,
            named,
            follows: target == Target::Head,
            lsn,
            previous,
            commits,
            began,
        });
    }
}

/// The ID of a purged timeline still resolves, for its children's history, but its later page versions may be gone.
async fn check_not_purged(by_id: &Named) -> anyhow::Result<()> {
    let (branch, info) = by_id.first_answer_as(true).await?;
    // It is whole if it is in its grace period, or still has its name.
    if info.purge_unix_micros == 0 {
        let by_name = Named {
            name: info.name,
            ..by_id.clone()
        };
        ensure!(
            by_name.first_answer_as(true).await?.0.timeline == branch.timeline,
            "timeline {} was purged; read its history through a branch that descends from it",
            branch.timeline
        );
    }
    Ok(())
}

/// Whether a branch has another Postgres cluster than its parent.
async fn is_upgrade(named: &Named, info: &BranchInfo) -> anyhow::Result<bool> {
    let mut parent = named.clone();
    parent.name = TimelineId::from_slice(&info.parent)?.to_string();
    Ok(parent.first_answer_as(true).await?.1.cluster != info.cluster)
}

async fn lsn_by_time(branch: &Branch, head: Lsn, micros: i64) -> anyhow::Result<Option<Lsn>> {
    let placement = Placement {
        shards: watch::channel(branch.shards.clone()).1,
        stale: Default::default(),
    };
    let found = CatalogueClient::new(branch, head, &placement)
        .lsn_by_time(micros)
        .await;
    found.map_err(|status| anyhow!("cannot look up the time on shard 0: {}", status.message()))
}
