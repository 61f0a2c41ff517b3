//! Directories that the controllers do not know. An upload in flight, or a former owner, can write them after a purge.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_blobstore::{BlobError, BlobStore, Listed, paths};
use lakebed_placement::State;
use lakebed_placement::recovery::aftermath;
use lakebed_placement::replicated::Replicated;
use lakebed_storage_format::control::{self, Chain, ChainError};
use lakebed_storage_format::{recovery, wal_objects};
use lakebed_types::{TenantId, TimelineId};

use crate::report::{Finding, Kind};

/// Older backups that are searched for purged timelines, in each cluster.
const OLDER_BACKUPS: usize = 8;
/// Allows for the upload of a backup. Nothing is deleted because of it.
const BACKUP_SECONDS: i64 = 60;

/// What the controllers' backups say about the directories of shards and WAL.
#[derive(Debug, Default)]
pub(crate) struct Owners {
    /// `None` unless the newest backup of each cluster was read.
    directories: Option<BTreeSet<String>>,
    /// Timelines that an older backup has and the newest lacks. Their IDs are never used again.
    purged: BTreeSet<TimelineId>,
    live: BTreeSet<TimelineId>,
    /// When each tenant's newest backup was stored, unless it is being recovered.
    backed_up: BTreeMap<TenantId, i64>,
}

impl Owners {
    /// `listed` is the controllers' directory, in path order.
    pub(crate) async fn read(
        store: &BlobStore,
        listed: &[Listed],
        findings: &mut Vec<Finding>,
    ) -> Result<Owners, BlobError> {
        let backups: Vec<_> = listed
            .iter()
            .filter_map(|it| control::parse_path(&it.path))
            .collect();
        let claims: Vec<_> = listed
            .iter()
            .filter_map(|it| recovery::parse_claim(&it.path))
            .collect();
        let mut owners = Owners::default();
        for versions in backups.chunk_by(|a, b| a.0 == b.0) {
            let Some((&(cluster, epoch, revision), older)) = versions.split_last() else {
                continue;
            };
            let path = control::path(cluster, epoch, revision);
            let newest = match read_state(store, (cluster, epoch, revision)).await? {
                Ok(newest) => newest,
                Err(finding) => {
                    // A leader deletes parts of a backup once it has stored a later one.
                    let now = store.list(control::DIRECTORY).await?;
                    let mut now = now.iter().filter_map(|path| control::parse_path(path));
                    let is_newest = !now.any(|it| it.0 == cluster && it > (cluster, epoch, revision));
                    // What is left of a torn difference need not show that it was one.
                    let before = older.last().filter(|it| it.1 == epoch);
                    let follows_part = match before.filter(|_| is_newest) {
                        Some(it) => control::is_part(&store.get(&control::path(cluster, epoch, it.2)).await?),
                        None => false,
                    };
                    let torn = follows_part.then(|| broken(Kind::Damaged, path));
                    findings.extend(finding.or(torn).filter(|_| is_newest));
                    return Ok(Owners::default());
                }
            };
            owners.live.extend(timelines(&newest));
            let directories = owners.directories.get_or_insert_default();
            for (id, tenant) in &newest.tenants {
                for timeline in tenant.timelines.keys() {
                    let shards = tenant.shards_in_force().chain(tenant.shards_to_be());
                    directories.extend(shards.map(|(shard, _)| paths::timeline(*id, shard, *timeline)));
                    directories.insert(wal_objects::directory(*id, *timeline));
                }
            }
            // A recovery may omit a timeline without purging it, or begin from an older backup.
            if claims.iter().any(|(_, claimed)| claimed.get() > epoch) {
                continue;
            }
            if let Some(backup) = listed.iter().find(|it| it.path == path)
                && aftermath::held_until(&newest, backup.written_unix_s.saturating_mul(1_000_000)).is_none()
            {
                owners
                    .backed_up
                    .extend(newest.tenants.keys().map(|id| (*id, backup.written_unix_s)));
            }
            for (_, _, revision) in older
                .iter()
                .rev()
                .filter(|older| older.1 == epoch)
                .take(OLDER_BACKUPS)
            {
                let state = read_state(store, (cluster, epoch, *revision)).await?;
                owners.purged.extend(state.iter().flat_map(timelines));
            }
        }
        owners.purged.retain(|timeline| !owners.live.contains(timeline));
        Ok(owners)
    }

    pub(crate) fn is_purged(&self, path: &str) -> bool {
        directory_of(path).is_some_and(|(_, timeline)| self.purged.contains(&timeline))
    }

    /// Whether a later backup has the object's tenant, but not its timeline. What a purge has left incomplete is not damage.
    pub(crate) fn is_abandoned(&self, object: &Listed) -> bool {
        let backed_up = paths::tenant_in(&object.path).and_then(|tenant| self.backed_up.get(&tenant));
        backed_up.is_some_and(|at| at.saturating_sub(object.written_unix_s) > BACKUP_SECONDS)
            && directory_of(&object.path).is_some_and(|(_, timeline)| !self.live.contains(&timeline))
    }

    /// The object's directory, if no backup has it. That proves no purge: it may be newer than the backups.
    pub(crate) fn unknown<'a>(&self, path: &'a str) -> Option<&'a str> {
        let (directory, _) = directory_of(path)?;
        (!self.directories.as_ref()?.contains(directory)).then_some(directory)
    }
}

/// The inner error: the backup was deleted since the listing, is corrupt, or has a newer format. It has a finding if a base or a
/// difference is lost.
pub(crate) async fn read_state(
    store: &BlobStore,
    (cluster, epoch, revision): (&str, u64, u64),
) -> Result<Result<State, Option<Finding>>, BlobError> {
    let mut chain = Chain::new(revision);
    while let Some(wanted) = chain.wanted() {
        let path = control::path(cluster, epoch, wanted);
        let (object, kind) = match store.get(&path).await {
            Err(BlobError::NotFound(_)) => (Default::default(), Kind::Missing),
            object => (object?, Kind::Damaged),
        };
        if let Err(error) = chain.push(&object) {
            let is_broken = matches!(error, ChainError::Broken(_));
            return Ok(Err(is_broken.then(|| broken(kind, path))));
        }
    }
    let state = Replicated::replay(chain.records()).map(|whole| whole.into_parts().0);
    let is_named = |state: &State| state.version().is_none_or(|it| it.revision == revision);
    Ok(state.ok().filter(is_named).ok_or(None))
}

fn broken(kind: Kind, path: String) -> Finding {
    let what = "the controllers' newest backup needs it, so no recovery is possible".to_owned();
    Finding { kind, path, what }
}

fn timelines(state: &State) -> impl Iterator<Item = TimelineId> {
    state
        .tenants
        .values()
        .flat_map(|tenant| tenant.timelines.keys().copied())
}

/// The directory of the timeline that an object of a shard or of the WAL archive belongs to.
pub(crate) fn directory_of(path: &str) -> Option<(&str, TimelineId)> {
    paths::tenant_in(path)?;
    let (_, rest) = path
        .split_once("/timelines/")
        .or_else(|| path.split_once("/wal/"))?;
    let (timeline, name) = rest.split_once('/')?;
    Some((&path[..path.len() - name.len() - 1], timeline.parse().ok()?))
}
