//! What the released types of [`crate::lake`] have no field for: the options and erasures of jobs, and wrapped mask keys.

use std::collections::BTreeSet;

use lakebed_lake_spec::{Definition, Options, Spec};
use lakebed_types::TenantId;
use serde::{Deserialize, Serialize};

use crate::compat::{LAKE_JOB, LEFT_OUT, MASK_KEY};
use crate::encryption::WrappedTenantKey;
use crate::index::Draft;
use crate::lake::{Job, LakeChange, LakeRejection, MaskKey};
use crate::{Outcome, Rejection, State, StateVersion};

/// The controllers' environment variable with the URI of the key for [`WrappedMaskKey::Cluster`].
pub const WRAPPING_KEY_VARIABLE: &str = "LAKEBED_MASK_WRAPPING_KEY";
/// The most that the options of all jobs take as JSON.
const MAX_OPTIONS_BYTES: usize = 512 << 10;

/// An encrypted mask key. It is no secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WrappedMaskKey {
    /// Under the key of its encrypted tenant: a container in Base64.
    Tenant(String),
    /// Under the controllers' wrapping key, in the way of a tenant key.
    Cluster(WrappedTenantKey),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct JobRecord {
    tenant: TenantId,
    options: Options,
    /// The last refresh request that is an erasure.
    erasure: Option<u64>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct KeyRecord {
    key: WrappedMaskKey,
    /// The last state that had it as plain text.
    plain_until: Option<StateVersion>,
}

/// A command about these records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum LakeRecordChange {
    /// Adds a job.
    Create {
        /// A [`LakeChange::Create`].
        create: Box<LakeChange>,
        /// Validated by the proposer.
        options: Options,
        /// Replaces the plain key of `create`.
        mask_key: Option<WrappedMaskKey>,
    },
    /// Requests a refresh that erases, of the export with this ID.
    Erase(u64),
    /// Replaces a tenant's plain key, or its wrapping.
    WrapKey {
        /// The tenant.
        tenant: TenantId,
        /// The highest job ID when the key was read. Only a new job can bring another key.
        last_job: u64,
        /// The same key.
        key: WrappedMaskKey,
    },
    /// Deletes the mask key of a tenant that has no job with a policy.
    DeleteKey(TenantId),
}

fn take_plain_key(state: &mut Draft<'_>, tenant: TenantId) -> Option<MaskKey> {
    state
        .cluster_mut()?
        .lake
        .tenants
        .get_mut(&tenant)?
        .mask_key
        .take()
}

impl LakeRecordChange {
    pub(super) fn apply(self, state: &mut Draft<'_>) -> Result<Outcome, Rejection> {
        match self {
            LakeRecordChange::Create {
                create,
                options,
                mask_key,
            } => create_job(state, *create, options, mask_key),
            LakeRecordChange::Erase(id) => erase(state, id),
            LakeRecordChange::WrapKey {
                tenant,
                last_job,
                key,
            } => {
                if state.lake().is_none_or(|lake| lake.last_id != last_job) {
                    return Ok(Outcome::Unchanged);
                }
                let plain_until = match (take_plain_key(state, tenant), MASK_KEY.get(state, tenant)) {
                    (Some(_), _) => state.version().cloned(),
                    (None, Some(known)) if known.key != key => known.plain_until,
                    (None, _) => return Ok(Outcome::Unchanged),
                };
                MASK_KEY.set(state, tenant, &KeyRecord { key, plain_until });
                Ok(Outcome::Applied)
            }
            LakeRecordChange::DeleteKey(tenant) => {
                if state
                    .jobs()
                    .any(|(_, job)| job.tenant == tenant && job.spec.policy().is_some())
                {
                    return Err(Rejection::Invalid(
                        "the tenant has lake jobs with a policy, which need its mask key; delete them first",
                    ));
                }
                match (take_plain_key(state, tenant), MASK_KEY.remove(state, tenant)) {
                    (None, false) => Ok(Outcome::Unchanged),
                    _ => Ok(Outcome::Applied),
                }
            }
        }
    }
}

fn create_job(
    state: &mut Draft<'_>,
    create: LakeChange,
    options: Options,
    mask_key: Option<WrappedMaskKey>,
) -> Result<Outcome, Rejection> {
    let LakeChange::Create { tenant, .. } = create else {
        return Err(Rejection::Invalid("the command creates no lake job"));
    };
    let record = (!options.is_empty()).then_some(JobRecord {
        tenant,
        options,
        erasure: None,
    });
    let stored = LAKE_JOB.total_bytes(state);
    if record
        .as_ref()
        .is_some_and(|record| stored + LAKE_JOB.bytes_of(record) > MAX_OPTIONS_BYTES)
    {
        return Err(Rejection::Invalid(
            "the column options of all lake jobs take at most 512 KiB; delete some jobs",
        ));
    }
    let had_plain_key = state.plain_mask_key(tenant).is_some();
    state.change_lake(create)?;
    if let Some(key) = mask_key.filter(|_| !had_plain_key)
        && take_plain_key(state, tenant).is_some()
    {
        MASK_KEY.set(
            state,
            tenant,
            &KeyRecord {
                key,
                plain_until: None,
            },
        );
    }
    if let Some((id, record)) = state.lake().map(|lake| lake.last_id).zip(record) {
        LAKE_JOB.set(state, id, &record);
    }
    Ok(Outcome::Applied)
}

fn erase(state: &mut Draft<'_>, id: u64) -> Result<Outcome, Rejection> {
    let (_, job) = state
        .jobs()
        .find(|(_, job)| job.id == id)
        .ok_or(LakeRejection::Superseded)?;
    if !matches!(job.spec, Spec::Export(_)) {
        return Err(Rejection::Invalid(
            "only an export has lake files to erase values from",
        ));
    }
    let record = JobRecord {
        tenant: job.tenant,
        options: state.job_definition(job).options,
        erasure: Some(job.refreshes.saturating_add(1)),
    };
    state.change_lake(LakeChange::Refresh(id))?;
    LAKE_JOB.set(state, id, &record);
    // A worker reads the definition only at a start, so the present run would serve an ordinary refresh.
    state.restart_job(id)
}

/// Removes the records of jobs and tenants that are gone. Those of a tenant that a recovery has left out wait for it.
pub(crate) fn settle(state: &mut Draft<'_>) {
    let has_lost = state.scope().may_have_lost_tenants(state);
    let known = state
        .lake()
        .filter(|_| has_lost)
        .into_iter()
        .flat_map(|lake| lake.tenants.keys());
    for id in Vec::from_iter(known.filter(|id| !state.tenants.contains_key(id)).copied()) {
        state
            .cluster_mut()
            .map(|cluster| cluster.lake.tenants.remove(&id));
    }
    if state.records_since().is_none() {
        return;
    }
    let is_awaited = |tenant| LEFT_OUT.contains(state, tenant);
    let ids: BTreeSet<u64> = state.jobs().map(|(_, job)| job.id).collect();
    let jobs: Vec<u64> = LAKE_JOB
        .keys(state)
        .filter(|id| {
            !ids.contains(id)
                && LAKE_JOB
                    .get(state, *id)
                    .is_some_and(|job| !is_awaited(job.tenant))
        })
        .collect();
    let tenants: Vec<TenantId> = MASK_KEY
        .keys(state)
        .take_while(|_| has_lost)
        .filter(|id| !state.tenants.contains_key(id) && !is_awaited(*id))
        .collect();
    for job in jobs {
        LAKE_JOB.remove(state, job);
    }
    for tenant in tenants {
        MASK_KEY.remove(state, tenant);
    }
}

impl State {
    /// A job's settings, and the erasure that it has yet to serve.
    pub fn job_definition(&self, job: &Job) -> Definition {
        let mut definition = Definition::new(job.spec.clone(), Options::default());
        if let Some(record) = LAKE_JOB.get(self, job.id) {
            definition.options = record.options;
            definition.erasure = record.erasure.filter(|request| *request > job.refreshed);
        }
        definition
    }

    /// A tenant's mask key, while it is not wrapped.
    pub fn plain_mask_key(&self, tenant: TenantId) -> Option<&MaskKey> {
        self.lake()?.tenants.get(&tenant)?.mask_key.as_ref()
    }

    /// A tenant's mask key, once it is wrapped.
    pub fn wrapped_mask_key(&self, tenant: TenantId) -> Option<WrappedMaskKey> {
        MASK_KEY.get(self, tenant).map(|record| record.key)
    }

    /// The last state that had the plain text of a key that is now wrapped.
    pub fn mask_keys_exposed_until(&self) -> Option<StateVersion> {
        let tenants = self.lake()?.tenants.keys();
        tenants
            .filter_map(|tenant| MASK_KEY.get(self, *tenant)?.plain_until)
            .max()
    }
}

#[cfg(test)]
mod tests;
