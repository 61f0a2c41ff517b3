//! The controllers' state in object storage: written by the leader, read by a recovery.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use lakebed_blobstore::{BlobError, BlobStore, PartialUpload};
use lakebed_placement::replicated::Replicated;
use lakebed_placement::{State, StateVersion};
use lakebed_storage_format::control::{self, Chain, ChainError};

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

/// Reads and checks a backup, and discards its tables.
///
/// # Errors
/// The store fails, or the object is corrupt or of a newer format.
pub async fn read(store: &BlobStore, version: &StateVersion) -> anyhow::Result<State> {
    Ok(read_whole(store, version).await?.into_parts().0)
}

/// Reads and checks a backup with its tables, be it one object or a base and differences.
///
/// # Errors
/// As for [`read`]. A lost base or difference is a [`ChainError`], and no earlier backup may take its place.
pub async fn read_whole(store: &BlobStore, version: &StateVersion) -> anyhow::Result<Replicated> {
    let context = || unusable(version);
    let chain = read_chain(store, version).await?;
    let whole = Replicated::replay(chain.records()).with_context(context)?;
    ensure!(
        whole.state().version() == Some(version),
        "{}: it holds another state than its name says",
        context()
    );
    Ok(whole)
}

fn unusable(version: &StateVersion) -> String {
    format!("cannot use the backup {}", path(version))
}

/// Reads the objects of a backup and checks their checksums, but decodes no state.
///
/// # Errors
/// As for [`read_whole`].
pub async fn read_chain(store: &BlobStore, version: &StateVersion) -> anyhow::Result<Chain> {
    let context = || unusable(version);
    let mut chain = Chain::new(version.revision);
    while let Some(revision) = chain.wanted() {
        let object = match store
            .get(&control::path(&version.cluster, version.epoch, revision))
            .await
        {
            Err(BlobError::NotFound(_)) if revision != version.revision => Default::default(),
            object => object?,
        };
        match chain.push(&object) {
            Err(ChainError::Object(error)) => Err(error).with_context(context)?,
            pushed => pushed.with_context(context)?,
        }
    }
    Ok(chain)
}

/// The newest of these backups of one epoch, in order, that can be read. A corrupt whole one is reported to `skip`.
///
/// # Errors
/// As for [`read_whole`]. No earlier backup takes the place of a base or a difference.
pub async fn read_newest(
    store: &BlobStore,
    versions: &[StateVersion],
    skip: impl Fn(&anyhow::Error),
) -> anyhow::Result<Option<Replicated>> {
    for (at, version) in versions.iter().enumerate().rev() {
        let error = match read_whole(store, version).await {
            Err(error)
                if error.is::<ChainError>()
                    || error.downcast_ref() == Some(&control::BackupError::Corrupt) =>
            {
                error
            }
            read => return read.map(Some),
        };
        // What is left of a torn difference need not show that it was one.
        let follows_part = match versions[..at].last() {
            Some(before) => control::is_part(&store.get(&path(before)).await?),
            None => false,
        };
        ensure!(
            !follows_part && !error.is::<ChainError>(),
            "{error:#}. If the controllers are running, try again. Otherwise restore that object, or move it and all later ones aside to recover an earlier state"
        );
        skip(&error);
    }
    Ok(None)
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
    pulse_on(store, cluster, unix_time().as_secs() / 86_400).await
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

async fn pulse_on(store: &BlobStore, cluster: &str, day: u64) -> Result<(), BlobError> {
    let (path, content) = (
        control::pulse_path(cluster),
        format!("{:016x}{FENCED}", rand::random::<u64>()),
    );
    let refusal = match store.put(&path, content.clone().into()).await {
        Err(error) if error.is_version_limit() => error,
        done => return done,
    };
    // Such stores allow 10,000 versions, and a day has 8,640 pulses. Older releases watch only the first name.
    let spare = format!("{path}-{day}");
    let is_new = store.size(&spare).await?.is_none();
    store.put(&spare, content.into()).await?;
    if is_new {
        tracing::warn!(%refusal, "writing the leader's pulse to {spare}");
        let mut earlier = store.list(control::DIRECTORY).await?;
        earlier.retain(|other| other.starts_with(&format!("{path}-")) && *other != spare);
        store.delete_all(earlier).await?;
    }
    Ok(())
}

/// Deletes what crashes have left of the backups up to `last`, in its epoch.
///
/// # Errors
/// The store fails.
pub async fn abort_uploads(store: &BlobStore, last: &StateVersion) -> Result<(), BlobError> {
    // Elsewhere a backup is a single request, which leaves nothing.
    if store.local_directory().is_none() {
        return Ok(());
    }
    for upload in PartialUpload::list(store, control::DIRECTORY).await? {
        if let Some((cluster, epoch, revision)) = control::parse_path(&upload.path)
            && cluster == last.cluster
            && epoch == last.epoch
            && revision <= last.revision
        {
            upload.abort(store).await?;
        }
    }
    Ok(())
}

/// The contents of a cluster's recently written pulse objects.
async fn recent_pulses(store: &BlobStore, cluster: &str, now: Duration) -> Result<Vec<Vec<u8>>, BlobError> {
    let (path, mut pulses) = (control::pulse_path(cluster), Vec::new());
    for object in store.list_objects(control::DIRECTORY).await? {
        let written = Duration::from_secs(object.written_unix_s.max(0).unsigned_abs());
        if object.path.starts_with(&path) && now.saturating_sub(written) < OLD_PULSE {
            pulses.push(store.get(&object.path).await?.to_vec());
        }
    }
    Ok(pulses)
}

/// Whether a cluster has such a leader, wherever it runs. Takes up to 15 seconds; calls `on_wait` before it waits.
///
/// # Errors
/// The store fails.
pub async fn has_pulse(store: &BlobStore, cluster: &str, on_wait: impl FnOnce()) -> Result<bool, BlobError> {
    let now = unix_time();
    let first = recent_pulses(store, cluster, now).await?;
    if first.is_empty() {
        return Ok(false);
    }
    on_wait();
    let began = Instant::now();
    while began.elapsed() < PULSE_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(500)).await;
        if recent_pulses(store, cluster, now).await? != first {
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

#[cfg(test)]
mod tests {
    use lakebed_s3test::{CREDENTIALS, MemoryS3, S3Server};

    use super::*;

    #[tokio::test]
    async fn partial_backups_expire_with_the_complete_ones() {
        let home = tempfile::tempdir().unwrap();
        let store = BlobStore::open(&format!("file://{}", home.path().display())).unwrap();
        let files = [("c", 4), ("c", 6), ("d", 4)].map(|(cluster, revision)| {
            let file = home.path().join(control::path(cluster, 1, revision) + "#1");
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(&file, "state").unwrap();
            file
        });
        let last = StateVersion {
            cluster: "c".to_owned(),
            epoch: 1,
            revision: 5,
        };
        abort_uploads(&store, &last).await.unwrap();
        assert_eq!(files.map(|file| file.exists()), [false, true, true]);
    }

    #[tokio::test]
    async fn the_pulse_outlasts_a_limit_on_versions() {
        let server = MemoryS3::start();
        server.limit_versions(2);
        let credentials = CREDENTIALS.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let store = BlobStore::open_as(
            &S3Server::store(&server.address, ""),
            Default::default(),
            credentials,
        )
        .unwrap();
        let mut before = Vec::new();
        for day in [1, 1, 2, 2, 3, 3] {
            pulse_on(&store, "c", day).await.unwrap();
            let pulses = recent_pulses(&store, "c", unix_time()).await.unwrap();
            assert!(pulses != before && pulses.len() <= 2, "day {day}");
            before = pulses;
        }
    }
}
