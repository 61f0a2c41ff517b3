//! Finds the state that a recovery starts from.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lakebed_blobstore::{BlobStore, Limits};
use lakebed_control_client::backups;
use lakebed_control_client::recoveries::ControlListing;
use lakebed_placement::recovery::aftermath;
use lakebed_placement::replicated::{Replicated, Tables};
use lakebed_placement::{State, StateVersion};
use lakebed_storage_format::recovery::{Record, Scope, claim_path};
use lakebed_types::{Epoch, Lsn, TenantId, TimelineId};

use super::copy::COPIES_AT_A_TIME;
use super::report::Report;

/// Opens a store without creating it. One request may copy a whole layer.
pub fn open(address: &str) -> anyhow::Result<BlobStore> {
    let limits = Limits {
        attempt: Duration::from_secs(120),
        deadline: Duration::from_secs(300),
        concurrency: COPIES_AT_A_TIME,
        ..Limits::default()
    };
    crate::store::open_existing(address, limits)
}

/// What there is to recover.
#[derive(Clone)]
pub struct Backup {
    pub scope: Scope,
    pub state: State,
    /// They pass through unchanged. The controllers keep the rows of the tenants that they install.
    pub tables: Tables,
    /// The newest version in the store. `state` is older if that one is corrupt.
    pub version: StateVersion,
    /// The recovery that `state` comes from, if it was interrupted after it took effect.
    pub interrupted: Option<Record>,
    /// The first epoch that nothing has used.
    pub next_epoch: Epoch,
    pub listing: ControlListing,
    /// The tenants that the backups and records of any cluster in the store mention.
    pub known_tenants: BTreeSet<TenantId>,
    /// Where the archives ended when their tenants were left out.
    pub archived_lsns: BTreeMap<TimelineId, Lsn>,
    records: Vec<Record>,
}

impl Backup {
    /// The cluster with this ID or tenant, or else the only one. `address` is for messages.
    pub async fn find(store: &BlobStore, address: &str, wanted: Option<&str>) -> anyhow::Result<Backup> {
        let listing = ControlListing::read(store).await?;
        let versions = listing.backups();
        ensure!(
            !versions.is_empty(),
            "{address} has no backup of the controllers' state: check the bucket and prefix. The first release made none; restore its controller's directory instead"
        );
        let id = wanted.filter(|wanted| versions.iter().any(|version| version.cluster == *wanted));
        let (mut found, mut known) = (Vec::new(), BTreeSet::new());
        for of_cluster in versions.chunk_by(|a, b| a.cluster == b.cluster) {
            let read = Backup::read(store, &listing, of_cluster).await;
            known.extend(
                read.iter()
                    .flat_map(|backup| backup.known_tenants.iter().copied()),
            );
            if id.is_none_or(|id| id == of_cluster[0].cluster) {
                found.push(read?);
            }
        }
        found
            .iter_mut()
            .for_each(|backup| backup.known_tenants.clone_from(&known));
        found.retain(|backup| id.is_some() || wanted.is_none_or(|name| backup.tenant(name).is_some()));
        ensure!(
            !found.is_empty(),
            "{address} has no cluster with that ID or tenant"
        );
        found.retain(|backup| {
            !backup.state.tenants.is_empty() || aftermath::left_out(&backup.state).next().is_some()
        });
        if found.len() > 1 {
            let describe = |backup: &Backup| {
                let names = backup
                    .state
                    .tenants
                    .values()
                    .take(5)
                    .map(|tenant| tenant.name.as_str());
                format!(
                    "\n  {}: {}",
                    backup.version.cluster,
                    names.collect::<Vec<_>>().join(", ")
                )
            };
            let clusters: String = found.iter().map(describe).collect();
            bail!("{address} holds several clusters; choose one with --cluster:{clusters}");
        }
        found.pop().with_context(|| {
            format!("the cluster in {address} has no tenants, so there is nothing to recover")
        })
    }

    async fn read(
        store: &BlobStore,
        listing: &ControlListing,
        versions: &[StateVersion],
    ) -> anyhow::Result<Backup> {
        let newest = versions.last().context("no backup")?;
        let (mut records, mut corrupt) = (Vec::new(), None);
        for (epoch, record) in listing.records(store, Some(&newest.cluster)).await? {
            match record {
                Ok(record) => records.push(record),
                Err(error) => {
                    eprintln!("warning: {error}");
                    let claim = store.get(&claim_path(&newest.cluster, epoch)).await?;
                    corrupt = (Scope::of_claim(&claim) == Scope::Cluster)
                        .then_some(epoch)
                        .or(corrupt);
                    // It may have replaced what they say.
                    records.clear();
                }
            }
        }
        let last = records.iter().rfind(|record| record.scope == Scope::Cluster);
        // Backups of earlier epochs no longer count, whenever they arrive.
        let first =
            versions.partition_point(|version| Some(version.epoch) < last.map(|last| last.epoch.get()));
        let whole = match newest_readable(store, &versions[first..]).await? {
            Some(whole) => whole,
            None => decode_whole(
                &last
                    .context("every backup of the controllers' state is corrupt")?
                    .state,
            )?,
        };
        let (state, tables) = whole.into_parts();
        ensure!(
            state.version().map(|version| Epoch::new(version.epoch)) >= corrupt,
            "the record of the last recovery is corrupt, and no later backup is readable"
        );
        let version = state
            .version()
            .context("the backup has no version")?
            .max(newest)
            .clone();
        // A copy of the store may have an epoch's objects without its claim.
        let used = store
            .epochs()
            .await?
            .into_iter()
            .chain(listing.attempts(&newest.cluster).into_keys());
        let used = used.fold(Epoch::new(version.epoch), Epoch::max);
        ensure!(
            used < Epoch::LAST,
            "this store has reached the limit of {} recoveries",
            Epoch::LAST
        );
        let mut known_tenants: BTreeSet<TenantId> = state.tenants.keys().copied().collect();
        for record in &records {
            known_tenants.extend(record.moved.keys());
            if let Some(left_out) = &record.left_out {
                known_tenants.extend(decode(left_out)?.tenants.keys());
            }
        }
        Ok(Backup {
            known_tenants,
            archived_lsns: BTreeMap::new(),
            scope: Scope::Cluster,
            state,
            tables,
            version,
            interrupted: last.filter(|_| first == versions.len()).cloned(),
            next_epoch: Epoch::new(used.get() + 1),
            listing: listing.clone(),
            records,
        })
    }

    /// A tenant by its name or ID. One that is left out comes first.
    pub fn tenant(&self, name: &str) -> Option<TenantId> {
        let state = &self.state;
        let left_out =
            aftermath::left_out(state).find(|(id, known)| *known == name || id.to_string() == name);
        let present = || {
            state
                .find_tenant(name)
                .or_else(|| state.find_deleted_tenant(name))
        };
        left_out.map(|(id, _)| id).or_else(|| Some(present()?.0))
    }

    /// The tenants that the option `flag` names.
    pub fn tenants(&self, flag: &str, names: &[String]) -> anyhow::Result<BTreeSet<TenantId>> {
        let find = |name: &String| {
            self.tenant(name)
                .with_context(|| format!("{flag}: the backup has no tenant '{name}'"))
        };
        names.iter().map(find).collect()
    }

    /// Some tenants that earlier recoveries left out and that are not in `skipped`: those that one record describes.
    pub fn left_out(&self, skipped: &BTreeSet<TenantId>) -> anyhow::Result<Option<Backup>> {
        let wanted = &aftermath::left_out(&self.state)
            .map(|(id, _)| id)
            .collect::<BTreeSet<_>>()
            - skipped;
        let Some(first) = wanted.first() else {
            return Ok(None);
        };
        for record in self.records.iter().rev() {
            // An addition that no backup shows may still have served commits, which are in its epoch.
            let is_addition = record.scope == Scope::Tenants;
            let Some(encoded) = is_addition.then_some(&record.state).or(record.left_out.as_ref()) else {
                continue;
            };
            let (mut recorded, tables) = decode_whole(encoded)?.into_parts();
            let state = aftermath::leave_out(&mut recorded, &wanted);
            if !state.tenants.is_empty() {
                let left_out = serde_json::from_value::<Report>(record.report.clone())?.left_out;
                return Ok(Some(Backup {
                    archived_lsns: left_out
                        .into_iter()
                        .flat_map(|tenant| tenant.archived_lsns)
                        .collect(),
                    scope: Scope::Tenants,
                    state,
                    tables,
                    interrupted: is_addition.then(|| record.clone()),
                    ..self.clone()
                }));
            }
        }
        bail!(
            "the store lacks the record of the recovery that left out tenant {first}; --without {first} skips it"
        )
    }
}

pub fn decode(state: &str) -> anyhow::Result<State> {
    Ok(decode_whole(state)?.into_parts().0)
}

fn decode_whole(state: &str) -> anyhow::Result<Replicated> {
    Replicated::decode(state.as_bytes()).context("cannot read the state in a recovery record")
}

async fn newest_readable(store: &BlobStore, versions: &[StateVersion]) -> anyhow::Result<Option<Replicated>> {
    let skip = |error: &anyhow::Error| {
        eprintln!("warning: {error:#}; using the one before, which lacks the last changes")
    };
    backups::read_newest(store, versions, skip).await
}
