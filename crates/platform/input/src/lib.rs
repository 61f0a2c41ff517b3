//! Parsers for values that people type, shared by command-line options and configuration files.
#![forbid(unsafe_code)]

mod config_file;
mod quantity;
pub mod rfc3339;
mod time;

pub use config_file::{UNLIMITED_BYTES, resolve_units};
pub use quantity::*;
pub use time::unix_micros;
