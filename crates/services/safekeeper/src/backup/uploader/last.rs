//! The last upload of a safekeeper that stops, so that object storage has every commit of a tier that was stopped cleanly.

use std::time::Duration;

use futures::{StreamExt, stream};

use super::{Backup, BackupError, Known, Look};
use crate::backup::schedule::lag;
use crate::server::Safekeeper;
use crate::storage::data_dir::Name;
use crate::timeline::Timeline;

/// The safekeeper takes no WAL meanwhile, so a store that hangs must not prolong a restart by much.
const TIMEOUT: Duration = Duration::from_secs(10);
const UPLOADS_AT_A_TIME: usize = 8;

/// Uploads the committed WAL that the archive lacks. Nobody is elected, because the other members may be stopping too.
pub(crate) async fn upload_the_rest(safekeeper: &Safekeeper, backup: &Backup) {
    let cause = match tokio::time::timeout(TIMEOUT, upload_all(safekeeper, backup)).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("it did not finish within {TIMEOUT:?}"),
    };
    tracing::warn!(
        cause,
        "the last upload of WAL failed, so object storage may lack commits; keep the data directory"
    );
}

async fn upload_all(safekeeper: &Safekeeper, backup: &Backup) -> Result<(), BackupError> {
    let names = safekeeper.names(has_backlog);
    if names.is_empty() || backup.is_superseded().await? {
        return Ok(());
    }
    let uploads = stream::iter(names).map(|name| upload(safekeeper, backup, name));
    // One timeline's failure must not cancel the others.
    let results: Vec<_> = uploads.buffer_unordered(UPLOADS_AT_A_TIME).collect().await;
    results.into_iter().collect()
}

fn has_backlog(timeline: &Timeline) -> bool {
    let view = timeline.view().borrow().clone();
    view.stopped.is_none() && lag(&view) > 0
}

async fn upload(safekeeper: &Safekeeper, backup: &Backup, name: Name) -> Result<(), BackupError> {
    let Ok(timeline) = safekeeper.timeline(name) else {
        return Ok(());
    };
    let state = timeline.view().borrow().state.clone();
    match Look::at(safekeeper, backup, &timeline).zip(state) {
        Some((look, state)) if state.membership.contains(look.node) => {
            let mut known = Known::default();
            known.compared = state.backup;
            look.upload(&mut known).await
        }
        _ => Ok(()),
    }
}
