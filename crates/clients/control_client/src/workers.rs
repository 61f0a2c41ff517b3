//! The rules for background workers that computes, agents and controllers share.
//!
//! Workers are identified by their library's name, without directory, version and extension.

pub use lakebed_proto::settings::ALLOWED_WORKERS;
/// A Postgres setting: the libraries whose idle workers do not keep an endpoint awake.
pub const SUSPENDABLE_WORKERS: &str = "lakebed.suspendable_workers";
/// Libraries whose workers neither act on other systems nor miss anything during a suspension.
pub const HARMLESS: &[&str] = &["pg_prewarm", "pg_stash_advice", "pg_wait_sampling"];

/// The names in the value of either setting.
pub fn libraries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|name| !name.is_empty())
}
