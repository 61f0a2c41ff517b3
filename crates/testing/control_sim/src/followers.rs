//! A physical follower, whose source stops, returns and fails over with a loss. Its users promote, demote, refresh and cancel.

pub mod feeds;

use std::collections::{BTreeMap, BTreeSet};

use lakebed_placement::ancestry::AncestryChange;
use lakebed_placement::followers::{Follower, Stage};
use lakebed_placement::operation::follow::Goal;
use lakebed_placement::operation::{Operation, Replacement};
use lakebed_placement::records::BranchRef;
use lakebed_placement::replicated::TableChange;
use lakebed_proposer::epoch;
use lakebed_proto::v1;
use lakebed_types::{Lsn, TimelineId};
use rand::Rng;
use tonic::Status;

use crate::agents::starts;
use crate::grpc::Pending;
use crate::rules::{Checked, Rule};
use crate::site::{Site, site};
use crate::timelines::{self, Data};
use crate::{Mutant, users};

const TENANT: &str = "shop";

/// The outside server.
#[derive(Default)]
pub struct Source {
    pub is_faulty: bool,
    rows: Vec<u64>,
    is_stopped: bool,
    /// So many rows were on every standby at its last stop.
    safe: usize,
    /// The rows that were confirmed to it, or acknowledged to a client of the promoted branch.
    confirmed: BTreeSet<u64>,
    /// What it had committed at each proof of its end.
    proofs: BTreeMap<Lsn, Vec<u64>>,
    /// The backups of scheduled refreshes expire.
    has_schedule: bool,
    is_followed: bool,
    /// What a mutant deletes, once no operation prevents that.
    deletions: Vec<TableChange>,
}

fn row(s: &Site) -> Option<&Follower> {
    s.log.state.0.tables().followers().all().next()
}

/// True once in `times`, while there are faults.
fn fault(s: &mut Site, times: u32) -> bool {
    s.source.is_faulty && s.one_in(times)
}

fn url() -> v1::FollowerSource {
    message!(FollowerSource {
        url: "postgresql://keeper@source/"
    })
}

pub fn create(has_schedule: bool) -> Pending<v1::FollowerResponse> {
    site(|s| s.source.is_followed = true);
    rpc!(
        create_follower,
        CreateFollowerRequest {
            tenant: message!(CreateTenantRequest { name: TENANT }),
            source: url(),
            options: message!(FollowerOptions {
                every_seconds: 30 * u64::from(has_schedule)
            }),
        }
    )
}

pub fn tick(s: &mut Site) {
    s.source.has_schedule |= row(s).is_some_and(|row| row.options.every_seconds > 0);
    for deletion in std::mem::take(&mut s.source.deletions) {
        if s.append(s.log.tables(deletion.clone())).is_err() {
            s.source.deletions.push(deletion);
        }
    }
    s.source.is_stopped ^= fault(s, 20);
    if s.source.is_stopped {
        s.source.safe = s.source.rows.len();
    } else if fault(s, 60) {
        s.source
            .rows
            .truncate(s.source.rows.len().saturating_sub(3).max(s.source.safe));
    } else if fault(s, 2) {
        s.source.rows.push(s.random.random());
    }
    if let Some(timeline) = row(s)
        .map(|row| row.branch.timeline)
        .filter(|_| s.source.is_faulty)
        && s.timelines.all.get(&timeline).is_some_and(Data::can_commit)
    {
        let new = s.random.random();
        commit(s, timeline, new, false);
    }
}

/// One request of a user, if any.
pub async fn act() -> Result<(), Status> {
    let Some(row) = site(|s| row(s).cloned()) else {
        return create(site(|s| s.one_in(4))).await.map(drop);
    };
    let (choice, force) = site(|s| (s.random.random_range(0..50), s.one_in(3)));
    let request = match choice {
        0 => refresh(),
        1 => rpc!(update_follower, UpdateFollowerRequest { tenant: TENANT }),
        2..8 if row.is_reserved() => rpc!(
            promote_follower,
            PromoteFollowerRequest {
                tenant: TENANT,
                force: force,
                timeout_seconds: 10_u32
            }
        ),
        2..8 => {
            site(|s| {
                s.users
                    .by_hand
                    .retain(|timeline, _| *timeline != row.branch.timeline || force)
            });
            rpc!(
                demote_branch,
                DemoteBranchRequest {
                    tenant: TENANT,
                    source: url(),
                    force: force
                }
            )
        }
        8..10 => return users::cancel(row.branch.tenant).await,
        10..14 => return starts::connect(format!("{TENANT}-main")).await.map(drop),
        14..18 => return users::start_by_hand(row.branch).await,
        18..24 if row.broken.is_some() => refresh(),
        _ => return Ok(()),
    };
    request.await.map(drop)
}

pub fn refresh() -> Pending<v1::FollowerResponse> {
    rpc!(refresh_follower, FollowerRef { tenant: TENANT })
}

/// A commit of the present term. Returns whether a quorum has taken it.
fn commit(s: &mut Site, timeline: TimelineId, new: u64, is_feed: bool) -> bool {
    let is_taken = s.commit(timeline, new);
    if is_taken
        && !s.has_lost_changes
        && s.log.state.tenants[&s.timelines[timeline].tenant]
            .name_of(timeline)
            .is_some()
    {
        let followers = s.log.state.0.tables().followers();
        s.source
            .confirmed
            .extend((!followers.is_incomplete(timeline)).then_some(new));
        s.check(Rule::OnlyTheFeedWrites.require(
            followers.reserving(timeline).is_some() == is_feed,
            &(timeline, is_feed),
        ));
    }
    is_taken
}

/// No feed or leader of an earlier epoch ends the writer of a promoted branch. `lowest` is the first term that it may take.
pub fn check_election(s: &Site, timeline: TimelineId, lowest: u64) -> Checked {
    let [own, present] = [lowest, s.timelines[timeline].term].map(|term| term / epoch::floor(1).0);
    let is_promoted =
        row(s).is_some_and(|row| row.stage == Stage::Promoted && row.branch.timeline == timeline);
    Rule::PromotionEndsElections.require(!is_promoted || !(1..present).contains(&own), &own)
}

/// An operation has just made its change.
pub fn changed(s: &mut Site, operation: &Operation) {
    let Some(own) = operation.kind.follow() else {
        return;
    };
    let BranchRef { tenant, timeline, .. } = operation.branch;
    s.note(operation.kind.name());
    let mut rows = s.timelines[timeline].rows.clone();
    match &own.goal {
        Goal::Promote(_) if !own.force => {
            s.note("proven promotion");
            let proven = own.end.and_then(|end| s.source.proofs.get(&end));
            s.check(Rule::CutOverIsComplete.require(proven == Some(&rows) || s.has_lost_changes, operation));
        }
        Goal::Demote(_) => {
            let is_complete = row(s).is_some_and(|row| row.demoted_lsn == timelines::lsn(rows.len()));
            s.check(Rule::CutOverIsComplete.require(is_complete || s.has_lost_changes, operation));
            // The other region may have been promoted by force.
            rows.pop_if(|_| fault(s, 2));
            (s.source.safe, s.source.rows) = (rows.len(), rows);
        }
        Goal::Rewind(Replacement { keep_as, .. }) | Goal::Refresh(_, keep_as)
            if s.is(Mutant::PreviousStateIsDropped) =>
        {
            let delete = AncestryChange::Delete {
                name: keep_as.clone(),
                purge_unix_micros: None,
                keep_children: true,
            };
            s.source
                .deletions
                .push(TableChange::Ancestry(tenant, timeline, delete));
        }
        _ => {}
    }
}

/// Once the faults have ended, the follower catches up, and some branch has each confirmed commit.
pub fn settled(s: &Site) -> Checked {
    let Some(row) = row(s) else { return Ok(()) };
    if row.broken.is_some() {
        tokio::spawn(refresh());
    }
    let is_current = row.stage == Stage::Following && s.timelines[row.branch.timeline].rows == s.source.rows;
    Rule::ClusterSettles.require(row.stage == Stage::Promoted || is_current, row)?;
    let named = s.log.state.tenants[&row.branch.tenant].branches.values();
    let kept = BTreeSet::from_iter(
        named
            .flat_map(|id| s.timelines.all.get(id))
            .flat_map(|it| &it.rows)
            .copied(),
    );
    let lost = &s.source.confirmed - &kept;
    Rule::FollowerKeepsCommits.require(
        lost.is_empty() || s.source.has_schedule || s.has_lost_changes,
        &lost,
    )
}
