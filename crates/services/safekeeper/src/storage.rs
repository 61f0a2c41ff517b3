//! What is on disk: WAL segments, control files, and their recovery after a crash.

pub mod control_file;
pub mod data_dir;
pub mod disk;
pub mod durable_file;
pub(crate) mod encrypted_segment;
pub mod flush_mark;
pub mod recovery;
pub mod timeline_keys;
pub mod wal_files;
pub mod wal_store;
