//! Why a node does not do what the controllers ask.

use std::path::PathBuf;
use std::sync::Arc;

use lakebed_blobstore::BlobError;
use lakebed_crypto::KeyError;
use lakebed_types::{Generation, Lsn, ShardIdentity, TenantId, TimelineId};

use crate::storage::layer_store::LayerStoreError;
use crate::storage::manifest::ManifestError;
use crate::timeline::{NotTaken, TimelineError};

/// Why a request of the controller was not done.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The shard is owned at a higher generation.
    #[error("shard {shard} of tenant {tenant} is attached at generation {known}; {asked} is out of date")]
    StaleGeneration {
        /// Tenant.
        tenant: TenantId,
        /// Shard.
        shard: ShardIdentity,
        /// Known generation.
        known: Generation,
        /// Generation of the request.
        asked: Generation,
    },
    /// The shard is not attached here.
    #[error("shard {shard} of tenant {tenant} is not attached to this pageserver")]
    NotAttached {
        /// Tenant.
        tenant: TenantId,
        /// Shard.
        shard: ShardIdentity,
    },
    /// No such timeline.
    #[error("timeline {0} is not known here")]
    NoTimeline(TimelineId),
    /// This process began a while ago and has not come to it yet.
    #[error("timeline {0} is still being opened: try again")]
    Opening(TimelineId),
    /// The timeline was never imported or created.
    #[error("timeline {0} is not in object storage and has no parent: import it first")]
    NeverStored(TimelineId),
    /// Stored layers need a parent that the controllers do not name.
    #[error(
        "cannot open timeline {timeline}: its stored data depends on timeline {parent}, but the controllers record \
         it as detached; during a split, abort the split and repeat it, and otherwise \
         check whether object storage was rolled back to before the detach"
    )]
    StillHangs {
        /// Timeline.
        timeline: TimelineId,
        /// What it reads from.
        parent: TimelineId,
    },
    /// The parent does not reach the branch point.
    #[error("timeline {parent} has ingested up to {reached}, not yet up to {lsn}")]
    ParentBehind {
        /// Parent.
        parent: TimelineId,
        /// Its last record.
        reached: Lsn,
        /// Branch point.
        lsn: Lsn,
    },
    /// Some timelines could not be opened; the others are.
    #[error("could not be opened: {}", each(.0))]
    NotOpened(Vec<(TimelineId, NodeError)>),
    /// A timeline could not be opened or stored.
    #[error(transparent)]
    Timeline(#[from] TimelineError),
    /// A file was not taken.
    #[error(transparent)]
    NotTaken(#[from] NotTaken),
    /// Something branches from a timeline that is to be deleted.
    #[error("timeline {timeline} cannot be deleted before timeline {child}, which branches from it")]
    HasBranch {
        /// Which.
        timeline: TimelineId,
        /// The branch.
        child: TimelineId,
    },
    /// A shard that is split off could not be filled.
    #[error("{0}")]
    NotFilled(Arc<crate::split::fill::FillError>),
    /// The import failed.
    #[error(transparent)]
    Import(#[from] crate::write::import::ImportError),
    /// The local list of attachments could not be written.
    #[error("{path}: {source}")]
    Local {
        /// The file.
        path: PathBuf,
        /// What the operating system said.
        source: std::io::Error,
    },
}

impl From<KeyError> for NodeError {
    fn from(error: KeyError) -> NodeError {
        NodeError::Timeline(error.into())
    }
}

fn each(errors: &[(TimelineId, NodeError)]) -> String {
    let each = errors
        .iter()
        .map(|(timeline, error)| format!("timeline {timeline}: {error}"));
    each.collect::<Vec<_>>().join("; ")
}

impl NodeError {
    /// Whether the tenant's key was missing.
    pub(super) fn is_of_key(&self) -> bool {
        match self {
            NodeError::NotOpened(errors) => errors.iter().any(|(_, error)| error.is_of_key()),
            NodeError::Timeline(TimelineError::Key(_)) => true,
            NodeError::Timeline(TimelineError::Unobtainable(error)) => {
                matches!(**error, LayerStoreError::Key(_))
            }
            _ => false,
        }
    }

    /// Whether object storage is away, so that what else is tried now would fail as well.
    pub(super) fn is_of_storage(&self) -> bool {
        if let NodeError::NotOpened(errors) = self {
            return errors.iter().any(|(_, error)| error.is_of_storage());
        }
        let NodeError::Timeline(
            TimelineError::Blob(error) | TimelineError::Manifest(ManifestError::Blob(error)),
        ) = self
        else {
            return false;
        };
        matches!(error, BlobError::Timeout { .. } | BlobError::Store { .. })
    }
}
