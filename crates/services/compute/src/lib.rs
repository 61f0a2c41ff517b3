//! The sidecar of a compute: it makes a stock Postgres stateless.
//!
//! ```text
//!  postgres + shim ──ring──► wal_source ──► local_wal ──► quorum ──► safekeepers
//!        │   ▲                    └──► acks ◄── commit ─────┘
//!        │   └─── futex: flush released ──┘
//!        └──unix socket──► files ──► pages, catalogue ──► pageserver shards
//! ```
//!
//! [`sidecar`] runs the stages: win a term, fetch the basebackup at its start, start Postgres, serve it until it ends
//! or has to. Nothing below the compute's directory is needed again. A [`replica`] shares the path of pages, and reads
//! WAL from the safekeepers instead of writing it.

mod commit;
pub mod config;
mod configuration;
mod extension_files;
mod feedback;
pub mod files;
mod kept;
mod lifecycle;
pub mod limits;
pub mod local_cache;
mod messages;
pub mod metrics;
mod miss_cost;
pub mod old_wal;
mod platform;
mod prewarm;
pub mod replica;
mod scanned;
pub mod shared_memory;
pub mod sidecar;
pub mod standby;
mod working_set;

pub use branch::Branch;
pub use commit::{acks, group_commit, pace, wal_source};
pub use config::ComputeConfig;
pub use configuration::{config_files, full_page_writes, isolation, own_config};
pub use lakebed_control_client::{branch, unanswered};
pub use lakebed_fs::{discard, log_files};
pub use lakebed_page_client::{catalogue, history_lease, key_watch, pages};
pub use lakebed_proposer::{caretaker, local_wal, quorum, spans};
pub use lifecycle::{data_dir, failed_start, postgres, programs, unused};
pub use sidecar::{Ended, Sidecar};
pub use unanswered::Unanswered;

/// Resolving a branch, and following the controllers' changes to it.
pub mod control_plane {
    pub use lakebed_control_client::Named;
    pub use lakebed_proposer::follower::Follower;
}
