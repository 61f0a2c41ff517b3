//! Copies a tenant's sound objects out of the reach of the site that wrote them.

use std::collections::BTreeSet;

use anyhow::ensure;
use futures::{StreamExt, TryStreamExt, stream};
use lakebed_blobstore::{BlobError, BlobStore, paths};
use lakebed_placement::recovery::relocation::layer_epoch;
use lakebed_storage_format::manifest;
use lakebed_types::{Epoch, TenantId};

use super::layers::{Sound, manifest_path};
use super::report::Source;
use super::survey::{ATTEMPTS, Survey, TenantPlan, has_vanished};

/// Copies inside the store at a time.
pub const COPIES_AT_A_TIME: usize = 64;
/// Downloads at a time; each holds an object in memory.
const DOWNLOADS_AT_A_TIME: usize = 4;

/// Where the copy goes.
#[derive(Clone, Copy)]
pub enum Target<'a> {
    /// A new epoch of the same store.
    Epoch(Epoch),
    /// The same paths in another store.
    Store(&'a BlobStore),
}

/// Copies what `plan` names. If the old site deletes an object meanwhile, continues with a new plan; returns the last one.
pub async fn tenant(
    survey: &Survey<'_>,
    id: TenantId,
    mut plan: TenantPlan,
    target: Target<'_>,
    on_progress: &dyn Fn(usize, usize),
) -> anyhow::Result<TenantPlan> {
    let mut copied = BTreeSet::new();
    for attempt in 1.. {
        match objects(survey, id, &plan, target, &mut copied, on_progress).await {
            Ok(()) => break,
            Err(error) if attempt < ATTEMPTS && has_vanished(&error) => {}
            Err(error) => return Err(error),
        }
        let next = survey.tenant(id).await?;
        // WAL beyond a branch's end must not be in its directory, and a further loss needs the operator's consent.
        let is_no_worse = next.values().zip(plan.values()).all(|(next, before)| {
            next.report.last_lsn >= before.report.last_lsn
                && (before.report.incomplete || !next.report.incomplete)
        });
        ensure!(
            is_no_worse,
            "some of its objects were deleted while they were being copied"
        );
        plan = next;
    }
    let epoch = layer_epoch(&survey.backup.tenants[&id]);
    let manifests = plan.values().flat_map(|branch| &branch.manifests);
    let stored =
        stream::iter(manifests).map(|sound| store_manifest(survey.store, epoch, sound, &plan, target));
    stored
        .buffer_unordered(COPIES_AT_A_TIME)
        .try_collect::<()>()
        .await?;
    Ok(plan)
}

async fn objects(
    survey: &Survey<'_>,
    id: TenantId,
    plan: &TenantPlan,
    target: Target<'_>,
    copied: &mut BTreeSet<String>,
    on_progress: &dyn Fn(usize, usize),
) -> anyhow::Result<()> {
    let tenant = &survey.backup.tenants[&id];
    let mut wanted = Vec::new();
    for (timeline, branch) in plan {
        let epoch = Epoch::of(tenant.timelines[timeline].safekeepers.generation);
        wanted.extend(
            branch
                .wal
                .iter()
                .enumerate()
                .map(|(age, path)| (age, paths::in_epoch(epoch, path))),
        );
        let layers = branch.manifests.iter().flat_map(Sound::layers);
        wanted.extend(layers.map(|(path, _)| (usize::MAX, paths::in_epoch(layer_epoch(tenant), &path))));
    }
    // The newest WAL first: a running safekeeper soon replaces it.
    wanted.sort_unstable();
    wanted.retain(|(_, path)| !copied.contains(path));
    let total = copied.len() + wanted.len();
    let at_a_time = match target {
        Target::Epoch(_) => COPIES_AT_A_TIME,
        Target::Store(_) => DOWNLOADS_AT_A_TIME,
    };
    let copies =
        stream::iter(wanted).map(async |(_, path)| (object(survey.store, &path, target).await, path));
    let (mut copies, mut result) = (copies.buffer_unordered(at_a_time), Ok(()));
    while let Some((done, path)) = copies.next().await {
        match done {
            Ok(()) => drop(copied.insert(path)),
            // The rest is still worth copying, so that the next round is short.
            Err(vanished @ BlobError::NotFound(_)) => result = Err(vanished.into()),
            Err(error) => return Err(error.into()),
        }
        on_progress(copied.len(), total);
    }
    result
}

async fn object(store: &BlobStore, path: &str, target: Target<'_>) -> Result<(), BlobError> {
    match target {
        Target::Epoch(epoch) => {
            store
                .copy(path, &paths::in_epoch(epoch, paths::split_epoch(path).1))
                .await
        }
        Target::Store(other) => {
            let object = store.get(path).await?;
            let end = object.len() as u64;
            other.put(path, object).await?;
            match other.size(path).await? == Some(end) {
                true => Ok(()),
                false => Err(BlobError::Short {
                    path: path.to_owned(),
                    end,
                }),
            }
        }
    }
}

async fn store_manifest(
    store: &BlobStore,
    source: Epoch,
    sound: &Sound,
    plan: &TenantPlan,
    target: Target<'_>,
) -> anyhow::Result<()> {
    let mut manifest = sound.manifest.clone();
    manifest.format = manifest.format.max(manifest::FORMAT);
    manifest.gone.clear();
    // No controller would ever remove a branch that is lost or unknown.
    manifest.branches.retain(|child, _| {
        plan.get(child)
            .is_some_and(|child| child.report.wal != Source::Lost)
    });
    let (store, path) = match target {
        Target::Epoch(epoch) => (
            store.in_epoch(epoch),
            manifest_path(&sound.directory, (epoch.first_generation(), 1)),
        ),
        Target::Store(other) => (other.in_epoch(source), sound.path()),
    };
    Ok(store
        .put_if_absent(&path, manifest::encode(&path, &manifest)?)
        .await?)
}
