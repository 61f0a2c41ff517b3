//! Serving WAL to pageservers, proposers and computes.

pub mod boundary;
pub mod checked_wal;
pub mod decoded;
pub mod feed;
pub(crate) mod follow_wal;
pub mod read_wal;
pub(crate) mod recent_wal;
pub mod selection;
pub(crate) mod watch;
