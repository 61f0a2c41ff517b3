//! The entries of the Raft log: a single command, an atomic update of a tenant's settings, a step of an upgrade, or a change of
//! records or tables.

use lakebed_types::{ImageBounds, TenantId, TimelineId};
use serde::{Deserialize, Serialize};

pub use crate::apply::upgrade::UpgradeStep;
use crate::index::Draft;
use crate::records::{RECORD_FORMAT, RecordChange};
use crate::replicated::{TableChange, refuse_unknown_fields};
use crate::state::{DecodeError, decode_versioned, stored_format};
use crate::versions::BRANCH_VERSION_FORMAT;
use crate::{Change, Command, Outcome, Rejection, Retention, Stamped, State};

/// The format that a controller must read before it is sent a [`TenantUpdate`].
pub const TENANT_UPDATE_FORMAT: u32 = 6;

/// New settings of a tenant. `None` keeps a setting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TenantUpdate {
    /// When pages get images.
    pub images: Option<ImageBounds>,
    /// How long history is retained.
    pub retention: Option<Retention>,
    /// Whether deletion is refused.
    pub protected: Option<bool>,
    /// Whether shards have secondaries.
    pub secondaries: Option<bool>,
}

impl TenantUpdate {
    /// A command for each setting. All need a tenant that is not being deleted, and only the first checks its value.
    pub fn commands(&self, tenant: TenantId) -> Vec<Command> {
        let commands = [
            self.images
                .map(|images| Command::SetImageBounds { tenant, images }),
            self.retention
                .map(|retention| Command::SetRetention { tenant, retention }),
            self.protected.map(|protected| {
                Change::Protect {
                    tenant,
                    branch: None,
                    protected,
                }
                .into()
            }),
            self.secondaries
                .map(|wanted| Change::SetSecondaries { tenant, wanted }.into()),
        ];
        commands.into_iter().flatten().collect()
    }

    fn apply(
        &self,
        state: &mut Draft<'_>,
        tenant: TenantId,
        at_unix_micros: i64,
    ) -> Result<Outcome, Rejection> {
        if state.cluster.is_none() {
            return Err(Rejection::UpgradeIncomplete);
        }
        let mut outcome = Outcome::Unchanged;
        for command in self.commands(tenant) {
            let result = state.apply(&Stamped {
                at_unix_micros,
                command,
            });
            debug_assert!(
                result.is_ok() || outcome == Outcome::Unchanged,
                "a partial update"
            );
            if result? == Outcome::Applied {
                outcome = Outcome::Applied;
            }
        }
        Ok(outcome)
    }
}

/// One entry. It is applied wholly or not at all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum LogEntry {
    /// A command, which is stored without this wrapper.
    #[serde(skip)]
    Command(Box<Stamped>),
    /// Changes several settings of a tenant.
    UpdateTenant {
        /// As in [`Stamped`].
        at_unix_micros: i64,
        /// The tenant.
        tenant: TenantId,
        /// Its new settings.
        update: TenantUpdate,
    },
    /// A step of a major-version upgrade.
    Upgrade {
        /// As in [`Stamped`].
        at_unix_micros: i64,
        /// The tenant.
        tenant: TenantId,
        /// The timeline with the new version.
        timeline: TimelineId,
        /// What happens to it.
        step: UpgradeStep,
    },
    /// A command of format 8.
    Records {
        /// As in [`Stamped`].
        at_unix_micros: i64,
        /// The command.
        change: RecordChange,
    },
    /// A command of format 9.
    Tables {
        /// As in [`Stamped`].
        at_unix_micros: i64,
        /// The command.
        change: TableChange,
    },
}

impl LogEntry {
    /// The stored form.
    pub fn encode(&self) -> Result<Vec<u8>, serde_json::Error> {
        match self {
            LogEntry::Command(stamped) => stamped.encode(),
            LogEntry::UpdateTenant { .. } => serde_json::to_vec(&(TENANT_UPDATE_FORMAT, self)),
            LogEntry::Upgrade { .. } => serde_json::to_vec(&(BRANCH_VERSION_FORMAT, self)),
            LogEntry::Records { .. } => serde_json::to_vec(&(RECORD_FORMAT, self)),
            LogEntry::Tables { change, .. } => serde_json::to_vec(&(change.format(), self)),
        }
    }

    /// Reads the stored form.
    pub fn decode(bytes: &[u8]) -> Result<LogEntry, DecodeError> {
        let entry = match stored_format(bytes)? {
            ..TENANT_UPDATE_FORMAT => decode_versioned(bytes).map(LogEntry::Command),
            // A recovery has the format of the state that it installs.
            _ => decode_versioned(bytes)
                .or_else(|error| decode_versioned(bytes).map(LogEntry::Command).map_err(|_| error)),
        }?;
        if let LogEntry::Tables { .. } = entry {
            refuse_unknown_fields(&serde_json::from_slice(bytes)?, &entry.encode()?)?;
        }
        Ok(entry)
    }

    /// Whether it removes a secret from the state, which earlier entries and snapshots still have.
    pub fn removes_secret(&self) -> bool {
        use crate::records::lake::LakeRecordChange::{DeleteKey, WrapKey};
        matches!(
            self,
            LogEntry::Records {
                change: RecordChange::Lake(WrapKey { .. } | DeleteKey(_)),
                ..
            }
        )
    }

    /// See [`State::apply`]. A log with entries of format 9 needs [`Replicated::apply`](crate::replicated::Replicated::apply):
    /// this function rejects them.
    pub fn apply(&self, state: &mut State) -> Result<Outcome, Rejection> {
        self.apply_to(&mut Draft::new(state, None))
    }

    pub(crate) fn apply_to(&self, state: &mut Draft<'_>) -> Result<Outcome, Rejection> {
        match self {
            LogEntry::Command(stamped) => state.apply(stamped),
            LogEntry::UpdateTenant {
                at_unix_micros,
                tenant,
                update,
            } => update.apply(state, *tenant, *at_unix_micros),
            LogEntry::Upgrade {
                at_unix_micros,
                tenant,
                timeline,
                step,
            } => state.transition(*at_unix_micros, true, |state| {
                step.clone().apply(state, *tenant, *timeline)
            }),
            LogEntry::Records {
                at_unix_micros,
                change,
            } => state.transition(*at_unix_micros, true, |state| change.clone().apply(state)),
            LogEntry::Tables { .. } => Err(Rejection::Invalid(
                "an entry of format 9 needs the tables; apply the log with `Replicated::apply`",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{active, apply, initialized, tenant_id};

    const GOLDEN: &str = include_str!("../../../../tests/fixtures/controller-commands-6.jsonl");

    #[test]
    fn format_6_changes_every_setting() {
        let entry = LogEntry::decode(GOLDEN.as_bytes()).unwrap();
        assert_eq!(entry.encode().unwrap(), GOLDEN.trim_end().as_bytes());
        let mut state = initialized(active());
        assert_eq!(entry.apply(&mut state), Ok(Outcome::Applied));
        assert_eq!(entry.apply(&mut state), Ok(Outcome::Unchanged));
        let tenant = &state.tenants[&tenant_id(1)];
        assert_eq!(
            (tenant.images.deltas, tenant.retention.seconds),
            (Some(8), Some(60))
        );
        assert!(tenant.protected && tenant.secondaries.is_some());
        assert_eq!(state.format(), 4);
    }

    #[test]
    fn a_rejected_update_changes_nothing() {
        let mut deleting = initialized(active());
        apply(&mut deleting, Command::DeleteTenant { tenant: tenant_id(1) }).unwrap();
        let invalid = GOLDEN.replace(r#""deltas":8"#, r#""deltas":0"#);
        for (before, stored) in [
            (active(), GOLDEN),
            (deleting, GOLDEN),
            (initialized(active()), &invalid),
        ] {
            let mut state = before.clone();
            let entry = LogEntry::decode(stored.as_bytes()).unwrap();
            assert!(entry.apply(&mut state).is_err());
            assert_eq!((state.tenants, state.cluster), (before.tenants, before.cluster));
        }
    }
}
