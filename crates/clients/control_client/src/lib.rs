//! The client side of the control plane.
//!
//! * [`controllers`]: the client that chooses a controller and fails over. It is built on [`controller`], a connection to
//!   one of them, and [`hedge`].
//! * [`listing`]: paged lists. [`lookup`]: one tenant or branch. [`backups`]: the controllers' state in object storage.
//! * [`recoveries`]: which of a leader and a recovery takes effect.
//! * [`named`], [`branch`]: a branch by name, and what its proposers and readers need to know about it.
//! * [`endpoint`]: connection strings and passwords.
//! * [`operations`]: the running and recent changes of branches, and request IDs.
//! * [`tenant`]: atomic changes of a tenant's settings.
//! * [`registration`]: how a safekeeper or pageserver announces itself. [`health`]: the checks that nodes report.
//! * [`trust`]: how a node learns the keys that verify tokens.
//! * [`bootstrap`]: imports a Postgres cluster as a tenant. [`branch_import`]: imports an upgraded one as a branch.
#![forbid(unsafe_code)]

pub mod backups;
pub mod bootstrap;
pub mod branch;
pub mod branch_import;
pub mod controller;
pub mod controllers;
pub mod endpoint;
pub mod health;
pub mod hedge;
pub mod listing;
pub mod lookup;
pub mod meter;
pub mod named;
pub mod operations;
pub mod platforms;
pub mod policies;
pub mod random;
pub mod recoveries;
pub mod registration;
pub mod tenant;
pub mod ticks;
pub mod tokens;
pub mod trust;
pub mod unanswered;
pub mod workers;

pub use branch::Branch;
pub use named::Named;
pub use unanswered::Unanswered;
