//! A standby's warmer: a sidecar without Postgres that keeps a set of kept files current, for the next primary on its host.
//!
//! ```text
//!  safekeepers ──► log ──► changes ──► cache ──► segments ──► takeover (in the primary)
//!  pageservers ──► fetch ◄── plan ◄──────┘
//! ```
//!
//! `log`, `changes`, `cache` and `plan` are pure, and `warmer` drives them. It takes no term and stores nothing in the tier.
//! After any error it publishes nothing. `docs/internals/standby.md` explains why the pages are right.

pub(crate) mod cache;
pub(crate) mod changes;
mod fetch;
mod log;
pub(crate) mod plan;
mod segments;
pub(crate) mod takeover;
mod warmer;

pub use warmer::Warmer;
