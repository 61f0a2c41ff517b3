//! Policies, and masked copies between stock Postgres clusters.

mod application;
mod common;
mod contents;
mod policy;
mod refusals;
mod schema_only;
