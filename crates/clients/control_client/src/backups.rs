//! The controllers' state in object storage: written by the leader, read by a recovery.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use lakebed_blobstore::{BlobError, BlobStore};
use lakebed_placement::{State, StateVersion};
use lakebed_storage_format::control;

/// How often a leader shows that it is running.
pub const PULSE: Duration = Duration::from_secs(10);
/// A cluster without a pulse for this long has no leader.
const PULSE_TIMEOUT: Duration = Duration::from_secs(15);
/// A pulse of this age needs no watching, even if the clocks differ.
const OLD_PULSE: Duration = Duration::from_secs(300);
/// Ends the pulse of a leader that deletes nothing without looking for [recoveries](crate::recoveries).
const FENCED: &str = " fenced\n";

/// Path of the backup of a state.
pub fn path(version: &StateVersion) -> String {
    control::path(&version.cluster, version.epoch, version.revision)
}

/// All backups, by cluster and oldest first.
///
/// # Errors
/// The store fails.
pub async fn list(store: &BlobStore) -> Result<Vec<StateVersion>, BlobError> {
    Ok(among(&store.list(control::DIRECTORY).await?))
}

pub(crate) fn among(paths: &[String]) -> Vec<StateVersion> {
    let parsed = paths.iter().filter_map(|path| control::parse_path(path));
    let mut versions: Vec<_> = parsed
        .map(|(cluster, epoch, revision)| StateVersion {
            cluster: cluster.to_owned(),
            epoch,
            revision,
        })
        .collect();
    versions.sort();
    versions
}

/// The newest backup of each cluster in a [`list`].
pub fn newest(versions: &[StateVersion]) -> Vec<&StateVersion> {
    versions
        .chunk_by(|a, b| a.cluster == b.cluster)
        .filter_map(<[_]>::last)
        .collect()
}

/// Reads and checks a backup.
///
/// # Errors
/// The store fails, or the object is corrupt or of a newer format.
pub async fn read(store: &BlobStore, version: &StateVersion) -> anyhow::Result<State> {
    let path = path(version);
    let object = store.get(&path).await?;
    let decode = || {
        let state = State::decode(control::open(&object)?)?;
        ensure!(
            state.version() == Some(version),
            "it holds another state than its name says"
        );
        Ok(state)
    };
    decode().with_context(|| format!("cannot use the backup {path}"))
}

/// Stores an encoded state. A backup is never replaced.
///
/// # Errors
/// The store fails, or [`BlobError::Exists`].
pub async fn write(store: &BlobStore, version: &StateVersion, state: &[u8]) -> Result<(), BlobError> {
    store
        .put_if_absent(&path(version), control::seal(state).into())
        .await
}

/// Shows that a cluster has a leader that manages it.
///
/// # Errors
/// The store fails.
pub async fn pulse(store: &BlobStore, cluster: &str) -> Result<(), BlobError> {
    store
        .put(
            &control::pulse_path(cluster),
            format!("{:016x}{FENCED}", rand::random::<u64>()).into(),
        )
        .await
}

/// Whether a cluster has such a leader, wherever it runs. Takes up to 15 seconds; calls `on_wait` before it waits.
///
/// # Errors
/// The store fails.
pub async fn has_pulse(store: &BlobStore, cluster: &str, on_wait: impl FnOnce()) -> Result<bool, BlobError> {
    let path = control::pulse_path(cluster);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let is_recent =
        |written: i64| now.saturating_sub(Duration::from_secs(written.max(0).unsigned_abs())) < OLD_PULSE;
    if !store
        .list_objects(control::DIRECTORY)
        .await?
        .iter()
        .any(|object| object.path == path && is_recent(object.written_unix_s))
    {
        return Ok(false);
    }
    on_wait();
    let (first, began) = (store.get(&path).await?, Instant::now());
    while began.elapsed() < PULSE_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(500)).await;
        if store.get(&path).await? != first {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the last leader that used this store ran a release that can still purge data after a recovery.
///
/// # Errors
/// The store fails.
pub async fn had_unfenced_leader(store: &BlobStore, cluster: &str) -> Result<bool, BlobError> {
    match store.get(&control::pulse_path(cluster)).await {
        Err(BlobError::NotFound(_)) => Ok(false),
        pulse => Ok(!pulse?.ends_with(FENCED.as_bytes())),
    }
}
