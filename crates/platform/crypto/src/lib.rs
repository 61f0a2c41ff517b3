//! Envelope encryption of a tenant's data at rest.
//!
//! ```text
//! customer's key ── wraps ──► TenantKey ── wraps ──► DataKey ── encrypts ──► one file or object
//! ```
//!
//! A [`Keyring`] holds the tenant keys of a process. [`container`] is the format of immutable files and objects; files that
//! are appended to use [`DataKey`] directly. A *place* is a byte string that names a file, such as its path in object storage.
//! A data key unwraps only for the place that it was made for, so a file cannot stand in for another.
//!
//! All primitives come from AWS-LC. This crate does no I/O of its own and does not talk to key services.

pub mod container;
mod error;
mod key;
mod keyring;

pub use error::{CryptoError, KeyError};
pub use key::{
    DataKey, KEY_BYTES, NONCE_BYTES, TAG_BYTES, TenantKey, WRAPPED_KEY_BYTES, WrappedKey, random_nonce,
};
pub use keyring::{Access, Keyring};
