//! Layers and manifests, on local disk and in object storage.

pub(crate) mod chunks;
pub mod deletion;
pub(crate) mod disk_space;
mod last_read;
pub mod layer_disk;
pub mod layer_handle;
mod layer_sink;
pub mod layer_store;
pub mod local_file;
pub mod manifest;
pub(crate) mod manifest_copy;
pub(crate) mod partial_layer;
mod scans;
mod working_sets;
