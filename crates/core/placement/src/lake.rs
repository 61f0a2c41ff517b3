//! Lake jobs: exports, synced tables and masked copies, and the worker of each.
//!
//! A job follows the name of its branch through a restore or reset. While the branch or its tenant is deleted the job does
//! not run, and it is removed when they are purged.

use std::collections::BTreeMap;
use std::fmt;

use lakebed_lake_spec::Spec;
use lakebed_types::{Lsn, TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::command::Command;
use crate::endpoint::{Located, Mode};
use crate::name::Name;
use crate::state::{State, is_default};

/// The most jobs of a cluster.
pub const MAX_JOBS: usize = 1000;
/// The most that the settings of all jobs take as JSON. A worker may get all of them in one response.
pub const MAX_SPECS_BYTES: usize = 2 << 20;
/// The most that the summary of one masked copy takes. JSON may double it, and it must fit in a command.
pub const MAX_SUMMARY_BYTES: usize = 100 << 10;

/// All that the controllers store for the lake.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lake {
    /// The highest job ID that may have been issued.
    pub last_id: u64,
    /// The jobs by name.
    pub jobs: BTreeMap<Name, Job>,
    /// What outlives a tenant's jobs.
    pub tenants: BTreeMap<TenantId, TenantLake>,
}

/// See [`Lake::tenants`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantLake {
    /// Made for its first policy, so that all its jobs mask a value alike. None once it is [wrapped](State::wrapped_mask_key).
    pub mask_key: Option<MaskKey>,
    /// Any of its branches may have inherited the replication slot of an export.
    pub has_exported: bool,
}

/// A secret that only workers get.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MaskKey(pub [u8; 32]);

impl fmt::Debug for MaskKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("MaskKey(..)")
    }
}

/// A job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// Never reused.
    pub id: u64,
    /// Its tenant.
    pub tenant: TenantId,
    /// The present timeline of its branch.
    pub timeline: TimelineId,
    /// What it does.
    pub spec: Spec,
    /// When it was created.
    pub created_unix_micros: i64,
    /// A user has stopped it.
    pub paused: bool,
    /// It is removed once a worker has cleaned up in Postgres.
    pub deleting: bool,
    /// Refreshes that were requested.
    pub refreshes: u64,
    /// The last request that was served.
    pub refreshed: u64,
    /// Rises whenever a run of it must end.
    pub generation: u64,
    /// The only worker that may run it.
    pub worker: Option<Name>,
    /// How far it is, if it is a masked copy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub copy: CopyState,
    /// What a masked copy that is done contains and omits.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub summary: Vec<CopyEntry>,
}

/// A table of a masked copy, or something that the copy omits or changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CopyEntry {
    /// What it is about.
    pub name: String,
    /// The rows that were copied, if it is a table.
    pub rows: Option<u64>,
    /// What the user should know.
    pub notice: Option<String>,
}

impl CopyEntry {
    /// The first entry of a summary that lacks others.
    pub fn incomplete() -> CopyEntry {
        CopyEntry {
            name: "this list".to_owned(),
            rows: None,
            notice: Some("is too long to keep in full; the worker's log has every notice".to_owned()),
        }
    }

    /// About its size as JSON.
    pub(crate) fn bytes(&self) -> usize {
        self.name.len() + self.notice.as_ref().map_or(0, String::len) + 60
    }

    /// As many entries as fit into `room` bytes. Those with a notice have precedence.
    pub fn fit(mut entries: Vec<CopyEntry>, room: usize) -> Vec<CopyEntry> {
        if entries.iter().map(CopyEntry::bytes).sum::<usize>() <= room {
            return entries;
        }
        let first = CopyEntry::incomplete();
        entries.retain(|entry| *entry != first);
        entries.sort_by_key(|entry| entry.notice.is_none());
        let mut used = first.bytes();
        let fitting = entries.into_iter().take_while(|entry| {
            used += entry.bytes();
            used <= room
        });
        [first].into_iter().chain(fitting).collect()
    }
}

/// The progress of a masked copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyState {
    /// No worker has begun.
    #[default]
    Waiting,
    /// It has a source endpoint, and perhaps a tenant, which is purged unless the copy completes.
    Running(Option<TenantId>),
    /// It waits for a refresh, after this error.
    Failed(String),
    /// This tenant is open to clients, and no longer belongs to the job.
    Done(TenantId),
}

/// A worker's right to a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    /// The job's ID.
    pub job: u64,
    /// Its generation.
    pub generation: u64,
}

/// Why a job is not given to a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Halt {
    /// A copy is done or has failed.
    Ended,
    /// Its branch or tenant is deleted, and can be restored.
    BranchDeleted,
    /// A user has paused it.
    Paused,
    /// Its branch has no primary endpoint.
    NoEndpoint,
}

impl Job {
    /// The present claim to it.
    pub fn claim(&self) -> Claim {
        Claim {
            job: self.id,
            generation: self.generation,
        }
    }

    /// Whether it is a masked copy.
    pub fn is_copy(&self) -> bool {
        matches!(self.spec, Spec::Copy(_))
    }
}

impl Lake {
    /// The WAL limit of each export of a timeline, by job ID. None if the tenant never had an export.
    pub fn slots(&self, tenant: TenantId, timeline: TimelineId) -> Option<BTreeMap<u64, u64>> {
        self.tenants.get(&tenant).filter(|known| known.has_exported)?;
        let own = self.jobs.values().filter(|job| job.timeline == timeline);
        let limit = |job: &Job| match &job.spec {
            Spec::Export(export) => Some((job.id, export.max_wal_bytes)),
            _ => None,
        };
        Some(own.filter_map(limit).collect())
    }
}

impl State {
    /// None before the cluster is initialized.
    pub fn lake(&self) -> Option<&Lake> {
        self.cluster.as_ref().map(|cluster| &cluster.lake)
    }

    /// All jobs, by name.
    pub fn jobs(&self) -> impl Iterator<Item = (&Name, &Job)> {
        self.lake().into_iter().flat_map(|lake| &lake.jobs)
    }

    /// A job by name.
    pub fn find_job(&self, name: &str) -> Option<(&Name, &Job)> {
        self.lake()?.jobs.get_key_value(&name.parse::<Name>().ok()?)
    }

    /// The job of a claim that is current.
    ///
    /// # Errors
    /// The claim is outdated.
    pub fn claimed_job(&self, claim: Claim) -> Result<(&Name, &Job), LakeRejection> {
        let found = self.jobs().find(|(_, job)| job.claim() == claim);
        found.ok_or(LakeRejection::Superseded)
    }

    /// Whether a job's branch or tenant is deleted.
    pub(crate) fn is_branch_deleted(&self, job: &Job) -> bool {
        self.tenants.get(&job.tenant).is_none_or(|tenant| {
            let timeline = tenant.timelines.get(&job.timeline);
            tenant.purge_unix_micros.is_some() || timeline.is_none_or(|timeline| timeline.deleted.is_some())
        })
    }

    /// Why a job is not to run; none if it needs a worker.
    pub fn halt(&self, job: &Job) -> Option<Halt> {
        if matches!(job.copy, CopyState::Failed(_) | CopyState::Done(_)) {
            Some(Halt::Ended)
        } else if self.is_branch_deleted(job) {
            Some(Halt::BranchDeleted)
        } else if job.paused && !job.deleting {
            Some(Halt::Paused)
        } else if !job.is_copy() && self.job_endpoint(job).is_none() {
            Some(Halt::NoEndpoint)
        } else {
            None
        }
    }

    /// The endpoint of a job's branch that it connects to: the primary, or the source of a copy.
    pub fn job_endpoint(&self, job: &Job) -> Option<Located<'_>> {
        let mut endpoints = self.timeline_endpoints(job.tenant, job.timeline);
        endpoints.find(|found| match job.is_copy() {
            true => found.endpoint.lake_job == Some(job.id),
            false => found.endpoint.mode == Mode::Primary,
        })
    }

    /// The endpoint of a copy's new tenant.
    pub fn copy_endpoint(&self, job: &Job) -> Option<Located<'_>> {
        // A renewal fills a further root of the tenant.
        if let (CopyState::Running(None), Spec::Copy(copy)) = (&job.copy, &job.spec) {
            let (id, tenant) = self.find_tenant(&copy.tenant)?;
            let mut endpoints = tenant
                .branches
                .values()
                .flat_map(|timeline| self.timeline_endpoints(id, *timeline));
            return endpoints.find(|found| {
                found.endpoint.lake_job == Some(job.id) && found.endpoint.mode == Mode::Primary
            });
        }
        let (CopyState::Running(Some(id)) | CopyState::Done(id)) = job.copy else {
            return None;
        };
        let tenant = self.live_tenant(id)?;
        let timeline = *tenant.branches.get(&COPY_BRANCH.parse::<Name>().ok()?)?;
        let mut endpoints = self.timeline_endpoints(id, timeline);
        endpoints.find(|found| found.endpoint.mode == Mode::Primary)
    }

    pub(crate) fn timeline_endpoints(
        &self,
        id: TenantId,
        timeline: TimelineId,
    ) -> impl Iterator<Item = Located<'_>> {
        let both = self.tenants.get(&id);
        let both = both.and_then(|tenant| Some((tenant, tenant.timelines.get(&timeline)?)));
        both.into_iter().flat_map(move |(tenant, found)| {
            found.endpoints.iter().map(move |(name, endpoint)| Located {
                name,
                endpoint,
                tenant: (id, tenant),
                timeline: (timeline, found),
                lake: self.lake(),
            })
        })
    }
}

/// The branch of a copy's new tenant.
pub const COPY_BRANCH: &str = "main";

/// A change of lake jobs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LakeChange {
    /// Adds a job.
    Create {
        /// Its name.
        name: Name,
        /// The tenant.
        tenant: TenantId,
        /// The timeline of its branch.
        timeline: TimelineId,
        /// Validated by the proposer.
        spec: Box<Spec>,
        /// Random; kept if the job has a policy and the tenant no key yet.
        mask_key: MaskKey,
        /// Add `wal_level = logical` to the settings of the primary endpoint.
        set_wal_level: bool,
    },
    /// Requests a refresh of the job with this ID.
    Refresh(u64),
    /// Pauses or resumes a job.
    Pause {
        /// Its ID.
        job: u64,
        /// False resumes it.
        paused: bool,
    },
    /// Deletes a job.
    Delete {
        /// Its ID.
        job: u64,
        /// Do not wait for a worker to clean up.
        force: bool,
    },
    /// Gives jobs to other workers, or to none. Those whose claim is outdated are skipped.
    Assign(Vec<(Claim, Option<Name>)>),
    /// A worker has served the refreshes up to this one.
    Refreshed(Claim, u64),
    /// A worker has cleaned up after a job that is being deleted.
    Removed(Claim),
    /// A step of a masked copy.
    Copy(Claim, CopyStep),
}

/// The steps of a masked copy, in order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyStep {
    /// Adds the source endpoint. A second one discards the attempt and ends the claim instead, so that two processes of a
    /// worker never share an attempt.
    Begin {
        /// Where it reads.
        lsn: Lsn,
        /// Random.
        endpoint_id: u64,
    },
    /// A [`Command::CreateTenant`], perhaps with a key, whose tenant belongs to the job.
    CreateTenant(Box<Command>),
    /// Ends the import of that tenant.
    Import {
        /// A [`Command::FinishImport`].
        finish: Box<Command>,
        /// The superuser of the new cluster.
        admin_role: String,
    },
    /// Opens the tenant to clients, and stores this summary.
    Publish(Vec<CopyEntry>),
    /// Discards the attempt, for this reason.
    Fail(String),
}

impl From<LakeChange> for Command {
    fn from(change: LakeChange) -> Command {
        crate::Change::Lake(change).into()
    }
}

/// Why a change of lake jobs is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LakeRejection {
    /// There is no such job.
    #[error("there is no lake job '{0}'; `lakebed lake list` shows the names")]
    NoJob(String),
    /// The name is taken.
    #[error("lake job '{0}' already exists")]
    Exists(Name),
    /// Two jobs would write the same thing.
    #[error("lake job '{job}' already writes {target}; choose another target, or delete that job")]
    SameTarget {
        /// The job that exists.
        job: Name,
        /// What both would write.
        target: String,
    },
    /// A limit of the cluster is reached.
    #[error(
        "a cluster has at most {MAX_JOBS} lake jobs, with 2 MiB of settings and policies in all; delete some"
    )]
    Full,
    /// The branch has no primary endpoint.
    #[error(
        "branch '{0}' has no primary endpoint, which the job connects to; add one with `lakebed endpoint create NAME \
         --branch {0}`"
    )]
    NoPrimary(String),
    /// The job is being deleted.
    #[error("lake job '{0}' is being deleted")]
    Deleting(Name),
    /// A paused job would not serve a refresh.
    #[error("lake job '{0}' is paused; `lakebed lake resume {0}` continues it")]
    Paused(Name),
    /// No worker could clean up.
    #[error(
        "the branch of lake job '{0}' is deleted or has no primary endpoint, so no worker can clean up in its Postgres; \
         delete the job with --force"
    )]
    Unreachable(Name),
    /// A copy would replace a tenant.
    #[error(
        "tenant '{0}' exists, and a masked copy never replaces one; delete the tenant first, or copy into another"
    )]
    TenantExists(Name),
    /// A tenant is not to be used yet.
    #[error("the tenant is an incomplete masked copy; wait for it with `lakebed lake wait {0}`")]
    Incomplete(Name),
    /// A worker's claim is outdated.
    #[error("the lake job was moved, restarted or deleted")]
    Superseded,
    /// A step of a copy does not follow the one before.
    #[error("the masked copy is not at this step, or its tenant was deleted")]
    OutOfOrder,
}

impl From<LakeRejection> for crate::Rejection {
    fn from(rejection: LakeRejection) -> crate::Rejection {
        crate::Rejection::Lake(rejection)
    }
}
