//! The gateway: one Postgres port for all endpoints. It holds nothing durable.
//!
//! ```text
//!  server ──► handshake ──► login ──► session ◄──► relay ◄──► backend (direct, or a tunnel to the agent)
//!                 │           │          │
//!               cancel     endpoint ──► link ◄──► the agent: wakes, and rounds that precede a suspension
//!                             │
//!                         directory ◄──► the controllers
//! ```
//!
//! The protocol itself is pure code in `lakebed_pgwire`. `proto/endpoint.proto` is the contract with agents and controllers.
#![forbid(unsafe_code)]

mod account;
mod backend;
mod cancel;
mod config;
mod departure;
mod directory;
mod drain;
mod endpoint;
mod endpoints;
mod handshake;
mod limit;
mod link;
mod listing;
mod liveness;
mod login;
mod metrics;
mod networks;
mod parked;
mod pin;
mod pool;
mod proxy;
mod read_ahead;
mod readers;
mod refusal;
mod relay;
mod reload;
mod server;
mod session;
mod siblings;
mod sockets;
mod statements;
mod tls;
mod wire;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use config::{GatewayConfig, GatewayOptions};
pub use directory::{Controllers, Directory};
pub use reload::Succession;
pub use server::{Gateway, Launch, Monitor, Node};
pub use sockets::Sockets;

/// A panic in one connection must not stop the others.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
