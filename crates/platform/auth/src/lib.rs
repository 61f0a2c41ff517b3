//! Who a caller is, and what it may do.
//!
//! * [`principal`]: roles, and the check of a caller against a rule.
//! * [`certificate`]: the role that a certificate states. [`pki`] makes a CA and certificates.
//! * [`token`]: signed tokens, and the public keys that verify them.
//! * [`Authority`]: a process's current view of those keys.
//!
//! This crate opens no connection and no file.
#![forbid(unsafe_code)]

mod authority;
pub mod certificate;
pub mod pki;
pub mod principal;
pub mod token;

pub use authority::{Authority, Credential, Provider, Verification};
pub use principal::{Grant, Principal, Role, Target};

/// Why a credential is not accepted. The text never contains a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(pub String);

impl Refusal {
    /// A refusal with this reason.
    pub fn new(reason: impl Into<String>) -> Refusal {
        Refusal(reason.into())
    }
}

/// Seconds since 1970.
pub fn unix_seconds() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs())
}
