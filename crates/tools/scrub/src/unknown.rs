//! Deletes the directories that the controllers do not know.
//!
//! A timeline is logged before any of its objects is stored, and its ID is never reused. So if a state that was current *after* a
//! directory was listed lacks the timeline, no later state has it.

use std::collections::BTreeSet;

use lakebed_blobstore::{BlobError, BlobStore, paths};
use lakebed_placement::recovery::aftermath;
use lakebed_placement::{State, StateVersion};
use lakebed_storage_format::{control, wal_objects};
use lakebed_types::{Epoch, ShardCount, ShardIdentity, TenantId, TimelineId};

use crate::names::{self, Name};
use crate::unowned::{directory_of, read_state};
use crate::{NOT_IN_BACKUPS, Options, Report, age, orphans, report};

/// Why unknown directories are not deleted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UnknownError {
    /// Object storage failed.
    #[error(transparent)]
    Blob(#[from] BlobError),
    /// The newest backup is missing, unreadable, older than the controllers' state, or of another epoch.
    #[error(
        "this store has no backup of these controllers' current state; check the store and --connect, and try again"
    )]
    NoBackup,
    /// The operator may still need what the recovery has omitted.
    #[error("nothing unknown is deleted during a recovery's hold; `lakebed recover --end-hold` ends it")]
    Held,
}

/// Deletes the directories in `report` that no branch can use again, and updates it. `current` must be a version of the
/// controllers' state that a quorum has confirmed after the scrub.
///
/// `discard_wal` removes a timeline from the safekeepers. If it fails, the archived WAL stays, so that the next scrub tries again.
///
/// # Errors
/// See [`UnknownError`].
pub async fn delete_unknown(
    store: &BlobStore,
    options: &Options,
    current: &StateVersion,
    report: &mut Report,
    discard_wal: impl AsyncFn(Epoch, (TenantId, TimelineId)) -> Result<(), String>,
) -> Result<(), UnknownError> {
    let listed = store.list(control::DIRECTORY).await?;
    let backups: BTreeSet<_> = listed
        .iter()
        .filter_map(|path| control::parse_path(path))
        .collect();
    let newest = backups.iter().rfind(|(cluster, ..)| *cluster == current.cluster);
    let newest =
        newest.filter(|(_, epoch, revision)| *epoch == current.epoch && *revision >= current.revision);
    let newest @ (cluster, ..) = *newest.ok_or(UnknownError::NoBackup)?;
    let state = read_state(store, newest).await?.or(Err(UnknownError::NoBackup))?;
    let clock = orphans::clock(store).await?;
    if aftermath::held_until(&state, clock.saturating_mul(1_000_000)).is_some() {
        return Err(UnknownError::Held);
    }
    // Another cluster's backup may lack its newest tenant.
    let named = options
        .tenant
        .filter(|_| backups.iter().all(|(other, ..)| *other == cluster));
    for leftover in report
        .leftovers
        .iter_mut()
        .filter(|leftover| leftover.why == NOT_IN_BACKUPS)
    {
        let (epoch, directory) = paths::split_epoch(&leftover.path);
        let (tenant, timeline) = match check_unused(&state, directory, named) {
            Ok(name) => name,
            Err(why) => {
                leftover.why = why.to_owned();
                continue;
            }
        };
        let store = store.in_epoch(epoch);
        let mut objects = store.list_objects(directory).await?;
        objects.retain(|object| names::parse(&object.path) != Name::Unknown);
        if objects
            .iter()
            .any(|object| age(clock, object.written_unix_s) < options.grace.as_secs())
        {
            leftover.why = "it is unused, but younger than the grace period".to_owned();
            continue;
        }
        if directory == wal_objects::directory(tenant, timeline)
            && let Err(error) = discard_wal(epoch, (tenant, timeline)).await
        {
            leftover.why = format!("it is unused, but the safekeepers may still have its WAL: {error}");
            continue;
        }
        store
            .delete_all(objects.into_iter().map(|object| object.path).collect())
            .await?;
        (leftover.state, leftover.why) = (
            report::State::Deleted,
            "the controllers have no such branch or shard".to_owned(),
        );
    }
    let deleted: BTreeSet<String> = report
        .leftovers_of(report::State::Deleted)
        .map(|leftover| leftover.path.clone())
        .collect();
    let is_inside = |path: &str| {
        path.match_indices('/')
            .any(|(end, _)| deleted.contains(&path[..end]))
    };
    report
        .findings
        .retain(|finding| !is_inside(&finding.path) && !deleted.contains(&finding.path));
    report
        .leftovers
        .retain(|leftover| leftover.state == report::State::Unknown || !is_inside(&leftover.path));
    Ok(())
}

/// A directory's timeline, or why it must stay. Of the tenants that `state` lacks, only the `named` one may be deleted.
fn check_unused(
    state: &State,
    directory: &str,
    named: Option<TenantId>,
) -> Result<(TenantId, TimelineId), &'static str> {
    let timeline = directory_of(&format!("{directory}/")).map(|(_, timeline)| timeline);
    let (id, timeline) = paths::tenant_in(directory).zip(timeline).ok_or(NOT_IN_BACKUPS)?;
    if aftermath::left_out(state).any(|(left_out, _)| left_out == id) {
        return Err("its tenant is not recovered yet");
    }
    let Some(tenant) = state.tenants.get(&id) else {
        return (named == Some(id)).then_some((id, timeline)).ok_or("an unknown tenant is deleted only with --tenant ID, and only if no other cluster shares the store");
    };
    // The count only rises, but a split to a higher one can be repeated.
    let mut replaced = (1..tenant.shard_count().map_or(0, ShardCount::get))
        .flat_map(|count| {
            (0..count).filter_map(move |index| ShardIdentity::new(index, ShardCount::new(count)?))
        })
        .filter(|shard| tenant.former.iter().all(|former| former.shard != *shard));
    match !tenant.timelines.contains_key(&timeline)
        || replaced.any(|shard| paths::timeline(id, shard, timeline) == directory)
    {
        true => Ok((id, timeline)),
        false => Err("its branch exists, and is new or has been part of a split"),
    }
}
