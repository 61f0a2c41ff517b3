//! The control plane as a pure state machine: what exists, who owns it, and what must be done next.
//!
//! ```text
//!  request ─► choose (placement policy) ─► Command ─► raft log ─► State::apply ─► Outcome | Rejection
//!                                                                     │
//!                                  State + Observed ─► plan ─► Intent ┴─► calls on nodes, further commands
//! ```
//!
//! * [`command`]: what the raft log holds. A command carries every choice already made (ids, nodes, the time), so that
//!   each member, in whatever version, reaches the same state.
//! * [`state`] and [`apply`](mod@apply): the state, and the one function that changes it. A rejected command changes
//!   nothing. Nothing here panics on a command, however odd.
//! * [`replicated`]: the state together with the typed tables that hold newer records, such as each [`operation`].
//! * [`index`]: lookups that follow each entry, and which tenants have changed.
//! * [`compat`]: the codec of older records, which are stored as leases.
//! * [`choose`]: placement policy, run once by the member that proposes; its result is validated by `apply`.
//! * [`branch_point`]: which timeline holds a position, and how far a quorum has committed.
//! * [`history`]: which timeline served a branch at a time.
//! * [`versions`]: the Postgres version of each timeline.
//! * [`records`]: snapshots, renames, and what follows a branch through a restore.
//! * [`encryption`]: a tenant's wrapped key.
//! * [`endpoint`]: the names under which clients reach branches.
//! * [`followers`]: branches that an outside server writes.
//! * [`lake`]: exports, synced tables and masked copies.
//! * [`access`]: tokens and the audit log.
//! * [`retention`]: how long history is kept.
//! * [`plan`](mod@plan): what has to be called so that the nodes become what the state says.
//! * [`reconcile`]: when each of those calls is made.
//! * [`invariants`]: what holds after every command.
//! * [`liveness`] and [`repair`]: which nodes are up, and what moves because of that.
//! * [`recovery`]: a backed-up state, adapted to the nodes that exist after a disaster.
//!
//! No clock, no random numbers and no IO: those belong to the controller's daemon.
#![forbid(unsafe_code)]

pub mod access;
pub mod ancestry;
pub mod apply;
pub mod branch_point;
pub mod change;
pub mod choose;
pub mod cluster;
pub mod command;
pub mod compat;
pub mod drains;
pub mod encryption;
pub mod endpoint;
pub mod entry;
pub mod expiry;
pub mod exposure;
mod fill;
mod fleet;
pub mod followers;
pub mod history;
pub mod index;
pub mod invariants;
pub mod lake;
pub mod limits;
pub mod liveness;
mod lookup;
pub mod name;
pub mod operation;
pub mod owners;
pub mod plan;
pub mod platforms;
pub mod policies;
pub mod reconcile;
pub mod records;
pub mod recovery;
mod rejection;
pub mod renewals;
pub mod repair;
mod replay;
pub mod replicated;
pub mod restart;
pub mod retention;
pub mod state;
pub mod takeovers;
pub mod versions;

#[cfg(test)]
mod fixture;

pub use change::{Change, ShardMove};
pub use cluster::{Cluster, Member, StateVersion};
pub use command::{Command, Outcome, Rejection, RejectionKind, Stamped};
pub use liveness::{Condition, Conditions};
pub use name::Name;
pub use plan::{Call, Intent, Observed, plan};
pub use retention::{Horizon, Retention};
pub use state::{
    ClusterIdentity, Evacuation, Joining, Node, NodeRole, RequestTag, SafekeeperSet, ShardPlacement, State,
    Tenant, TenantState, Timeline, TimelineState,
};
