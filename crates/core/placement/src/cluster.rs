//! The cluster as a whole: its identity, its controllers, and the order of its states.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::access::{AuditLog, Tokens};
use crate::lake::Lake;
use crate::state::{State, is_default};

/// The most controllers, learners included.
pub const MAX_CONTROLLERS: usize = 7;

/// Cluster-wide state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// Identifies the data and orders its states.
    pub version: StateVersion,
    /// Identifies the Raft group. A recovery moves the data to a new group.
    pub group: String,
    /// Address of the object store in which the state is backed up.
    pub store: Option<String>,
    /// The controllers by ID. Raft's own configuration says which of them vote.
    pub controllers: BTreeMap<u64, Member>,
    /// An operator has asked to even out the pageservers.
    pub rebalancing: bool,
    /// Keys and tokens.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tokens: Tokens,
    /// The newest audit records. Adding one makes no new revision.
    #[serde(default, skip_serializing_if = "is_default")]
    pub audit: AuditLog,
    /// Lake jobs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lake: Lake,
}

/// A controller.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Member {
    /// `host:port` of its gRPC service.
    pub address: String,
    /// Its failure domain; empty if it has none.
    pub zone: String,
}

/// Names one state of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StateVersion {
    /// ID of the cluster. It survives recovery.
    pub cluster: String,
    /// Number of recoveries.
    pub epoch: u64,
    /// Number of changes in this epoch.
    pub revision: u64,
}

impl StateVersion {
    /// Whether this is a later state of the same cluster.
    pub fn is_after(&self, other: &StateVersion) -> bool {
        self.cluster == other.cluster && self > other
    }
}

impl fmt::Display for StateVersion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "revision {}.{}", self.epoch, self.revision)
    }
}

impl State {
    /// Its version; none before the cluster is initialized.
    pub fn version(&self) -> Option<&StateVersion> {
        self.cluster.as_ref().map(|cluster| &cluster.version)
    }

    /// The epoch of its version, which each recovery raises.
    pub fn epoch(&self) -> u64 {
        self.version().map_or(0, |version| version.epoch)
    }
}
