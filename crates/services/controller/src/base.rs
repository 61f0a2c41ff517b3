//! What every other layer builds on: the Raft member, the connections to nodes, and the state that tasks share.
//!
//! * [`controller`]: the shared state. [`config`]: what an operator says.
//! * [`raft_node`]: one member of the Raft group, with its durable log. [`raft_transport`] carries its messages, and [`join`] finds
//!   its group. [`watchdog`] makes it step aside when it is stalled or cut off.
//! * [`nodes`], [`agent_calls`] and [`peers`]: connections. [`wire`]: messages from and to domain values.
//! * [`environment`]: the time of day, random numbers, stores and proposers.
//! * [`branch_point`]: which LSN a new branch starts from. [`in_use`]: whether a compute is connected.
//! * [`audit`]: the record of calls. [`oidc`]: tokens of an identity provider. [`query`]: SQL for the HTTP API.

pub(crate) mod accounting;
pub(crate) mod agent_calls;
pub mod ancestry;
pub(crate) mod audit;
pub(crate) mod branch_point;
pub mod config;
pub(crate) mod controller;
pub(crate) mod environment;
pub(crate) mod in_use;
pub(crate) mod inheritance;
pub(crate) mod join;
pub(crate) mod mask_keys;
pub mod metrics;
pub(crate) mod nodes;
pub mod notices;
pub mod oidc;
pub(crate) mod peers;
pub(crate) mod query;
pub mod raft_node;
pub(crate) mod raft_transport;
pub mod restored;
pub(crate) mod watchdog;
pub(crate) mod wire;

use tonic::{Response, Status};

use crate::random;
pub(crate) use agent_calls::AgentCalls;

pub(crate) type Result<T, E = Status> = std::result::Result<T, E>;

pub(crate) type Answer<T> = Result<Response<T>>;

pub(crate) fn random_id() -> Result<[u8; 16], Status> {
    random::id().map_err(|error| {
        Status::internal(format!(
            "cannot get random numbers from the operating system: {error}"
        ))
    })
}
