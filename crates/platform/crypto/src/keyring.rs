//! The tenant keys of a process.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use lakebed_types::TenantId;
use tokio::sync::watch;

use crate::{CryptoError, KeyError, TenantKey, container};

/// How a tenant's data is read and written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// The tenant is not encrypted.
    Plain,
    /// New data is encrypted.
    Encrypted {
        /// The tenant's key.
        key: TenantKey,
        /// All older data is encrypted too, so plaintext is refused as a downgrade.
        required: bool,
    },
}

impl Access {
    /// The key for new data, if it is to be encrypted.
    pub fn key(&self) -> Option<&TenantKey> {
        match self {
            Access::Plain => None,
            Access::Encrypted { key, .. } => Some(key),
        }
    }

    /// The key for stored data that is `encrypted`, or `None` for plaintext that may be read as it is.
    ///
    /// # Errors
    /// [`CryptoError::Key`] for encrypted data without a key, [`CryptoError::NotEncrypted`] for a downgrade.
    pub fn key_to_read(&self, encrypted: bool) -> Result<Option<&TenantKey>, CryptoError> {
        match (self, encrypted) {
            (Access::Plain, true) => Err(KeyError::missing().into()),
            (Access::Encrypted { key, .. }, true) => Ok(Some(key)),
            (Access::Encrypted { required: true, .. }, false) => Err(CryptoError::NotEncrypted),
            (_, false) => Ok(None),
        }
    }

    /// What to store at `place`: a [`container`], or `plain` itself for a tenant that is not encrypted.
    pub fn seal<B: AsRef<[u8]> + From<Vec<u8>>>(&self, place: &[u8], plain: B) -> B {
        match self.key() {
            Some(key) => container::seal(key, place, plain.as_ref()).into(),
            None => plain,
        }
    }

    /// The content of what is stored at `place`, whether it is a [`container`] or acceptable plaintext.
    ///
    /// # Errors
    /// As [`Access::key_to_read`] and [`container::open`].
    pub fn open<B: AsRef<[u8]> + From<Vec<u8>>>(&self, place: &[u8], stored: B) -> Result<B, CryptoError> {
        match self.key_to_read(container::is_sealed(stored.as_ref()))? {
            Some(key) => container::open(key, place, stored.as_ref()).map(B::from),
            None => Ok(stored),
        }
    }
}

/// The state of every encrypted tenant's key. Clones share it. By default no tenant is encrypted.
#[derive(Clone, Debug, Default)]
pub struct Keyring(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// Spares page reads the lock in a process that has never had an encrypted tenant.
    used: AtomicBool,
    tenants: RwLock<BTreeMap<TenantId, Result<Access, KeyError>>>,
    changes: watch::Sender<u64>,
}

impl Keyring {
    fn with_state<T>(&self, tenant: TenantId, look: impl FnOnce(&Result<Access, KeyError>) -> T) -> T {
        if !self.0.used.load(Ordering::Acquire) {
            return look(&Ok(Access::Plain));
        }
        let tenants = self.0.tenants.read().unwrap_or_else(PoisonError::into_inner);
        look(tenants.get(&tenant).unwrap_or(&Ok(Access::Plain)))
    }

    /// How to access a tenant's data now. It never waits.
    ///
    /// # Errors
    /// The tenant is encrypted and its key cannot be used.
    pub fn get(&self, tenant: TenantId) -> Result<Access, KeyError> {
        self.with_state(tenant, Clone::clone)
    }

    /// A cheaper [`Keyring::get`], to call before using a cached data key or cached plaintext.
    ///
    /// # Errors
    /// As [`Keyring::get`].
    pub fn check(&self, tenant: TenantId) -> Result<(), KeyError> {
        self.with_state(tenant, |state| state.as_ref().map(drop).map_err(Clone::clone))
    }

    /// Waits until [`Keyring::get`] succeeds. The caller bounds the wait.
    pub async fn available(&self, tenant: TenantId) -> Access {
        let mut changes = self.changes();
        loop {
            if let Ok(access) = self.get(tenant) {
                return access;
            }
            // `self` keeps the sender alive.
            let _ = changes.changed().await;
        }
    }

    /// Sets a tenant's state. `Ok(Access::Plain)` forgets the tenant. Setting the same state again wakes nobody.
    pub fn set(&self, tenant: TenantId, state: Result<Access, KeyError>) {
        let mut tenants = self.0.tenants.write().unwrap_or_else(PoisonError::into_inner);
        let changed = if state == Ok(Access::Plain) {
            tenants.remove(&tenant).is_some()
        } else {
            self.0.used.store(true, Ordering::Release);
            tenants.insert(tenant, state.clone()) != Some(state)
        };
        drop(tenants);
        if changed {
            self.0.changes.send_modify(|count| *count += 1);
        }
    }

    /// The encrypted tenants, with or without a usable key.
    pub fn tenants(&self) -> Vec<TenantId> {
        let tenants = self.0.tenants.read().unwrap_or_else(PoisonError::into_inner);
        tenants.keys().copied().collect()
    }

    /// Counts the changes of any tenant's state.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_is_accepted_until_encryption_is_required() {
        let key = TenantKey::generate();
        let access = |required| Access::Encrypted {
            key: key.clone(),
            required,
        };
        let plain = b"plain".to_vec();
        assert_eq!(Access::Plain.seal(b"p", plain.clone()), plain);
        let sealed = access(false).seal(b"p", plain.clone());
        assert_eq!(access(true).open(b"p", sealed.clone()), Ok(plain.clone()));
        assert_eq!(access(false).open(b"p", plain.clone()), Ok(plain.clone()));
        assert_eq!(access(true).open(b"p", plain), Err(CryptoError::NotEncrypted));
        assert_eq!(Access::Plain.open(b"p", sealed), Err(KeyError::missing().into()));
    }

    #[tokio::test]
    async fn a_waiter_resumes_when_the_key_is_back() {
        let (keyring, tenant) = (Keyring::default(), "01".repeat(16).parse().unwrap());
        assert_eq!(keyring.get(tenant), Ok(Access::Plain));
        let (changes, revoked) = (keyring.changes(), KeyError::Revoked("disabled".to_owned()));
        keyring.set(tenant, Err(revoked.clone()));
        keyring.set(tenant, Err(revoked.clone()));
        assert_eq!(*changes.borrow(), 1);
        assert_eq!(keyring.check(tenant), Err(revoked));

        let access = Access::Encrypted {
            key: TenantKey::generate(),
            required: true,
        };
        let grant = async { keyring.set(tenant, Ok(access.clone())) };
        let (waited, ()) = tokio::join!(biased; keyring.available(tenant), grant);
        assert_eq!(waited, access);
    }
}
