//! Postgres configuration files, without IO.
//!
//! - [`syntax`] parses, quotes and edits one file.
//! - [`includes`] follows `include`, `include_if_exists` and `include_dir`.
//! - [`managed`] lists the settings that a compute sets itself or restricts.
//!
//! File contents are bytes: Postgres does not require UTF-8, and an edit must preserve the other lines exactly.
#![forbid(unsafe_code)]

pub mod access;
pub mod includes;
pub mod managed;
pub mod syntax;

pub use includes::{Configuration, Files, Setting};
pub use syntax::{Entry, Include, canonical, quote};

/// The main configuration file, relative to the data directory.
pub const MAIN_FILE: &str = "postgresql.conf";
/// The file that `ALTER SYSTEM` writes. Postgres reads it last.
pub const AUTO_FILE: &str = "postgresql.auto.conf";
