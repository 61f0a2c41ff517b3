//! A timeline of the shard table, and what can be asked of it without opening it.

use std::collections::BTreeSet;
use std::sync::Arc;

use lakebed_layer::{LayerId, LayerMap};
use lakebed_proto::v1;
use lakebed_types::TimelineId;

use super::Closed;
use crate::summary::{self, TimelineStatus};
use crate::timeline::claim::ClaimState;
use crate::timeline::{Identity, Timeline};

#[derive(Clone)]
pub(crate) enum Attached {
    Open(Arc<Timeline>),
    Closed(Arc<Closed>),
}

impl Attached {
    pub fn identity(&self) -> &Identity {
        match self {
            Attached::Open(timeline) => &timeline.identity,
            Attached::Closed(closed) => &closed.timeline.identity,
        }
    }

    pub fn status(&self) -> TimelineStatus {
        match self {
            Attached::Open(timeline) => TimelineStatus::of(timeline),
            Attached::Closed(closed) => closed.summary.status(&closed.timeline),
        }
    }

    pub fn figures(&self) -> v1::TimelineFigures {
        match self {
            Attached::Open(timeline) => summary::figures(timeline),
            Attached::Closed(closed) => closed.summary.figures(),
        }
    }

    pub fn inventory(&self) -> v1::TimelineInventory {
        match self {
            Attached::Open(timeline) => summary::inventory(timeline),
            Attached::Closed(closed) => closed.summary.inventory(),
        }
    }

    /// The layers, and which of them are local.
    pub fn layers(&self) -> (Arc<LayerMap>, BTreeSet<LayerId>) {
        match self {
            Attached::Open(timeline) => (timeline.layer_map(), timeline.local_layers()),
            Attached::Closed(closed) => (closed.timeline.layer_map(), closed.timeline.local_layers()),
        }
    }

    /// See [`ShardTable::plaintext_objects`](super::table::ShardTable::plaintext_objects).
    pub fn plaintext_objects(&self) -> u64 {
        match self {
            Attached::Open(timeline) => timeline.encryptor().plaintext_objects(),
            Attached::Closed(closed) => closed.timeline.plaintext_objects,
        }
    }

    pub fn logical_bytes(&self) -> Option<u64> {
        match self {
            Attached::Open(timeline) => timeline.logical_bytes(),
            Attached::Closed(closed) => closed.summary.logical_bytes(),
        }
    }

    /// Whether it has a branch point for this branch.
    pub fn has_branch(&self, branch: TimelineId) -> bool {
        match self {
            Attached::Open(timeline) => timeline.kept_history().branches.contains_key(&branch),
            Attached::Closed(closed) => closed.timeline.history().has_branch(branch),
        }
    }

    /// Whether a former owner may have stored more than it has.
    pub fn is_unfenced(&self) -> bool {
        match self {
            Attached::Open(timeline) => {
                matches!(
                    timeline.claim().state(),
                    ClaimState::Unfenced | ClaimState::Outdated
                )
            }
            Attached::Closed(closed) => closed.timeline.is_unfenced(),
        }
    }
}
