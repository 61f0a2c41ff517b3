//! The leader's loops and operations, and the steps that they share with the handlers.
//!
//! * [`leader`]: the background work of the member that leads. [`lakebed_controller_core`] makes its decisions.
//! * [`reconciler`]: calls on nodes until they are what the state says.
//! * [`operations`]: restores, resets, renames, upgrades and handovers, step by step.
//! * [`Log`], [`Views`] and [`BranchPoints`]: the parts of the controller that most tasks need.
//!
//! Every other module has the name of the handlers that use it.

pub(crate) mod accounting;
pub(crate) mod branch_points;
pub(crate) mod branches;
pub(crate) mod deletion;
pub(crate) mod endpoints;
pub(crate) mod followers;
pub(crate) mod leader;
pub(crate) mod log;
pub(crate) mod mask_keys;
pub(crate) mod namesakes;
pub(crate) mod operations;
pub(crate) mod past;
pub(crate) mod platforms;
pub(crate) mod reconciler;
pub(crate) mod restart;
pub(crate) mod restore;
pub(crate) mod setting_checks;
pub(crate) mod snapshots;
pub(crate) mod start_checks;
pub(crate) mod status;
pub(crate) mod tokens;
pub(crate) mod uses;
pub(crate) mod views;

pub(crate) use branch_points::BranchPoints;
pub(crate) use log::Log;
pub(crate) use views::Views;
