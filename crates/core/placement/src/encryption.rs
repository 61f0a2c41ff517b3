//! A tenant's wrapped key, and the steps from plaintext to encryption.
//!
//! ```text
//!  Begin ─► Stored (the key is in the bucket; nodes may use it) ─► Finish (no plaintext is left)
//! ```

use std::collections::BTreeSet;

use lakebed_types::{NodeId, TenantId};
use serde::{Deserialize, Serialize};

use crate::command::Command;
use crate::state::{Tenant, TenantState, TimelineState};

/// A tenant key, wrapped by the customer's key. It is no secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WrappedTenantKey {
    /// Names the customer's key.
    pub uri: String,
    /// As the key's provider returned it.
    pub ciphertext: String,
    /// Identifies the tenant key, which never changes.
    pub fingerprint: String,
}

/// The encryption of a tenant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encryption {
    /// The current wrapping.
    pub key: WrappedTenantKey,
    /// Starts at 1 and rises with each rotation.
    pub version: u64,
    /// The newest version that is known to be in a backup of the state. While it is 0, no node gets the key.
    pub stored_version: u64,
    /// The newest version that the bucket and every running node have, so that earlier ones are not needed.
    pub settled_version: u64,
    /// No plaintext is left, so nodes refuse plaintext.
    pub required: bool,
}

/// A command about encryption.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EncryptionChange {
    /// Creates a tenant that never has plaintext.
    Create {
        /// A [`Command::CreateTenant`].
        create: Box<Command>,
        /// Its key.
        key: WrappedTenantKey,
    },
    /// Starts to encrypt an existing tenant.
    Begin {
        /// The tenant.
        tenant: TenantId,
        /// Its key.
        key: WrappedTenantKey,
    },
    /// Replaces the wrapping of the same tenant key.
    Rotate {
        /// The tenant.
        tenant: TenantId,
        /// The version that is replaced.
        version: u64,
        /// The new wrapping.
        key: WrappedTenantKey,
    },
    /// Records that a backup of the state has this version.
    Stored {
        /// The tenant.
        tenant: TenantId,
        /// The version.
        version: u64,
    },
    /// Records that the running nodes have unwrapped this version too.
    Settled {
        /// The tenant.
        tenant: TenantId,
        /// The version.
        version: u64,
    },
    /// Records that no plaintext is left.
    Finish {
        /// The tenant.
        tenant: TenantId,
    },
}

impl Tenant {
    /// The nodes that have its data or are about to get some.
    pub fn holders(&self) -> BTreeSet<NodeId> {
        let owners = self.all_shards().map(|(_, placed)| placed.node);
        let secondaries = self.secondaries.iter().flat_map(|nodes| nodes.values().copied());
        let keepers = self
            .timelines
            .values()
            .flat_map(|timeline| &timeline.keepers() | &timeline.leaving);
        owners.chain(secondaries).chain(keepers).collect()
    }

    /// Work in progress whose files the nodes may not count as plaintext. Encryption ends only after it.
    pub fn delays_encryption(&self) -> Option<&'static str> {
        let mut timelines = self.timelines.values();
        if self.state != TenantState::Active {
            Some("the tenant is not active")
        } else if !self.split.is_empty() || !self.former.is_empty() {
            Some("a split is in progress")
        } else if timelines
            .clone()
            .any(|timeline| timeline.state != TimelineState::Active || timeline.detaching)
        {
            Some("a branch is being created, detached or deleted")
        } else if timelines.any(|timeline| timeline.is_changing()) {
            Some("the safekeepers of a branch are changing")
        } else {
            None
        }
    }
}
