//! The ways into the controller. They check and translate a request, and pass it to a handler.
//!
//! * [`server`]: start, service and end. `simulation` replaces the log, the network and the environment.
//! * [`grpc`] names the handler of each RPC. [`forward`] sends a call to the leader, and [`access`] says who may make it.
//! * [`http`]: the API and the console, as a client of the gRPC services.
//! * [`monitoring`]: the cluster's metrics and scrape targets.

pub(crate) mod access;
pub(crate) mod forward;
pub(crate) mod grpc;
pub mod http;
pub mod monitoring;
pub mod server;
#[doc(hidden)]
pub mod simulation;
