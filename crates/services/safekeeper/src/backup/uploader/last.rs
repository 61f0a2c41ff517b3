//! The last upload of a safekeeper that stops, so that object storage has every commit of a tier that was stopped cleanly.
//!
//! The safekeeper still serves meanwhile, so a slow store delays no commit. Later commits are left to the members that go on.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use futures::{FutureExt, StreamExt, stream};
use lakebed_types::{Lsn, NodeId};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{Backup, Known, Look};
use crate::owner::Maintenance;
use crate::server::{DELETED, Safekeeper};
use crate::storage::data_dir::Name;
use crate::timeline::Timeline;
use crate::view::View;

/// `lakebed up` kills a safekeeper that has not stopped after 45 seconds.
const TIMEOUT: Duration = Duration::from_secs(30);
/// How long a backlog of whole segments is left to an elected member that shows no progress.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long the owner may take to publish what was uploaded.
const PUBLICATION: Duration = Duration::from_secs(1);
const TIMELINES_AT_A_TIME: usize = 8;

/// Returns once the archive has the WAL that is committed now.
pub(crate) async fn upload_the_rest(safekeeper: &Safekeeper, backup: &Backup) -> anyhow::Result<()> {
    let names = safekeeper.names(|timeline| {
        let view = timeline.view().borrow().clone();
        archived(&view) < committed(&view)
    });
    let goals = names
        .iter()
        .map(|&name| (name, committed(&safekeeper.view(name))))
        .collect();
    let uploads = upload_all(safekeeper, backup, goals);
    // Otherwise the next start would not know what a failed or killed upload has left.
    let persisted =
        stream::iter(names).for_each_concurrent(TIMELINES_AT_A_TIME, |name| persist_commit(safekeeper, name));
    let uploaded = match timeout(TIMEOUT, futures::future::join(uploads, persisted).boxed()).await {
        Ok((uploaded, ())) => uploaded,
        Err(_) => Err(anyhow!("the upload did not finish within {TIMEOUT:?}")),
    };
    uploaded.context(
        "object storage may lack the newest WAL, so keep the data directory; a start uploads it once the cause is removed",
    )
}

/// A timeline that could not be opened has only its control state.
fn committed(view: &View) -> Lsn {
    view.state
        .as_ref()
        .map_or(Lsn::INVALID, |state| state.commit.max(view.commit))
}

fn archived(view: &View) -> Lsn {
    view.state.as_ref().map_or(Lsn::INVALID, |state| state.backup)
}

async fn upload_all(
    safekeeper: &Safekeeper,
    backup: &Backup,
    mut goals: Vec<(Name, Lsn)>,
) -> anyhow::Result<()> {
    if goals.is_empty() || backup.is_superseded().await? {
        return Ok(());
    }
    // Members that stop together begin with different timelines.
    let first = goals.len() * (safekeeper.config().node_id % 3) as usize / 3;
    goals.rotate_left(first);
    let uploads = stream::iter(goals).map(|(name, goal)| reach(safekeeper, backup, name, goal));
    // One timeline's failure must not cancel the others.
    let results: Vec<_> = uploads.buffer_unordered(TIMELINES_AT_A_TIME).collect().await;
    results.into_iter().collect()
}

/// Only the goal counts: another member may reach it first, and an upload that reaches it may still fail to delete parts.
async fn reach(safekeeper: &Safekeeper, backup: &Backup, name: Name, goal: Lsn) -> anyhow::Result<()> {
    let Ok(timeline) = safekeeper.timeline(name) else {
        return Ok(());
    };
    let node = NodeId(safekeeper.config().node_id);
    let is_done = move |view: &View| {
        let is_member = view
            .state
            .as_ref()
            .is_some_and(|state| state.membership.contains(node));
        archived(view) >= goal || !is_member || view.stopped.as_deref() == Some(DELETED)
    };
    let uploaded = tokio::select! {
        biased;
        () = until(&timeline, is_done) => return Ok(()),
        uploaded = upload(safekeeper, backup, &timeline, goal) => uploaded,
    };
    if uploaded.is_ok() || timeout(PUBLICATION, until(&timeline, is_done)).await.is_ok() {
        return Ok(());
    }
    // The exit names only one timeline.
    uploaded
        .with_context(|| format!("timeline {}", name.1))
        .inspect_err(|error| tracing::warn!(tenant = %name.0, "the last upload failed: {error:#}"))
}

/// Leaves whole segments to the elected member. That one would wait with the rest, so each member uploads the rest itself.
async fn upload(
    safekeeper: &Safekeeper,
    backup: &Backup,
    timeline: &Timeline,
    goal: Lsn,
) -> anyhow::Result<()> {
    let view = loop {
        let view = timeline.view().borrow().clone();
        if let Some(reason) = &view.stopped {
            bail!("it is stopped: {reason}");
        }
        let reached = archived(&view);
        let segment = view.state.as_ref().map_or(u64::MAX, |state| state.segment_bytes);
        let progress = until(timeline, move |view| archived(view) > reached);
        if goal.0.saturating_sub(reached.0) < segment || timeout(PATIENCE, progress).await.is_err() {
            break view;
        }
    };
    let look = Look::at(safekeeper, backup, timeline).context("it is stopped")?;
    let mut known = Known::default();
    known.compared = archived(&view);
    Ok(look.upload(&mut known).await?)
}

async fn until(timeline: &Timeline, holds: impl Fn(&View) -> bool) {
    // The timeline has the sender.
    let _ = timeline.view().wait_for(holds).await;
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
