//! Masked copies that are renewed on a schedule.
//!
//! The first copy creates the tenant. Each later one fills a new root in it, from which the controller resets `main`. The tenant's
//! other branches keep their data, and a failed renewal changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{Generation, Lsn, NodeId, TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::index::Draft;
use crate::lake::{Claim, CopyEntry, CopyState, Job, LakeRejection};
use crate::records::RecordChange;
use crate::records::lake::LakeRecordChange;
use crate::{ClusterIdentity, Name, Outcome, Rejection, State, TenantState, TimelineState, fill};

const MICROS: i64 = 1_000_000;
/// A complete root must not expire before the reset.
const MIN_ROOT_MICROS: i64 = 600 * MICROS;

/// The schedule of one job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Renewal {
    /// The interval.
    pub every_seconds: u32,
    due_unix_micros: i64,
    /// The tenant that the job has created.
    target: Option<TenantId>,
    root: Option<Root>,
}

/// The timeline that one run of the job fills.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Root {
    /// Its tenant.
    pub tenant: TenantId,
    /// Its ID.
    pub timeline: TimelineId,
    /// It has all rows, and is an ordinary branch that expires.
    pub is_filled: bool,
    claim: Claim,
    /// The number of shards before the import, and the generation of the first.
    shards: (u32, Generation),
}

/// A change of the table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RenewalChange {
    /// Creates a job, with this many seconds between copies.
    Create(Box<LakeRecordChange>, u32),
    /// Runs a job again, unless it is running.
    Order(u64),
    /// Purges the incomplete root of a run that has ended.
    Discard(u64),
    /// Creates an empty root with these safekeepers.
    Begin(Claim, TimelineId, BTreeSet<NodeId>),
    /// Every shard has the empty cluster, whose WAL starts at the first LSN, after the record at the second.
    Imported(Claim, ClusterIdentity, Lsn, Lsn),
    /// The root has all rows.
    Filled(Claim),
    /// `main` was reset, so the job is done.
    Publish(Claim, Vec<CopyEntry>),
}

/// The table, by job ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewals(BTreeMap<u64, Renewal>);

fn is_running(state: &State, claim: Claim) -> bool {
    state
        .claimed_job(claim)
        .is_ok_and(|(_, job)| job.copy == CopyState::Running(None))
}

fn has_ended(job: &Job) -> bool {
    matches!(job.copy, CopyState::Done(_) | CopyState::Failed(_))
}

fn out_of_order() -> Rejection {
    LakeRejection::OutOfOrder.into()
}

impl Renewals {
    /// The schedule of a job.
    pub fn get(&self, job: u64) -> Option<&Renewal> {
        self.0.get(&job)
    }

    /// The root that this run of a job has created.
    pub fn root(&self, claim: Claim) -> Option<Root> {
        self.get(claim.job)?.root.filter(|root| root.claim == claim)
    }

    /// Whether a timeline must not be read yet.
    pub fn is_incomplete(&self, timeline: TimelineId) -> bool {
        self.0
            .values()
            .filter_map(Renewal::incomplete)
            .any(|root| root.timeline == timeline)
    }

    /// What the leader is to propose.
    pub fn due(&self, state: &State, unix_micros: i64) -> Vec<RenewalChange> {
        let abandoned = self.0.iter().filter(|(_, row)| row.is_abandoned(state));
        let due = state.jobs().filter(|(_, job)| {
            self.get(job.id)
                .is_some_and(|row| row.due_unix_micros <= unix_micros)
                && has_ended(job)
                && !job.paused
                && !state.is_branch_deleted(job)
        });
        let orders = due.map(|(_, job)| RenewalChange::Order(job.id));
        abandoned
            .map(|(job, _)| RenewalChange::Discard(*job))
            .chain(orders)
            .collect()
    }

    fn row(&mut self, job: u64) -> Result<&mut Renewal, Rejection> {
        self.0
            .get_mut(&job)
            .ok_or_else(|| LakeRejection::Superseded.into())
    }

    pub(crate) fn apply(
        &mut self,
        state: &mut Draft<'_>,
        change: RenewalChange,
    ) -> Result<Outcome, Rejection> {
        let now = state.clock_unix_micros;
        match change {
            RenewalChange::Create(create, every_seconds) => {
                if !matches!(*create, LakeRecordChange::Create { .. }) {
                    return Err(out_of_order());
                }
                RecordChange::Lake(*create).apply(state)?;
                let row = Renewal {
                    every_seconds,
                    due_unix_micros: now.saturating_add(i64::from(every_seconds) * MICROS),
                    target: None,
                    root: None,
                };
                self.0.extend(state.lake().map(|lake| (lake.last_id, row)));
                Ok(Outcome::Applied)
            }
            RenewalChange::Order(job) => self.row(job)?.order(state, job),
            RenewalChange::Discard(job) => {
                let row = self.row(job)?;
                if !row.is_abandoned(state) {
                    return Ok(Outcome::Unchanged);
                }
                row.discard(state);
                Ok(Outcome::Applied)
            }
            RenewalChange::Begin(claim, timeline, safekeepers) => {
                self.row(claim.job)?.begin(state, claim, timeline, safekeepers)
            }
            RenewalChange::Imported(claim, cluster, start, last_record) => {
                let Root {
                    tenant,
                    timeline,
                    shards,
                    ..
                } = self.running(state, claim)?;
                if state.timeline_mut(tenant, timeline)?.state != TimelineState::Importing {
                    return Ok(Outcome::Unchanged);
                }
                fill::imported(
                    state,
                    (tenant, timeline),
                    cluster,
                    (start, last_record, Lsn::INVALID),
                    shards,
                )?;
                // If the tenant was deleted, the worker finds no endpoint and reports that.
                fill::add_primary(state, (tenant, timeline), Default::default());
                for endpoint in state.timeline_mut(tenant, timeline)?.endpoints.values_mut() {
                    endpoint.lake_job = Some(claim.job);
                }
                Ok(Outcome::Applied)
            }
            RenewalChange::Filled(claim) => {
                let (root, row) = (self.running(state, claim)?, self.row(claim.job)?);
                let timeline = state.timeline_mut(root.tenant, root.timeline)?;
                if timeline.state != TimelineState::Active {
                    return Err(out_of_order());
                }
                timeline
                    .endpoints
                    .retain(|_, endpoint| endpoint.lake_job.is_none());
                timeline.expires_unix_micros =
                    Some(now.saturating_add(MIN_ROOT_MICROS.max(2 * row.interval())));
                row.root = Some(Root {
                    is_filled: true,
                    ..root
                });
                Ok(Outcome::Applied)
            }
            RenewalChange::Publish(claim, summary) => {
                let (root, row) = (self.running(state, claim)?, self.row(claim.job)?);
                if !root.is_filled {
                    return Err(out_of_order());
                }
                // A copy that takes longer than the interval is followed by a pause.
                row.due_unix_micros = row.due_unix_micros.max(now.saturating_add(row.interval() / 2));
                row.root = None;
                state.publish_copy(claim.job, root.tenant, summary)
            }
        }
    }

    fn running(&self, state: &State, claim: Claim) -> Result<Root, Rejection> {
        state.claimed_job(claim)?;
        self.root(claim)
            .filter(|_| is_running(state, claim))
            .ok_or_else(out_of_order)
    }

    /// The row of a deleted job remains until its incomplete root is purged.
    pub(crate) fn settle(&mut self, state: &State) {
        if !self.0.is_empty() {
            let jobs: BTreeSet<u64> = state.jobs().map(|(_, job)| job.id).collect();
            self.0.retain(|job, row| {
                jobs.contains(job)
                    || row
                        .incomplete()
                        .is_some_and(|root| state.tenants.contains_key(&root.tenant))
            });
        }
    }

    pub(crate) fn absorb(&mut self, other: Renewals) {
        for (job, row) in other.0 {
            self.0.entry(job).or_insert(row);
        }
    }
}

impl Renewal {
    /// The tenant to renew. Without one, the next copy creates it.
    pub fn target(&self, state: &State) -> Option<TenantId> {
        let tenant = state.tenants.get(&self.target?)?;
        self.target
            .filter(|_| tenant.state == TenantState::Active && tenant.purge_unix_micros.is_none())
    }

    fn interval(&self) -> i64 {
        i64::from(self.every_seconds) * MICROS
    }

    fn incomplete(&self) -> Option<Root> {
        self.root.filter(|root| !root.is_filled)
    }

    fn is_abandoned(&self, state: &State) -> bool {
        self.incomplete()
            .is_some_and(|root| !is_running(state, root.claim))
    }

    fn order(&mut self, state: &mut Draft<'_>, id: u64) -> Result<Outcome, Rejection> {
        let (name, job) = state.job_to_stay(id)?;
        if job.paused {
            return Err(LakeRejection::Paused(name.clone()).into());
        } else if !has_ended(job) {
            return Ok(Outcome::Unchanged);
        }
        if let CopyState::Done(tenant) = job.copy {
            self.target = Some(tenant);
        }
        self.due_unix_micros = state.clock_unix_micros.saturating_add(self.interval());
        let job = state.job_mut(id)?;
        (job.copy, job.summary) = (CopyState::Waiting, Vec::new());
        state.restart_job(id)
    }

    fn begin(
        &mut self,
        state: &mut Draft<'_>,
        claim: Claim,
        timeline: TimelineId,
        safekeepers: BTreeSet<NodeId>,
    ) -> Result<Outcome, Rejection> {
        state.claimed_job(claim)?;
        let tenant = self
            .target(state)
            .filter(|_| is_running(state, claim))
            .ok_or_else(out_of_order)?;
        if self.root.is_some_and(|root| root.claim == claim) {
            return Ok(Outcome::Unchanged);
        }
        let root = state.new_root(timeline, safekeepers)?;
        let name: Name = format!("copy-{:.8}", timeline.to_string())
            .parse()
            .map_err(|_| out_of_order())?;
        let owner = fill::admit(state, tenant, Some(&name))?;
        let shards = (
            owner.shards.len() as u32,
            owner.shards.first().ok_or_else(out_of_order)?.generation,
        );
        owner.timelines.insert(timeline, root);
        self.discard(state);
        self.root = Some(Root {
            tenant,
            timeline,
            is_filled: false,
            claim,
            shards,
        });
        state.give_name(tenant, name, timeline)?;
        Ok(Outcome::Applied)
    }

    /// Nothing can have branched from an incomplete root. After a recovery it may have been complete, and is then left alone.
    fn discard(&mut self, state: &mut Draft<'_>) {
        if let Some(root) = self.root.take().filter(|root| !root.is_filled)
            && let Some(tenant) = state.get_mut(root.tenant)
            && tenant.children(root.timeline).count() == 0
        {
            fill::discard(tenant, root.timeline);
        }
    }
}
