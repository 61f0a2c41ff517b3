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
mod records;
mod replication_slots;
mod table_memory;
mod takeover;
mod toy;
