//! Reads a branch from its pageserver shards, and follows them when they move or split.
//!
//! * [`pages`]: pages at an LSN, over pipelined streams to each shard.
//! * [`unpack`]: verifies and decodes a received page.
//! * [`response_times`]: what those reads cost.
//! * [`catalogue`]: relation sizes, auxiliary files and other metadata, from shard 0.
//! * [`configuration`]: a branch's Postgres settings, read and changed without a compute.
//! * [`explain`]: how one page is reconstructed.
//! * [`history_lease`]: keeps the LSN of the reads from being garbage-collected.
//! * [`key_watch`]: notices that the tenant's encryption key is revoked.
#![forbid(unsafe_code)]

pub mod catalogue;
pub mod configuration;
mod delays;
pub mod explain;
pub mod history_lease;
pub mod key_watch;
mod owner;
pub mod pages;
pub mod response_times;
pub mod unpack;
