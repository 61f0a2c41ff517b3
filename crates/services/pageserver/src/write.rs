//! How data arrives: imports and the WAL feed.

pub mod data_directory;
pub(crate) mod feed;
pub mod import;
pub mod ingest;
pub(crate) mod receive;
pub(crate) mod spool_cipher;
