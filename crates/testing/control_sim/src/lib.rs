//! A seeded simulation of the control plane.
//!
//! Three real controllers run their handlers and their leader's loops on a paused clock. Nodes, agents, computes and the Raft log are
//! models. Users change the cluster while calls are lost or delayed, processes restart, links fail in either direction, nodes fall
//! sick or slow, leaders are deposed without knowing it, and the log is lost. Safety is checked after every event, and the cluster must
//! settle once the faults end.
#![forbid(unsafe_code)]

#[macro_use]
mod grpc;

mod agents;
#[cfg(test)]
mod balance;
mod checks;
mod clients;
mod environment;
mod followers;
mod group;
mod log;
mod mutants;
mod network;
mod nodes;
mod oracle;
mod pageserver;
mod recovery;
mod rules;
mod safekeeper;
pub mod scale;
mod shadow;
mod sickness;
mod site;
mod timelines;
mod token_passwords;
mod users;
mod world;

pub use mutants::Mutant;

/// Runs one seed, and returns the kinds of commands and calls that took effect, in order.
///
/// # Errors
/// The rule that was violated.
pub fn run(seed: u64, mutant: Option<Mutant>, trace: bool) -> Result<Vec<String>, String> {
    world::run(seed, mutant, trace).map_err(|violation| violation.to_string())
}

/// As [`run`], among the seeds that concentrate on operations on branches.
///
/// # Errors
/// The rule that was violated.
pub fn run_operations(seed: u64, mutant: Option<Mutant>, trace: bool) -> Result<Vec<String>, String> {
    run((seed / 2).wrapping_mul(4) + 2 + seed % 2, mutant, trace)
}

#[cfg(test)]
mod tests;
