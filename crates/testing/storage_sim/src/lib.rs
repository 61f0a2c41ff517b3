//! Simulates what a branch's layers cost over months.
//!
//! The decisions are the pageserver's own: when to flush, what to compact, expire, join and evict, and when a page needs an image.
//! They run on a real [`LayerMap`](lakebed_layer::LayerMap) in virtual time. Only the contents of layers are modelled, as expected
//! values ([`Table`]). One shard is simulated and stands for all.
//!
//! Compaction takes no time here. Reads, a child branch's own writes and the WAL archive are not simulated.
#![forbid(unsafe_code)]

mod clock;
mod compactor;
mod ledger;
mod scenario;
mod shard;
mod table;

pub use ledger::Period;
pub use scenario::{DAY, Scenario, Workload};
pub use table::Table;

#[cfg(test)]
mod tests;
