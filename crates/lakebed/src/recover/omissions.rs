//! Data in the store that the controllers' backup does not know, because backups were failing or were copied before the data.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use lakebed_blobstore::{BlobError, BlobStore, paths};
use lakebed_placement::recovery::relocation::layer_epoch;
use lakebed_placement::{Tenant, TimelineState};
use lakebed_storage_format::recovery::Scope;
use lakebed_types::TenantId;

use super::AT_A_TIME;
use super::backup::Backup;

/// One sentence for each omission, and for a branch its tenant.
pub type Omissions = BTreeMap<String, Option<TenantId>>;

/// The omissions in the tenants that are wanted.
pub async fn find(
    store: &BlobStore,
    backup: &Backup,
    is_wanted: impl Fn(&TenantId) -> bool,
) -> Result<Omissions, BlobError> {
    let tenants = backup.state.tenants.iter().filter(|(id, _)| is_wanted(id));
    let timelines = stream::iter(tenants).map(|(id, tenant)| timelines(store, *id, tenant));
    let mut found: Omissions = timelines.buffer_unordered(AT_A_TIME).try_concat().await?;
    for id in store
        .subdirectories("tenants")
        .await?
        .iter()
        .filter_map(|name| name.parse().ok())
    {
        if is_wanted(&id) && !backup.known_tenants.contains(&id) {
            found.insert(
                format!(
                    "no backup of the controllers knows the tenant in tenants/{id}, so it is not recovered"
                ),
                None,
            );
        }
    }
    if backup.scope == Scope::Cluster && backup.state.version() != Some(&backup.version) {
        found.insert(
            format!(
                "the backup of {} is corrupt, so its changes are not recovered",
                backup.version
            ),
            None,
        );
    }
    Ok(found)
}

async fn timelines(store: &BlobStore, id: TenantId, tenant: &Tenant) -> Result<Omissions, BlobError> {
    let (store, mut found) = (store.in_epoch(layer_epoch(tenant)), Omissions::new());
    for (shard, _) in tenant.shards_in_force().take(1) {
        let listed = store.list(&paths::shard(id, shard)).await?;
        let manifests = listed.iter().filter(|path| path.contains(paths::MANIFESTS));
        for timeline in manifests.filter_map(|path| paths::timeline_in(path)) {
            // The backup may have missed the end of an import, and commits after it.
            let known = tenant.timelines.get(&timeline);
            if known.is_none_or(|known| known.state == TimelineState::Importing) {
                found.insert(format!(
                    "the controllers' backup does not know the branch or restore of tenant {} in {}, so it is not recovered",
                    tenant.name,
                    store.full_path(&paths::timeline(id, shard, timeline))
                ), Some(id));
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_first_import_whose_end_the_backup_missed_is_reported() {
        let mut state = crate::recover::simulation::first_state().unwrap();
        let (id, mut tenant) = state.tenants.pop_first().unwrap();
        let (store, main) = (
            BlobStore::open("memory:").unwrap(),
            tenant.branches[&"main".parse::<lakebed_placement::Name>().unwrap()],
        );
        let directory = paths::timeline(id, tenant.shards_in_force().next().unwrap().0, main);
        store
            .put(&format!("{directory}/manifests/1"), "".into())
            .await
            .unwrap();
        for (state, count) in [(TimelineState::Active, 0), (TimelineState::Importing, 1)] {
            tenant.timelines.get_mut(&main).unwrap().state = state;
            assert_eq!(timelines(&store, id, &tenant).await.unwrap().len(), count);
        }
    }
}
