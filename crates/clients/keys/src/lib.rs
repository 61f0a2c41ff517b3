//! Customer keys, and the tenant keys that they wrap.
//!
//! ```text
//!  controller: generate, wrap ─► its state ─► backup in the bucket ─► nodes: store, unwrap, recheck ─► Keyring
//! ```
//!
//! * [`KeyUri`] names a customer's key, and [`Providers`] wraps and unwraps with it.
//! * [`NodeKeys`] keeps the keys of a safekeeper or pageserver and feeds its keyring.
//! * [`BucketKeys`] reads the keys from a backup, for tools that work without a cluster.
//! * [`usage`] decides what still needs a customer's key.
//!
//! A tenant key is never stored or sent between Lakebed's processes unwrapped.
#![forbid(unsafe_code)]

mod bucket;
pub mod file;
mod http;
mod kms;
mod node;
mod providers;
mod reader;
mod record;
mod service;
mod uri;
pub mod usage;
mod vault;

pub use bucket::BucketKeys;
pub use node::{Holdings, NodeKeys};
pub use providers::{ProviderError, Providers};
pub use record::KeyRecord;
pub use service::{MAX_KEYS_PER_REQUEST, deliver};
pub use uri::{InvalidKeyUri, KeyUri};
