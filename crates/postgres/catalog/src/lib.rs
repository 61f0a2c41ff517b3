//! Queries that find what a database's contents depend on outside Postgres's files, and what a change of that invalidates.
//!
//! This crate only provides SQL and parses results, so it serves both connections and single-user mode. All statements need a
//! superuser and `search_path = pg_catalog`. The queries read nothing but catalogs.
#![forbid(unsafe_code)]

mod affected;
mod column_versions;
mod dependencies;
mod pending;
mod query;
pub mod server;

pub use affected::{Affected, Change, Kind, affected, affected_indexes, affects_stored_data};
pub use column_versions::{stamped_columns, uses_column_versions};
pub use dependencies::{
    Collation, DEFAULT_COLLATION, Database, Library, Provider, REFRESH_VERSIONS, collations, databases,
    libraries, mark_as_mixed,
};
pub use pending::{PENDING_FILE, Pending};
pub use query::{Error, Query, literal, one_line};
