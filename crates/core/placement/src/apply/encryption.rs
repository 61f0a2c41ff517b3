//! Commands about a tenant's key.

use lakebed_types::TenantId;

use super::{Applied, changed};
use crate::command::{Command, Outcome, Rejection};
use crate::encryption::{Encryption, EncryptionChange, WrappedTenantKey};
use crate::index::Draft;

fn first(key: WrappedTenantKey, required: bool) -> Option<Encryption> {
    Some(Encryption {
        key,
        version: 1,
        stored_version: 0,
        settled_version: 1,
        required,
    })
}

impl Draft<'_> {
    pub(super) fn change_encryption(&mut self, change: EncryptionChange) -> Applied {
        match change {
            EncryptionChange::Create { create, key } => {
                let Command::CreateTenant { tenant, .. } = *create else {
                    return Err(Rejection::Invalid("only a tenant is created with a key"));
                };
                let outcome = self.execute(*create)?;
                self.tenant_mut(tenant)?.encryption = first(key, true);
                Ok(outcome)
            }
            EncryptionChange::Begin { tenant, key } => {
                let tenant = self.tenant_to_stay(tenant)?;
                match &tenant.encryption {
                    None => tenant.encryption = first(key, false),
                    // A repeated request has drawn another tenant key, which is dropped.
                    Some(known) if known.key.uri == key.uri => return Ok(Outcome::Unchanged),
                    Some(_) => return Err(Rejection::Encrypted(tenant.name.clone())),
                }
                Ok(Outcome::Applied)
            }
            EncryptionChange::Rotate { tenant, version, key } => {
                let known = self.encryption_mut(tenant)?;
                if known.key.fingerprint != key.fingerprint {
                    return Err(Rejection::Invalid("a rotation must keep the tenant key"));
                }
                if known.version != version {
                    return Err(Rejection::KeyChanged);
                }
                (known.key, known.version) = (key, version.saturating_add(1));
                Ok(Outcome::Applied)
            }
            EncryptionChange::Stored { tenant, version } => {
                let known = self.encryption_mut(tenant)?;
                let before = known.stored_version;
                known.stored_version = before.max(version.min(known.version));
                Ok(changed(before != known.stored_version))
            }
            EncryptionChange::Settled { tenant, version } => {
                let known = self.encryption_mut(tenant)?;
                let before = known.settled_version;
                known.settled_version = before.max(version.min(known.stored_version));
                Ok(changed(before != known.settled_version))
            }
            EncryptionChange::Finish { tenant } => {
                let required = &mut self.encryption_mut(tenant)?.required;
                Ok(changed(!std::mem::replace(required, true)))
            }
        }
    }

    fn encryption_mut(&mut self, id: TenantId) -> Result<&mut Encryption, Rejection> {
        let tenant = self.tenant_mut(id)?;
        let known = tenant.encryption.as_mut();
        known.ok_or_else(|| Rejection::NotEncrypted(tenant.name.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::Change;
    use crate::fixture::{active, apply, initialized, tenant_id};

    fn key(uri: &str, fingerprint: &str) -> WrappedTenantKey {
        WrappedTenantKey {
            uri: uri.to_owned(),
            ciphertext: format!("{fingerprint} under {uri}"),
            fingerprint: fingerprint.to_owned(),
        }
    }

    #[test]
    fn a_tenant_key_is_never_replaced() {
        let tenant = tenant_id(1);
        let begin = |uri, fingerprint| EncryptionChange::Begin {
            tenant,
            key: key(uri, fingerprint),
        };
        let rotate = |version, uri, fingerprint| EncryptionChange::Rotate {
            tenant,
            version,
            key: key(uri, fingerprint),
        };
        let early = apply(&mut active(), Change::Encryption(begin("a", "1")).into());
        assert_eq!(early, Err(Rejection::UpgradeIncomplete));

        let mut state = initialized(active());
        let mut run = |change| apply(&mut state, Change::Encryption(change).into());
        assert!(matches!(
            run(rotate(1, "a", "1")),
            Err(Rejection::NotEncrypted(_))
        ));
        assert_eq!(run(begin("a", "1")), Ok(Outcome::Applied));
        assert_eq!(run(begin("a", "2")), Ok(Outcome::Unchanged));
        assert!(matches!(run(begin("b", "2")), Err(Rejection::Encrypted(_))));
        assert!(matches!(run(rotate(1, "b", "2")), Err(Rejection::Invalid(_))));
        assert_eq!(run(rotate(1, "b", "1")), Ok(Outcome::Applied));
        assert_eq!(run(rotate(1, "c", "1")), Err(Rejection::KeyChanged));
        let settle = || EncryptionChange::Settled { tenant, version: 2 };
        assert_eq!(run(settle()), Ok(Outcome::Unchanged), "it is not in the bucket");
        for (version, outcome) in [(2, Outcome::Applied), (1, Outcome::Unchanged)] {
            assert_eq!(run(EncryptionChange::Stored { tenant, version }), Ok(outcome));
        }
        assert_eq!(run(settle()), Ok(Outcome::Applied));
        assert_eq!(run(EncryptionChange::Finish { tenant }), Ok(Outcome::Applied));
        let expected = Encryption {
            key: key("b", "1"),
            version: 2,
            stored_version: 2,
            settled_version: 2,
            required: true,
        };
        assert_eq!(state.tenants[&tenant].encryption, Some(expected));
    }
}
