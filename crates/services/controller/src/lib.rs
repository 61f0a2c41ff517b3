//! The controller: the control plane's replicated memory, and the hand that drives nodes toward it.
//!
//! ```text
//!  HTTP ─► gRPC ─► forward (to the leader) ─► service ─► Command ─► raft_node ◄─► peers
//!                                                                       │
//!  safekeepers, pageservers ◄─ leader: reconciler, repair, … ◄─────── State ─► leader: backup ─► object storage
//! ```
//!
//! * [`server`]: start, service and end. `controller`: the shared state. [`config`]: what an operator says.
//! * [`raft_node`]: one member of the Raft group, with its durable log. `raft_transport` carries its messages, and `join` finds its
//!   group. `watchdog` makes it step aside when it is stalled or cut off.
//! * `service`: the gRPC service; `wire`: its messages from and to domain values. [`http`] is a client of it.
//! * `access`: who may make a call; [`oidc`]: tokens of an identity provider; `audit`: the record of calls.
//! * `leader`: the background work of the member that leads. [`lakebed_controller_core`] makes its decisions.
//! * `operations`: restores, resets, renames, upgrades and handovers, step by step.
//! * `followers`: the sources of followers, and the calls to their agents.
//! * `reconciler`: calls on nodes until they are what the state says. `nodes`: connections.
//! * `environment`: the time of day, random numbers, stores and proposers. `simulation` replaces those, the log and the network.
//! * `accounting`: what each tenant and branch uses.
//! * `query`: SQL for the HTTP API.
//! * [`monitoring`]: the cluster's metrics and scrape targets.
//! * `branch_point`: which LSN a new branch starts from. `in_use`: whether a compute is connected.
//!
//! [`registration`], [`bootstrap`] and [`rfc3339`] are re-exported from the crates that clients use.
//!
//! Nothing on the data path comes through here: computes, safekeepers and pageservers go on while every controller
//! is down.
#![forbid(unsafe_code)]

mod access;
mod accounting;
pub mod ancestry;
mod audit;
mod branch_point;
pub mod config;
mod controller;
mod environment;
mod followers;
mod forward;
pub mod http;
mod in_use;
mod inheritance;
mod join;
mod leader;
mod mask_keys;
pub mod metrics;
pub mod monitoring;
mod nodes;
pub mod notices;
pub mod oidc;
mod operations;
mod peers;
mod query;
pub mod raft_node;
mod raft_transport;
mod reconciler;
pub mod restored;
pub mod server;
mod service;
#[doc(hidden)]
pub mod simulation;
mod watchdog;
mod wire;

pub use config::{ControllerConfig, Identity};
use environment::random;
pub use lakebed_control_client::{bootstrap, registration};
pub use lakebed_input::rfc3339;
pub use server::{Controller, run};

/// Locks a mutex whose data stays consistent if a holder panics.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
