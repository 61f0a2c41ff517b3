//! What the daemons of both programs, `lakebed` and `lakebed-lake`, share: the TOML file, credentials, the admin service and
//! the line that reports readiness.
#![forbid(unsafe_code)]

pub mod check;
mod config;
pub mod lake;
pub mod open_files;
mod process;
mod security;

pub use config::{NodeSettings, is_host_and_port, read_config};
pub use process::{any_local_port, say_ready, say_ready_with, serve_admin, serve_admin_on, stop_with_parent};
