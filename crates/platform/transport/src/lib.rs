//! Connections between Lakebed's processes: gRPC channels and servers, and the framed streams that share their ports.
//!
//! This crate knows no service or message of the schema, so every connection is opened and accepted in one place.
//! That is also where TLS and authentication are: see [`security`].
#![forbid(unsafe_code)]

mod backoff;
mod channels;
mod connect;
pub mod frame;
mod listener;
mod peer;
pub mod refusals;
pub mod security;
pub mod server;
mod socket;
pub mod stream;
pub mod version;

pub use backoff::Backoff;
pub use channels::Channels;
pub use connect::{
    connect, connect_lazy, connect_with_window, delegated, on_behalf_of, simulate, with_causes,
};
pub use listener::{Listener, Protocol};
pub use peer::{Caller, Peer};
pub use security::Security;
pub use socket::{Detached, Socket};
