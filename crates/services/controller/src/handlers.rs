//! The handlers of the gRPC services, in one module for each resource.
//!
//! A handler checks its message, reads or proposes, and waits for the effect where it promises one. Its parameters say
//! what it can reach: `Log`, `Views`, `BranchPoints`, `AgentCalls` or single fields of the controller. Only one
//! that needs more, such as the leader's core, gets the whole controller. Background tasks use the same parts.

pub(crate) mod accounting;
pub(crate) mod agents;
pub(crate) mod audit;
pub(crate) mod branch_import;
pub(crate) mod branch_update;
pub(crate) mod branches;
pub(crate) mod deletion;
pub(crate) mod encryption;
pub(crate) mod endpoints;
mod exposure;
pub(crate) mod feeds;
pub(crate) mod followers;
pub(crate) mod history;
pub(crate) mod inventory;
pub(crate) mod kept_files;
pub(crate) mod lake;
pub(crate) mod leases;
pub(crate) mod limits;
pub(crate) mod lists;
pub(crate) mod mask_keys;
pub(crate) mod members;
pub(crate) mod nodes;
pub(crate) mod operations;
pub(crate) mod owners;
pub(crate) mod renewals;
pub(crate) mod replacements;
pub(crate) mod restore;
pub(crate) mod safekeepers;
pub(crate) mod shards;
pub(crate) mod sizes;
pub(crate) mod snapshots;
pub(crate) mod status;
pub(crate) mod tenants;
mod token_logins;
pub(crate) mod tokens;
pub(crate) mod unknown;
pub(crate) mod upgrades;
pub(crate) mod uses;
pub(crate) mod workers;
