//! Names and metadata in object storage, shared by the services that write them and the tools that read them.
//!
//! Layers are in `lakebed-layer`, and the contents of WAL objects in `lakebed-walframe`.
#![forbid(unsafe_code)]

pub mod audit;
pub mod control;
pub mod manifest;
pub mod paths;
pub mod recovery;
pub mod wal_objects;
