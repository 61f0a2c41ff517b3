//! The handlers of the gRPC services, in one module for each resource. `grpc` names the handler of each RPC.
//!
//! A handler checks its message, reads or proposes, and waits for the effect where it promises one. Its parameters say
//! what it can reach: [`Log`], [`Views`], [`BranchPoints`], [`AgentCalls`] or single fields of the controller. Only one
//! that needs more, such as the leader's core, gets the whole controller. Background tasks use the same parts.

pub(crate) mod agent_calls;
pub(crate) mod agents;
pub(crate) mod audit;
pub(crate) mod branch_import;
pub(crate) mod branch_points;
pub(crate) mod branch_update;
pub(crate) mod branches;
pub(crate) mod deletion;
pub(crate) mod encryption;
pub(crate) mod endpoints;
mod exposure;
mod feeds;
mod followers;
pub(crate) mod grpc;
pub(crate) mod history;
pub(crate) mod inventory;
mod kept_files;
pub(crate) mod lake;
pub(crate) mod leases;
pub(crate) mod limits;
pub(crate) mod lists;
pub(crate) mod log;
pub(crate) mod mask_keys;
pub(crate) mod members;
mod namesakes;
pub(crate) mod nodes;
mod operations;
pub(crate) mod owners;
mod renewals;
pub(crate) mod replacements;
pub(crate) mod restore;
pub(crate) mod safekeepers;
pub(crate) mod setting_checks;
pub(crate) mod shards;
pub(crate) mod sizes;
pub(crate) mod snapshots;
pub(crate) mod start_checks;
pub(crate) mod status;
pub(crate) mod tenants;
mod token_logins;
pub(crate) mod tokens;
mod unknown;
pub(crate) mod upgrades;
mod uses;
pub(crate) mod views;
pub(crate) mod workers;

use tonic::{Response, Status};

use crate::random;
pub(crate) use agent_calls::AgentCalls;
pub(crate) use branch_points::BranchPoints;
pub(crate) use log::Log;
pub(crate) use views::Views;

pub(crate) type Result<T, E = Status> = std::result::Result<T, E>;
pub(crate) type Answer<T> = Result<Response<T>>;

pub(crate) fn random_id() -> Result<[u8; 16], Status> {
    random::id().map_err(|error| {
        Status::internal(format!(
            "cannot get random numbers from the operating system: {error}"
        ))
    })
}
