//! Local files: atomic replacement, ownership and permissions, deletion in the background, and log rotation.
#![forbid(unsafe_code)]

pub mod atomic;
pub mod beneath;
pub mod discard;
pub mod log_files;
pub mod owner;
pub mod permissions;
