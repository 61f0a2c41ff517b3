//! Whether a leader may act on its state, which is empty or outdated if the controllers have lost their directories.

use lakebed_placement::recovery::aftermath;
use lakebed_placement::{State, StateVersion};

/// The objection to a state from before a recovery.
pub const SUPERSEDED: &str = "a recovery has superseded this controller's state; if other controllers now manage the cluster, stop this one";

/// What a member may do.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Standing {
    /// It does not lead.
    Follower,
    /// It leads, and has yet to check its state.
    Checking,
    /// It leads, but its state is empty or outdated although the cluster has data.
    NeedsRecovery(String),
    /// It manages the cluster, in this epoch of recovery.
    Active(u64),
}

impl Standing {
    pub(crate) fn epoch(&self) -> Option<u64> {
        match self {
            Standing::Active(epoch) => Some(*epoch),
            _ => None,
        }
    }

    /// That of a leader, given any objection from the nodes or from the backups in `store`.
    pub fn of(
        state: &State,
        objection: Option<String>,
        store: Option<&str>,
        is_store_checked: bool,
    ) -> Standing {
        let quote = |store: &str| format!("'{}'", store.replace('\'', r"'\''"));
        match objection {
            Some(objection) => Standing::NeedsRecovery(format!(
                "{objection}. It changes nothing until you run `lakebed recover --from {}` with this controller's --connect; add --dry-run to see what that restores",
                store.map_or("STORE".to_owned(), quote)
            )),
            None if is_store_checked => Standing::Active(state.epoch()),
            None => Standing::Checking,
        }
    }
}

/// The objection if a backup is newer than the leader's state.
pub fn newer_backup(own: &StateVersion, backup: &StateVersion) -> Option<String> {
    backup.is_after(own).then(|| match backup.epoch > own.epoch {
        true => SUPERSEDED.to_owned(),
        false => {
            format!("this controller has {own} of the cluster's state, but the object store has {backup}")
        }
    })
}

/// The objection if a backup under another cluster ID describes the data that this controller would manage. Clusters with different
/// tenants may share a store.
pub fn foreign_backup(own: &State, other: Option<&State>) -> Option<&'static str> {
    let has_data = |other: &State| !other.tenants.is_empty() || aftermath::left_out(other).next().is_some();
    if own.tenants.is_empty() && other.is_none_or(has_data) {
        return Some("this controller knows no tenants, but the object store holds a cluster");
    }
    let shares_tenant = other.is_some_and(|other| {
        own.tenants
            .keys()
            .any(|tenant| other.tenants.contains_key(tenant))
    });
    shares_tenant.then_some(
        "the object store has a later state of this controller's tenants, so its directory is an old copy",
    )
}
