//! Timelines of a pageserver without its daemon: what they answer, store and give up.

mod against_recovery;
mod basebackup;
mod branch;
mod compaction;
mod custom_manager;
mod dropped;
mod flush;
mod history;
mod lsn_order;
pub mod model;
mod objects;
mod read_images;
pub mod records;
mod replication_slots;
mod segments;
mod small_disk;
mod table_memory;
pub mod takeover;
pub mod toy;
