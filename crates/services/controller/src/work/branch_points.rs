//! Where a new timeline starts, and which safekeepers keep it.

use std::collections::BTreeSet;

use lakebed_placement::history::History;
use lakebed_placement::{Rejection, State, choose};
use lakebed_types::{NodeId, TenantId, TimelineId};

use super::Log;
use crate::base::branch_point::{self, At, BranchPoint, BranchPointError};
use crate::base::controller::Controller;
use crate::base::environment::unix_micros;
use crate::base::{Result, wire};
use crate::work::leader::maintenance::recover_commits;

#[derive(Clone, Copy)]
pub(crate) struct BranchPoints<'a>(&'a Controller);

impl<'a> BranchPoints<'a> {
    pub fn of(controller: &'a Controller) -> Self {
        BranchPoints(controller)
    }

    /// Where a branch of `timeline` starts. Commits that a crashed compute did not report are established first.
    pub async fn find(
        self,
        lineage: &State,
        id: TenantId,
        timeline: TimelineId,
        at: At,
    ) -> Result<BranchPoint> {
        if self.0.raft.tables().followers().is_incomplete(timeline) {
            return Err(tonic::Status::failed_precondition(
                "the copy of this branch's source is incomplete; see `lakebed follow list`",
            ));
        }
        if self.0.raft.tables().renewals().is_incomplete(timeline) {
            return Err(tonic::Status::failed_precondition(
                "this masked copy is incomplete; see `lakebed lake list`",
            ));
        }
        let point = self.find_in_copy(lineage, id, timeline, at).await?;
        let state = self.0.raft.state();
        let parent = state.timeline(id, point.parent);
        match parent.map(|parent| parent.consistent_lsn) {
            Some(consistent) if point.lsn < consistent => Err(wire::rejected(&Rejection::NotConsistent {
                lsn: point.lsn,
                consistent,
            })),
            _ => Ok(point),
        }
    }

    /// As [`find`](Self::find), also where the copy of a source is incomplete.
    pub async fn find_in_copy(
        self,
        lineage: &State,
        id: TenantId,
        timeline: TimelineId,
        at: At,
    ) -> Result<BranchPoint> {
        let tenant = lineage
            .tenants
            .get(&id)
            .ok_or_else(|| wire::rejected(&Rejection::NoTenant(id.to_string())))?;
        // A snapshot ends where it starts, whatever its safekeepers hold.
        if let (At::Head, Some(_), Some(found)) =
            (at, lineage.snapshot(timeline), tenant.timelines.get(&timeline))
        {
            return Ok(BranchPoint {
                parent: timeline,
                lsn: found.start_lsn,
                last_record: found.start_last_record,
            });
        }
        let (copy, history) = {
            let state = self.0.raft.state();
            let tables = self.0.raft.tables();

            let history = tables.history(&state, id, timeline);
            let mut copy = tables.ancestry().lineage(&state, id, timeline);
            add_previous_states(&mut copy, &state, id, &history);
            (copy, history)
        };
        let tenant = (id, copy.tenants.get(&id).unwrap_or(tenant));
        let find = || {
            branch_point::find(
                &self.0.nodes,
                &copy,
                tenant,
                (timeline, &history),
                at,
                unix_micros(),
            )
        };
        let mut found = find().await;
        // A time involves up to three timelines.
        let mut recovered = BTreeSet::new();
        while let Err(BranchPointError::CommitNotTold { timeline, .. }) = found
            && recovered.insert(timeline)
        {
            match recover_commits(self.0, (id, timeline)).await {
                Ok(()) => found = find().await,
                Err(error) => {
                    tracing::info!(%timeline, error = format!("{error:#}"), "could not establish the last commits")
                }
            }
        }
        found.map_err(|error| branch_point::explain(error, &self.0.raft.state(), (id, timeline), &history))
    }

    /// Who is to keep a branch of a timeline, as things are now: finding where it begins may have taken long.
    pub async fn safekeepers(self, tenant: TenantId, parent: TimelineId) -> Result<BTreeSet<NodeId>> {
        let there = |node| self.0.is_up(node);
        Log::of(self.0)
            .look(|state| {
                let found = state.timeline(tenant, parent);
                let found = found.ok_or_else(|| wire::rejected(&Rejection::NoTimeline(parent)))?;
                choose::branch_safekeepers(state, found, there).map_err(wire::cannot_place)
            })
            .await
    }
}

/// Adds the timelines of a history to a copy of the state that has only the branch's ancestors.
fn add_previous_states(copy: &mut State, state: &State, id: TenantId, history: &History) {
    if let Some((to, from)) = copy.tenants.get_mut(&id).zip(state.tenants.get(&id)) {
        for period in history.periods() {
            if let Some(found) = from.timelines.get(&period.timeline) {
                to.timelines
                    .entry(period.timeline)
                    .or_insert_with(|| found.clone());
            }
        }
    }
}
