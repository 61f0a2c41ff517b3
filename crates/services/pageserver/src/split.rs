//! What a new shard takes over from the shard that it is split from.

pub(crate) mod deleting;
pub mod fill;
pub mod former_files;
pub(crate) mod rename;
