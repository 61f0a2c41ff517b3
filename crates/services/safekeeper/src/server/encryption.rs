//! Follows the keyring: stops and restarts timelines with their key, and encrypts plaintext WAL in the background.
//!
//! A timeline without its key is *locked*. Its owner ends as after a crash, which closes its streams and drops its data key.
//! Its files stay as they are, and are read again when the key is back.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use lakebed_crypto::Access;
use lakebed_quorum::acceptor::Acceptor;
use lakebed_types::TenantId;
use tokio::sync::oneshot;

use super::{LOADS_AT_A_TIME, Safekeeper};
use crate::backup::uploader::Backup;
use crate::owner::Maintenance;
use crate::timeline::{self, LoadError, Loaded, Timeline};

/// The pause before an owner whose queue was full is asked again to check its key.
const BUSY_PAUSE: Duration = Duration::from_millis(100);
/// The pause before encryption is tried again after an error.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

impl Safekeeper {
    /// The number of plaintext WAL segments and WAL objects that a tenant's timelines on this node may still have. A timeline
    /// counts at least 1 until this process has checked it. The tenant's WAL is encrypted when all its safekeepers return 0.
    pub fn plaintext_remaining(&self, tenant: TenantId) -> u64 {
        let timelines = self.read();
        timelines
            .of_tenant(tenant)
            .map(|timeline| timeline.plaintext.load(Ordering::Acquire))
            .sum()
    }

    /// Whether a timeline of the tenant is here.
    pub fn holds(&self, tenant: TenantId) -> bool {
        self.read().of_tenant(tenant).next().is_some()
    }
}

/// Runs until the safekeeper ends. Encryption can take long, so locking does not wait for it.
pub(super) async fn run(safekeeper: Arc<Safekeeper>) {
    tokio::select! {
        () = lock_and_unlock(&safekeeper) => {}
        () = encrypt_all(&safekeeper) => {}
        () = safekeeper.ending().cancelled() => {}
    }
}

async fn lock_and_unlock(safekeeper: &Arc<Safekeeper>) {
    let activities = safekeeper.activities();
    let mut changes = activities.keyring.changes();
    let mut only = None;
    loop {
        let (mut busy, mut unlockable) = (false, Vec::new());
        let is_mismatched = |it: &Timeline| it.view().borrow().locked == it.activity.keys.access().is_ok();
        for name in only.unwrap_or_else(|| safekeeper.names(is_mismatched)) {
            let Ok(timeline) = safekeeper.timeline(name) else {
                continue;
            };
            let has_key = timeline.activity.keys.access().is_ok();
            let (locked, running) = {
                let view = timeline.view();
                let view = view.borrow();
                (view.locked, view.stopped.is_none())
            };
            if locked && has_key {
                unlockable.push(timeline);
            } else if let Some(working) = timeline.working.as_ref().filter(|_| running && !has_key) {
                busy |= working.repairs.try_send(Maintenance::CheckKey).is_err();
            }
        }
        for some in unlockable.chunks(LOADS_AT_A_TIME) {
            let (owned, some) = (safekeeper.clone(), some.to_vec());
            // A load must finish even if this task ends, because it writes to the data directory.
            let _ = safekeeper.streams.spawn(unlock(owned, some)).await;
        }
        only = tokio::select! {
            _ = changes.changed() => None,
            names = activities.locking.take() => Some(names).filter(|_| !busy),
            () = tokio::time::sleep(BUSY_PAUSE), if busy => None,
        };
    }
}

async fn unlock(safekeeper: Arc<Safekeeper>, timelines: Vec<Arc<Timeline>>) {
    let _changing = safekeeper.changing.lock().await;
    let restart = async |locked: &Arc<Timeline>| {
        if safekeeper.ending.is_cancelled() || !is_current(&safekeeper, locked) {
            return;
        }
        locked.join_owner().await;
        let view = locked.view().borrow().clone();
        let (directory, keys) = (safekeeper.directory(locked.name), locked.activity.keys.clone());
        let loaded = tokio::task::spawn_blocking(move || timeline::load_with(&directory, &keys, view.flush));
        match loaded.await {
            Ok(Ok(mut loaded)) => {
                keep_commit(&mut loaded, view.commit);
                locked.end("it starts again").await;
                safekeeper.start(locked.name, loaded);
            }
            Ok(Err(error)) => not_unlocked(locked, error),
            Err(error) => locked.cannot_be_mended(&error.to_string()),
        }
    };
    futures::future::join_all(timelines.iter().map(restart)).await;
}

/// The control file's commit LSN lags, and an idle timeline has no proposer to tell the newer one again.
fn keep_commit(loaded: &mut Loaded, commit: lakebed_types::Lsn) {
    let mut state = loaded.acceptor.state().clone();
    state.commit = state.commit.max(commit);
    if let Some(acceptor) = Acceptor::new(state, loaded.acceptor.ends().0) {
        loaded.acceptor = acceptor;
    }
}

fn not_unlocked(timeline: &Timeline, error: LoadError) {
    let reason = error.to_string();
    if error.needs_key() {
        return timeline.still_locked(reason);
    }
    match error.into_damage() {
        Some(damage) => {
            timeline.still_damaged(damage, "it was just found");
            timeline.activity.report_corruption();
        }
        None => timeline.cannot_be_mended(&reason),
    }
}

/// Whether the timeline has not been deleted or restarted.
fn is_current(safekeeper: &Safekeeper, timeline: &Arc<Timeline>) -> bool {
    let current = safekeeper.timeline(timeline.name);
    current.is_ok_and(|current| Arc::ptr_eq(&current, timeline))
}

/// Encrypts one timeline at a time, and one segment or object at a time.
async fn encrypt_all(safekeeper: &Safekeeper) {
    let activities = safekeeper.activities();
    let mut changes = activities.keyring.changes();
    let mut only = None;
    loop {
        let mut failed = false;
        let is_unchecked =
            |it: &Timeline| it.plaintext.load(Ordering::Acquire) > 0 && !it.activity.keys.is_plain();
        for name in only.unwrap_or_else(|| safekeeper.names(is_unchecked)) {
            let Ok(timeline) = safekeeper.timeline(name) else {
                continue;
            };
            let Ok(Access::Encrypted { required, .. }) = timeline.activity.keys.access() else {
                continue;
            };
            // A stopped timeline's turn comes when it starts again.
            if timeline.plaintext.load(Ordering::Acquire) == 0 || timeline.view().borrow().stopped.is_some() {
                continue;
            }
            if let Err(error) = encrypt(safekeeper, &timeline, required).await {
                let (tenant, id) = timeline.name;
                tracing::warn!(%tenant, timeline = %id, "encrypting WAL failed; retrying: {error:#}");
                failed = true;
            }
        }
        only = tokio::select! {
            _ = changes.changed() => None,
            names = activities.encrypting.take() => Some(names).filter(|_| !failed),
            () = tokio::time::sleep(RETRY_PAUSE), if failed => None,
        };
    }
}

async fn encrypt(safekeeper: &Safekeeper, timeline: &Arc<Timeline>, required: bool) -> anyhow::Result<()> {
    const STOPPED: &str = "the timeline is stopped";
    let working = timeline.working.as_ref().context(STOPPED)?;
    loop {
        let (answer, left) = oneshot::channel();
        let sent = working.repairs.send(Maintenance::Encrypt(answer)).await;
        sent.ok().context(STOPPED)?;
        match left.await.context(STOPPED)?.map_err(|reason| anyhow!(reason))? {
            0 => break,
            left => timeline.plaintext.store(left as u64, Ordering::Release),
        }
    }
    if let Some(backup) = safekeeper.backup().filter(|_| !required) {
        encrypt_objects(safekeeper, backup, timeline).await?;
    }
    timeline.plaintext.store(0, Ordering::Release);
    Ok(())
}

/// Every member checks all objects, because only it knows when its own last plaintext upload has finished.
async fn encrypt_objects(
    safekeeper: &Safekeeper,
    backup: &Backup,
    timeline: &Arc<Timeline>,
) -> anyhow::Result<()> {
    drop(timeline.activity.uploading.lock().await);
    let archive = backup.archive_of(timeline);
    // Listed first, so that one that is published meanwhile is among the objects.
    let partial = archive.partial_uploads().await?;
    let mut objects = archive.list().await?;
    // Members begin at different objects, so that they share the work.
    let state = timeline.view().borrow().state.clone();
    if let Some(members) = state.as_ref().map(|state| &state.membership.old) {
        let rank = members
            .iter()
            .position(|node| node.0 == safekeeper.config.node_id);
        let first = rank.map_or(0, |rank| objects.len() * rank / members.len());
        objects.rotate_left(first);
    }
    for (done, (object, _)) in objects.iter().enumerate() {
        let left = objects.len() - done;
        timeline.plaintext.store(left as u64, Ordering::Release);
        let Some(encrypted) = archive.encrypted_copy(object).await? else {
            continue;
        };
        ensure!(
            !backup.is_superseded().await?,
            "a recovery has replaced this node"
        );
        ensure!(
            is_current(safekeeper, timeline),
            "the timeline was deleted or restarted"
        );
        archive.store().put(&archive.path(object), encrypted).await?;
    }
    // A crash may have left plaintext in them. Aborted last, when those of running members have usually finished.
    for upload in partial {
        upload.abort(archive.store()).await?;
    }
    Ok(())
}
