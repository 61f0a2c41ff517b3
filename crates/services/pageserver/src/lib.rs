//! The pageserver: pages of the shards it owns, at any LSN inside retention.
//!
//! * [`data_directory`]: which page a byte of a Postgres data directory belongs to; what an import reads.
//! * [`import`]: the first images of a timeline.
//! * [`ingest`]: WAL records become versions of pages and entries of the [`catalogue`].
//! * [`timeline`]: where versions live, from memory to object storage, and how a page is read.
//! * [`basebackup`]: the files that a compute boots from.
//! * [`layer_store`], [`manifest`]: the durable parts. `compaction`: the task that merges layers, in the `background`.
//!   [`deletion`]: what is left of a timeline goes.
//! * [`layer_handle`]: a layer, wherever it is; [`layer_disk`]: what of them is on local disk.
//! * [`reconstruct`]: replaying a page's values.
//! * [`page_cache`]: built pages, kept in memory; [`block_cache`]: blocks of layers.
//! * `memory`: the node's memory budget; `time_slices`: fair shares of its threads.
//! * [`image_queue`]: pages whose chains reads found long get images.
//! * [`fill`]: what a shard begins with that is split off another; [`former_files`]: what it gets at the end.
//! * [`node`]: the shards that this process owns; `feed`: WAL comes in; [`service`]: gRPC; [`daemon`]: the process.
#![forbid(unsafe_code)]

pub mod basebackup;
pub mod catalogue;
mod clock;
pub mod config;
pub mod daemon;
mod maintenance;
mod memory;
pub mod metrics;
pub mod node;
mod read;
pub mod replication_slots;
pub mod service;
mod split;
mod standby_feedback;
mod storage;
mod summary;
mod time_slices;
pub mod timeline;
mod write;

// The public paths. Code in this crate imports these modules from where they are defined.
pub use maintenance::image_queue;
pub use memory::MemoryUse;
pub use read::{block_cache, hot, page_cache, reconstruct};
pub use split::{fill, former_files};
pub use storage::{deletion, layer_disk, layer_handle, layer_store, local_file, manifest};
pub use write::{data_directory, import, ingest};
