//! The commit path: from Postgres's WAL writes to the release of its flushes.
//!
//! The shim reports each write in a ring, and blocks the flush. [`wal_source`] reads the records and has the proposer
//! ([`lakebed_proposer::quorum`]) replicate them. When the commit LSN passes them, [`acks`] releases the flush.

pub mod acks;
pub mod group_commit;
pub mod pace;
pub(crate) mod path;
pub mod wal_source;
