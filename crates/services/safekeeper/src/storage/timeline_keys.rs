//! A timeline's view of the keyring.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lakebed_crypto::{Access, KeyError, Keyring};
use lakebed_types::{TenantId, TimelineId};

use crate::storage::data_dir::Name;

/// How the WAL of one timeline is encrypted. By default it is not.
///
/// Encryption is never switched off. Once the timeline is known to be encrypted, a keyring that does not know its tenant
/// means a missing key, so that no plaintext is written beside ciphertext.
#[derive(Clone, Debug)]
pub struct TimelineKeys {
    keyring: Keyring,
    name: Name,
    /// Shared by all clones.
    encrypted: Arc<AtomicBool>,
}

impl Default for TimelineKeys {
    fn default() -> TimelineKeys {
        TimelineKeys::new(Keyring::default(), (TenantId([0; 16]), TimelineId([0; 16])))
    }
}

impl TimelineKeys {
    /// The keys of the timeline `name`.
    pub fn new(keyring: Keyring, name: Name) -> TimelineKeys {
        TimelineKeys {
            keyring,
            name,
            encrypted: Arc::default(),
        }
    }

    pub(crate) fn name(&self) -> Name {
        self.name
    }

    /// How to read and write the WAL now.
    pub(crate) fn access(&self) -> Result<Access, KeyError> {
        // Read first, so that a concurrent switch to encryption does not look like a lost key.
        let encrypted = self.encrypted.load(Ordering::Acquire);
        match self.keyring.get(self.name.0)? {
            Access::Plain if encrypted => Err(KeyError::missing()),
            Access::Plain => Ok(Access::Plain),
            access => {
                if !encrypted {
                    self.set_encrypted();
                }
                Ok(access)
            }
        }
    }

    /// Whether the timeline is readable and writable without a key.
    pub(crate) fn is_plain(&self) -> bool {
        self.access() == Ok(Access::Plain)
    }

    pub(crate) fn set_encrypted(&self) {
        self.encrypted.store(true, Ordering::Release);
    }
}
