//! Errors. A missing key says nothing about the data, so it has a type of its own.

/// Why a tenant's key cannot be used now. Callers wait and retry; they never repair or delete data because of it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The key service refuses the key.
    #[error("the tenant's encryption key is revoked: {0}")]
    Revoked(String),
    /// The key has not arrived, or the key service cannot be reached.
    #[error("the tenant's encryption key is unavailable: {0}")]
    Unavailable(String),
}

impl KeyError {
    /// The error for encrypted data of a tenant that the keyring has no key for.
    pub fn missing() -> KeyError {
        KeyError::Unavailable("the data is encrypted, and this process was given no key for it".to_owned())
    }
}

/// Why bytes could not be decrypted. Every variant but [`CryptoError::Key`] means that the bytes are wrong.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CryptoError {
    /// There is no key to try.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// A tenant key has the wrong length.
    #[error("a tenant key has 32 bytes, not {0}")]
    KeyLength(usize),
    /// The wrapped data key is not authentic.
    #[error("cannot unwrap the data key: the file was altered, moved, or encrypted under another key")]
    Unwrap,
    /// Ciphertext is not authentic.
    #[error("encrypted data failed authentication: it was altered, moved or truncated")]
    Authentication,
    /// Plaintext where only ciphertext is accepted.
    #[error("the data is not encrypted, but its tenant requires encryption")]
    NotEncrypted,
    /// The container was written by a newer release.
    #[error("the encrypted container has version {0}; this release reads version 1. Use a newer lakebed")]
    Version(u16),
    /// No container has this length.
    #[error("the encrypted container is truncated")]
    Truncated,
}

impl From<CryptoError> for std::io::Error {
    /// Wrong bytes become `InvalidData`; a missing key does not.
    fn from(error: CryptoError) -> std::io::Error {
        match error {
            CryptoError::Key(error) => std::io::Error::other(error),
            error => std::io::Error::new(std::io::ErrorKind::InvalidData, error),
        }
    }
}
