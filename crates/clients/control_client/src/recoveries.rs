//! Decides in object storage between a recovery and the controllers that it would replace, and between two recoveries.
//!
//! ```text
//!  recovery:  claim an epoch ─► list the backups ─► copy ─► create the outcome (its record)
//!  leader:    store a backup ─► list the claims ──────────► create the outcome ("cancelled")
//! ```
//!
//! Each side writes before it lists, so at least one sees the other, and only one can create the outcome. A leader that gets
//! through knows that every recovery which ever takes effect has seen its backup. It may then delete what that state has given
//! up, however late the deletion arrives.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail, ensure};
use lakebed_blobstore::{BlobError, BlobStore};
use lakebed_placement::recovery::{aftermath, relocation};
use lakebed_placement::{State, StateVersion};
use lakebed_storage_format::control;
use lakebed_storage_format::recovery::{self, CANCELLED, Record, RecordError, Scope};
use lakebed_types::{Epoch, TenantId};

use crate::backups;

/// One listing of the controllers' directory in the store.
#[derive(Clone, Debug)]
pub struct ControlListing(Vec<String>);

impl ControlListing {
    /// Lists it.
    pub async fn read(store: &BlobStore) -> Result<ControlListing, BlobError> {
        store.list(control::DIRECTORY).await.map(ControlListing)
    }

    /// All backups, by cluster and oldest first.
    pub fn backups(&self) -> Vec<StateVersion> {
        backups::among(&self.0)
    }

    /// Adds a backup that the caller has stored since.
    pub fn note_backup(&mut self, version: &StateVersion) {
        self.0.push(backups::path(version));
    }

    /// The epochs that recoveries of a cluster have claimed, each with whether it has an outcome.
    pub fn attempts(&self, cluster: &str) -> BTreeMap<Epoch, bool> {
        let claims = self
            .0
            .iter()
            .filter_map(|path| Some((recovery::parse_claim(path)?, false)));
        let outcomes = self
            .0
            .iter()
            .filter_map(|path| Some((recovery::parse_outcome(path)?, true)));
        let mut attempts = BTreeMap::new();
        for ((_, epoch), is_decided) in claims.chain(outcomes).filter(|((of, _), _)| *of == cluster) {
            attempts.insert(epoch, is_decided);
        }
        attempts
    }

    /// The recoveries that have taken effect, of one cluster or of all; those of a cluster oldest first. The caller decides whether
    /// it can do without a corrupt record.
    pub async fn records(
        &self,
        store: &BlobStore,
        cluster: Option<&str>,
    ) -> Result<Vec<(Epoch, Result<Record, RecordError>)>, BlobError> {
        let mut records = Vec::new();
        for path in &self.0 {
            if let Some((of, epoch)) = recovery::parse_outcome(path)
                && cluster.is_none_or(|cluster| cluster == of)
                && let Some(record) = Record::decode(path, &store.get(path).await?).transpose()
            {
                records.push((epoch, record));
            }
        }
        Ok(records)
    }

    fn newest_backup(&self, cluster: &str) -> Option<StateVersion> {
        self.backups()
            .into_iter()
            .rfind(|version| version.cluster == cluster)
    }
}

/// The recovery that started an epoch; none if it has not taken effect.
pub async fn record(store: &BlobStore, cluster: &str, epoch: Epoch) -> anyhow::Result<Option<Record>> {
    let path = recovery::outcome_path(cluster, epoch);
    match store.get(&path).await {
        Err(BlobError::NotFound(_)) => Ok(None),
        object => Ok(Record::decode(&path, &object?)?),
    }
}

/// Cancels an attempt. Returns false if it has already taken effect.
pub async fn cancel(store: &BlobStore, cluster: &str, epoch: Epoch) -> Result<bool, BlobError> {
    match store
        .put_if_absent(&recovery::outcome_path(cluster, epoch), CANCELLED.into())
        .await
    {
        Err(BlobError::Exists(_)) => Ok(false),
        stored => stored.map(|()| true),
    }
}

/// Claims an epoch for a recovery that was planned from the listing `seen`, and cancels earlier attempts. Fails if that listing is
/// outdated.
pub async fn claim(
    store: &BlobStore,
    cluster: &str,
    seen: &ControlListing,
    epoch: Epoch,
    scope: Scope,
) -> anyhow::Result<()> {
    const RIVAL: &str = "another recovery has started meanwhile; let it finish, then run this command again";
    let (path, content) = (recovery::claim_path(cluster, epoch), scope.claim(rand::random()));
    match store.put_if_absent(&path, content.into()).await {
        Err(BlobError::Exists(_)) => bail!(RIVAL),
        stored => stored?,
    }
    let (now, known) = (ControlListing::read(store).await?, seen.attempts(cluster));
    for other in now.attempts(cluster).into_keys() {
        if other != epoch && known.get(&other) != Some(&true) {
            ensure!(other < epoch && cancel(store, cluster, other).await?, RIVAL);
        }
    }
    ensure!(
        scope == Scope::Tenants || now.newest_backup(cluster) == seen.newest_backup(cluster),
        "other controllers have just stored a newer state of this cluster; stop them, then run this command again"
    );
    Ok(())
}

/// Makes a recovery take effect, unless it was cancelled.
pub async fn commit(store: &BlobStore, cluster: &str, record: &Record) -> anyhow::Result<()> {
    let path = recovery::outcome_path(cluster, record.epoch);
    match store.put_if_absent(&path, record.encode().into()).await {
        Err(BlobError::Exists(_)) => bail!(
            "this recovery was cancelled: other controllers are managing this cluster, or another recovery has started. Nothing was changed"
        ),
        stored => stored.context("cannot record the recovery; run this command again"),
    }
}

/// The leader's side of the decision.
#[derive(Debug, Default)]
pub struct Incumbent {
    /// Claims that can no longer replace the leader.
    harmless: BTreeSet<String>,
}

impl Incumbent {
    /// Cancels the listed recoveries that would replace the state `own`. Returns false if one has already taken effect.
    pub async fn prevails(
        &mut self,
        store: &BlobStore,
        listing: &ControlListing,
        own: &StateVersion,
    ) -> Result<bool, BlobError> {
        if listing
            .newest_backup(&own.cluster)
            .is_some_and(|newest| newest.epoch > own.epoch)
        {
            return Ok(false);
        }
        for epoch in listing.attempts(&own.cluster).into_keys() {
            let path = recovery::claim_path(&own.cluster, epoch);
            if epoch.get() <= own.epoch || self.harmless.contains(&path) {
                continue;
            }
            if Scope::of_claim(&store.get(&path).await?) == Scope::Cluster
                && !cancel(store, &own.cluster, epoch).await?
            {
                return Ok(false);
            }
            self.harmless.insert(path);
        }
        Ok(true)
    }
}

/// Deletes what the recoveries before `state` have set aside, and the copies of cancelled attempts. The hold must be over.
///
/// A late deletion does no harm: no recovery returns to an epoch that a record has superseded.
pub async fn delete_set_aside(store: &BlobStore, state: &State) -> anyhow::Result<()> {
    delete_unused(store, &InUse::of(state).context("the state has no version")?).await
}

/// The little that [`delete_unused`] needs of a state.
#[derive(Debug)]
pub struct InUse {
    version: StateVersion,
    left_out: BTreeSet<TenantId>,
    /// Where each tenant's layers are.
    tenants: BTreeMap<TenantId, Epoch>,
}

impl InUse {
    /// None if the state has no version.
    pub fn of(state: &State) -> Option<InUse> {
        let tenants = state.tenants.iter();
        Some(InUse {
            version: state.version()?.clone(),
            left_out: aftermath::left_out(state).map(|(tenant, _)| tenant).collect(),
            tenants: tenants
                .map(|(id, it)| (*id, relocation::layer_epoch(it)))
                .collect(),
        })
    }
}

/// As [`delete_set_aside`], without a copy of the state.
pub async fn delete_unused(store: &BlobStore, used: &InUse) -> anyhow::Result<()> {
    let (version, left_out) = (&used.version, &used.left_out);
    let attempts = ControlListing::read(store).await?.attempts(&version.cluster);
    let mut earlier = vec![Epoch::ORIGINAL];
    for (epoch, is_decided) in attempts {
        let outcome = match record(store, &version.cluster, epoch).await {
            Err(corrupt) if corrupt.is::<RecordError>() => {
                tracing::warn!("{corrupt}; what that recovery set aside stays");
                store
                    .delete(&recovery::hold_path(&version.cluster, epoch))
                    .await?;
                earlier.push(epoch);
                continue;
            }
            outcome => outcome?,
        };
        match outcome {
            None if is_decided => {
                for tenant in used.tenants.keys() {
                    store
                        .in_epoch(epoch)
                        .delete_below(&format!("tenants/{tenant}"))
                        .await?;
                }
            }
            None => {}
            Some(record) if record.scope == Scope::Cluster && epoch.get() > version.epoch => break,
            Some(record) => {
                for tenant in record.moved.keys() {
                    let in_use = used.tenants.get(tenant).copied();
                    if left_out.contains(tenant) || in_use.is_some_and(|in_use| in_use < epoch) {
                        continue;
                    }
                    for directory in record.set_aside(*tenant) {
                        for earlier in &earlier {
                            store.in_epoch(*earlier).delete_below(&directory).await?;
                        }
                    }
                }
                // The hold of an addition that is still under way must stay.
                let added = || State::decode(record.state.as_bytes()).map(|state| state.tenants);
                if epoch.get() <= version.epoch || !added()?.keys().any(|tenant| left_out.contains(tenant)) {
                    store
                        .delete(&recovery::hold_path(&version.cluster, epoch))
                        .await?;
                }
            }
        }
        earlier.push(epoch);
    }
    Ok(())
}
