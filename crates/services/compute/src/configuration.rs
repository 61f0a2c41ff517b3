//! Postgres settings: the stored files, and the values that the sidecar manages.

pub mod config_files;
pub mod full_page_writes;
pub mod isolation;
pub(crate) mod libraries;
pub mod own_config;
pub(crate) mod rollback;
pub(crate) mod settings;
mod size;
pub(crate) mod workers;
