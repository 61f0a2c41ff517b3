//! A whole tier of real processes for one test.
//!
//! A [`deployment::Deployment`] runs each node as the program `lakebed` with a TOML file, on private ports and directories; a
//! test kills and restarts nodes by name. Dropping it stops and removes everything. [`Tier`] is a preset of it with one
//! controller and one tenant. Build the programs first: `./test` does, or `cargo build`.
//!
//! This crate is for tests alone: what goes wrong is a panic that says what failed and shows the logs' ends.
#![forbid(unsafe_code)]

pub mod comparison;
mod compute;
pub mod deployment;
pub mod faults;
pub mod followers;
mod http;
pub mod linearizability;
pub mod page_cache;
pub mod pages;
mod process;
mod programs;
pub mod recorder;
pub mod recovery;
pub mod sandbox;
mod tier;
pub mod waldump;

pub use compute::{Compute, process_exists};
pub use http::{answer as http_answer, get as http_get};
pub use process::Process;
pub use programs::{KEPT_FILES_VARIABLE, build_dir, cold_starts, lakebed, released_build};
pub use tier::{Shape, Tier};
