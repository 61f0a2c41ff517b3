//! Versions of pages: how they are kept in memory and in files, and put together for a read.
//!
//! ```text
//! ingest ─► Memtable ──flush──► level-0 layer ──merge──► current layer + history, per partition
//!              ▲ newest              ▲                        ▲ oldest
//!              └───────────── a read fills a Chain this way ──┘
//! ```
//!
//! - A [`Value`] is one version of one page: a whole image, or what redo needs of one WAL record (a delta).
//! - [`Memtable`] takes values as they are ingested; [`ImagePolicy`] says when a page's chain has become long.
//! - A layer *file* holds values sorted by page and LSN; [`mod@format`] writes, reads and checks it.
//! - [`LayerMap`] is which layers there are and which of them a read asks; [`read()`] asks them.
//! - [`next_compaction`] decides what to compact. [`Merge`] or [`Rewrite`] does it, a page at a time, keeping what [`ReadPoints`] still need.
//! - [`durable_steps`] says in which order a change becomes durable.
//! - A [`Chain`] collects values, newest first, until one that stands for itself.
//!
//! The crate is pure: it sees bytes and places in files, never a file. What a value does to a page is the business of
//! `redo` and `ingest`, what is stored when and where that of the pageserver.
//!
//! An edit copies the whole map.
#![forbid(unsafe_code)]

mod chain;
mod change;
pub mod clock;
mod compat;
mod desc;
pub mod eviction;
mod flush_policy;
pub mod format;
mod image;
pub mod key_text;
mod level0;
mod map;
mod memtable;
mod merge;
mod plan;
mod read;
mod replayed;
mod retention;
mod segments;
mod stored;
mod superseded;
mod value;
mod waste;

pub use chain::Chain;
pub use change::{Durable, durable_steps};
pub use compat::plan;
pub use desc::{BadLayerId, LayerDesc, LayerId, LayerKind};
pub use flush_policy::{FlushPolicy, Unflushed};
pub use image::{ImagePolicy, SinceImage};
pub use level0::Level0Job;
pub use map::{Base, Edit, Joined, LayerMap, MapChange, MapError, Merged, PageRange, Partition, Revision};
pub use memtable::{Memtable, MemtableError, SpareMemory, TablePage};
pub use merge::{
    Finished, Merge, MergeCount, MergeError, MergeRules, NewLayers, ReadLayer, Rewrite, Rewritten, Step,
};
pub use plan::{
    Compaction, Job, PartitionJob, Plan, PlanPolicy, Reclaimed, RewriteJob, RewriteKind, debt,
    next_compaction, until_late,
};
pub use read::{read, read_by};
pub use replayed::Replayed;
pub use retention::ReadPoints;
pub use segments::MakeImage;
pub use stored::Stored;
pub use superseded::Superseded;
pub use value::{Value, ValueKind};
pub use waste::DeadBytes;

#[cfg(test)]
mod tests;
