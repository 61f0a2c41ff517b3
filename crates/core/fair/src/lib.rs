//! Fair shares of a node's resources: equal among tenants, and within a tenant equal among its branches.
//!
//! - [`Owner`] is the branch that work is done for.
//! - [`FairQueue`] replaces a semaphore. Its decisions are in `scheduler`.
//! - [`Holdings`] names the branch that must give up cache space, and [`FairClock`] chooses the entry.
#![forbid(unsafe_code)]

mod clock;
mod holdings;
mod owner;
mod queue;
mod scheduler;

pub use clock::FairClock;
pub use holdings::Holdings;
pub use owner::Owner;
pub use queue::{FairQueue, Permit};
pub use scheduler::Request;
