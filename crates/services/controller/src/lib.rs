//! The controller: the control plane's replicated memory, and the hand that drives nodes toward it.
//!
//! Its folders are layers, and each imports only from those below it:
//!
//! ```text
//!  adapters   HTTP, console ─► gRPC ─► forward to the leader
//!  handlers   one request: check it, propose a command, wait for the effect
//!  work       the leader's loops and operations: reconciler, repair, backup, …
//!  base       Raft member ◄─► peers, connections to nodes, shared state
//! ```
//!
//! [`registration`], [`bootstrap`] and [`rfc3339`] are re-exported from the crates that clients use.
//!
//! Nothing on the data path comes through here: computes, safekeepers and pageservers go on while every controller
//! is down.
#![forbid(unsafe_code)]

mod adapters;
mod base;
mod handlers;
mod work;

#[doc(hidden)]
pub use adapters::simulation;
pub use adapters::{http, monitoring, server};
use base::environment::random;
pub use base::{ancestry, config, metrics, notices, oidc, raft_node, restored};
pub use config::{ControllerConfig, Identity};
pub use lakebed_control_client::{bootstrap, registration};
pub use lakebed_input::rfc3339;
pub use server::{Controller, run};

/// Locks a mutex whose data stays consistent if a holder panics.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
