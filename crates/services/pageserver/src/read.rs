//! Serving pages: reader threads, redo, caches and statistics.

pub mod block_cache;
mod doorkeeper;
pub mod hot;
pub mod page_cache;
pub(crate) mod readers;
pub mod reconstruct;
