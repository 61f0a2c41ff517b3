//! Runs stock `pg_upgrade --link` on a branch without reading its tables.
//!
//! `pg_upgrade` reads only catalogs and sequences. So the old data directory is a *skeleton*, in which every other relation
//! file is a sparse placeholder. A file of the result that is a link to a placeholder stays in the parent branch's layers.
//!
//! The tenant's libraries run in these steps. An agent therefore starts them as a [`worker`] process with a compute's user.
#![forbid(unsafe_code)]

mod catalogs;
mod column_versions;
mod comparison;
mod configuration;
mod findings;
mod globals;
mod migration_notes;
mod placeholders;
mod programs;
mod rebuild;
mod remedies;
mod review;
mod rules;
mod skeleton;
mod warnings;
pub mod worker;
mod workspace;

pub use workspace::Workspace;
