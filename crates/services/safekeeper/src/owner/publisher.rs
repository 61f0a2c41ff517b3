//! Publishes a timeline's state to readers, and wakes the background tasks that a change concerns.

use std::sync::Arc;

use lakebed_quorum::acceptor::{Acceptor, Durable};
use lakebed_types::Lsn;
use tokio::sync::watch;
use tokio::task::JoinError;

use crate::activity::Activity;
use crate::read::recent_wal::RecentWal;
use crate::storage::disk::DiskError;
use crate::timeline::LoadError;
use crate::view::{Shards, View};

/// Why a timeline stops.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Reload(#[from] LoadError),
    #[error("the disk worker ended: {0}")]
    Worker(#[from] JoinError),
    #[error("{0}")]
    Acceptor(&'static str),
}

pub(crate) struct Publisher {
    view: Arc<watch::Sender<View>>,
    activity: Arc<Activity>,
    pub(crate) recent: Arc<RecentWal>,
}

impl Publisher {
    pub(crate) fn new(view: Arc<watch::Sender<View>>, activity: Arc<Activity>) -> Publisher {
        Publisher {
            view,
            activity,
            recent: Arc::default(),
        }
    }

    pub(super) fn shards(&self) -> Arc<Shards> {
        self.activity.shards.clone()
    }

    pub(crate) fn publish(&self, acceptor: &Acceptor, truncations: u64, disk_full: Option<&String>) {
        let changed = self.view.send_if_modified(|view| {
            let changed = view.full.as_ref() != disk_full;
            if changed {
                view.full = disk_full.cloned();
            }
            view.update(acceptor, truncations) || changed
        });
        if changed {
            self.activity.publish(acceptor.state().commit);
        }
    }

    /// Saves a copy of the state, if the control file has the same.
    pub(super) fn share(&self, stored: &Arc<Durable>) {
        self.view.send_if_modified(|view| {
            if view.has(stored) {
                view.state = Some(stored.clone());
            }
            false
        });
    }

    pub(super) fn wake_uploader(&self) {
        self.activity.touch();
    }

    /// A timeline that lacks its key or has corrupt WAL is restarted by the task that this wakes.
    pub(super) fn publish_failure(&self, failure: Failure) {
        let reason = failure.to_string();
        tracing::error!(reason, "timeline stopped");
        let (locked, damage) = match failure {
            Failure::Disk(error) => (error.needs_key(), None),
            Failure::Reload(error) => (error.needs_key(), error.into_damage()),
            Failure::Worker(_) | Failure::Acceptor(_) => (false, None),
        };
        let corrupt = damage.is_some();
        self.view
            .send_modify(|view| (view.stopped, view.locked, view.damage) = (Some(reason), locked, damage));
        self.activity.publish(Lsn::INVALID);
        if locked {
            self.activity.wake_key_tasks();
        } else if corrupt {
            self.activity.report_corruption();
        }
    }
}
