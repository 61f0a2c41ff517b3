//! Runs Lakebed's roles on one host, as child processes of the current program.
//!
//! * [`endpoints`]: the agent proper. It wakes, watches and suspends the endpoints that the controllers assign to it.
//! * [`computes`]: their processes. [`target`] names their branches, [`ports`] reserves their ports, and [`cgroup`] limits them.
//! * [`daemons`]: a controller, safekeepers, pageservers and a gateway in the directory that [`layout`] describes, with a
//!   first [`tenant`]. [`branch_check`] reads a branch of such a tier.
//!
//! The roles know nothing of the agent: each gets the TOML file or the arguments that it would get from systemd. A child
//! that dies is restarted; a compute only with the controllers' consent, because another may have taken over its branch.
#![forbid(unsafe_code)]

mod binaries;
pub mod branch_check;
pub mod cgroup;
mod child;
pub mod computes;
pub mod config;
pub mod daemons;
pub mod endpoints;
pub mod exit_report;
pub mod layout;
pub mod misplaced_objects;
pub mod ports;
mod programs;
pub mod progress;
mod server_logs;
mod size;
mod spawner;
pub mod target;
mod tasks;
pub mod tenant;

pub use binaries::remembered_binaries;
pub use child::hide_environment_from_computes;
pub use programs::ProgramArgs;

/// Nothing panics half-way through a change of the guarded values.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
