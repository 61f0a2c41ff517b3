//! The leases that record the drain of an agent. Each is named after its agent, which is also its holder.

use crate::Name;

/// The suffix of the lease that every drain has.
pub const DRAIN: &str = ".lakebed-drain";
/// The suffix of a second lease, if the drain is forced.
pub const FORCE: &str = ".lakebed-drain-force";

/// Whether a lease stands for a drain.
pub fn is_reserved(lease: &Name) -> bool {
    [DRAIN, FORCE]
        .iter()
        .any(|suffix| lease.as_str().ends_with(suffix))
}
