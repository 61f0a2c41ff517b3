//! The last upload of a safekeeper that stops, so that object storage has every commit of a tier that was stopped cleanly.
//!
//! The safekeeper still serves meanwhile, so a slow store delays no commit. Later commits are left to the members that go on.

use std::time::Duration;

use anyhow::{Context, anyhow};
use futures::{StreamExt, stream};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{Backup, BackupError, Known, Look};
use crate::backup::schedule::lag;
use crate::owner::Maintenance;
use crate::server::Safekeeper;
use crate::storage::data_dir::Name;
use crate::timeline::Timeline;
use crate::view::View;

// `lakebed up` kills a safekeeper that has not stopped after 45 seconds.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(25);
const PERSIST_TIMEOUT: Duration = Duration::from_secs(5);
const TIMELINES_AT_A_TIME: usize = 8;

/// Returns once the archive has the WAL that is committed now.
pub(crate) async fn upload_the_rest(safekeeper: &Safekeeper, backup: &Backup) -> anyhow::Result<()> {
    let error = match timeout(UPLOAD_TIMEOUT, upload_all(safekeeper, backup)).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => anyhow!("{error}"),
        Err(_) => anyhow!("the upload did not finish within {UPLOAD_TIMEOUT:?}"),
    };
    // Otherwise the next start would not know that there is something to upload.
    let persisted = stream::iter(safekeeper.names(has_backlog))
        .for_each_concurrent(TIMELINES_AT_A_TIME, |name| persist_commit(safekeeper, name));
    let advice = match timeout(PERSIST_TIMEOUT, persisted).await {
        Ok(()) => "it is uploaded after the next start",
        Err(_) => "it is uploaded when its branches run again",
    };
    Err(error).context(format!(
        "object storage may lack the newest WAL, so keep the data directory; {advice}"
    ))
}

fn has_backlog(timeline: &Timeline) -> bool {
    lag(&timeline.view().borrow()) > 0
}

async fn upload_all(safekeeper: &Safekeeper, backup: &Backup) -> Result<(), BackupError> {
    let mut names = safekeeper.names(has_backlog);
    if names.is_empty() || backup.is_superseded().await? {
        return Ok(());
    }
    // Members that stop together begin with different timelines.
    let first = names.len() * (safekeeper.config().node_id % 3) as usize / 3;
    names.rotate_left(first);
    let uploads = stream::iter(names).map(|name| upload(safekeeper, backup, name));
    // One timeline's failure must not cancel the others.
    let results: Vec<_> = uploads.buffer_unordered(TIMELINES_AT_A_TIME).collect().await;
    results.into_iter().collect()
}

/// Leaves whole segments to the elected member. It would wait with the rest, so each member uploads that itself.
async fn upload(safekeeper: &Safekeeper, backup: &Backup, name: Name) -> Result<(), BackupError> {
    let Ok(timeline) = safekeeper.timeline(name) else {
        return Ok(());
    };
    let Some(look) = Look::at(safekeeper, backup, &timeline) else {
        return Ok(());
    };
    let mut views = timeline.view();
    let commit = views.borrow().commit;
    let is_due = |view: &View| {
        let has_segments = view.state.as_ref().is_some_and(|state| {
            state.membership.contains(look.node)
                && commit.0.saturating_sub(state.backup.0) >= state.segment_bytes
        });
        view.stopped.is_some() || !has_segments
    };
    let view = views.wait_for(is_due).await.map(|view| view.clone());
    let view = view.unwrap_or_default();
    if let Some(reason) = &view.stopped {
        tracing::warn!(timeline = %name.1, reason, "a stopped timeline may have WAL that is not uploaded");
        return Ok(());
    }
    match view.state {
        Some(state) if state.membership.contains(look.node) && state.backup < commit => {
            let mut known = Known::default();
            known.compared = state.backup;
            look.upload(&mut known).await
        }
        _ => Ok(()),
    }
}

async fn persist_commit(safekeeper: &Safekeeper, name: Name) {
    let timeline = safekeeper.timeline(name).ok();
    if let Some(working) = timeline.as_ref().and_then(|timeline| timeline.working.as_ref()) {
        let (answer, written) = oneshot::channel();
        // A timeline that fails here is stopped, and has logged why.
        let _ = working.repairs.send(Maintenance::Control(answer)).await;
        let _ = written.await;
    }
}
