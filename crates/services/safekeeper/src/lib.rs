//! A safekeeper: a Paxos acceptor for WAL, and the source of WAL for pageservers.
//!
//! [`server`] is the whole daemon as a library. Its data directory ([`data_dir`]) holds a directory per timeline:
//!
//! | name | content |
//! |---|---|
//! | `control` | the acceptor's durable state ([`control_file`]), in a checked envelope, replaced atomically ([`durable_file`]) |
//! | `….new` | room for what replaces these |
//! | `000000010000000000000001` … | WAL segments in Postgres's own format and naming ([`wal_store`]) |
//! | `000000010000000000000001.enc` … | the segments of an encrypted tenant ([`timeline_keys`]) |
//!
//! Each timeline ([`timeline`]) has one task ([`owner`]) that changes it: it feeds the acceptor core of
//! `lakebed-quorum` and executes its commands on [`disk`]. It has a thread of its own while a proposer is connected. WAL is cut at record boundaries on its way in
//! ([`intake`]). Everybody else sees a [`view`] of it and reads the segment files beside the owner ([`wal_files`],
//! [`boundary`]). Messages are served, behind [`door`], by [`propose`], [`read_wal`] and [`feed`] ([`selection`]); [`wire`] checks what arrives.
//!
//! An idle timeline has no thread, timer or open file: `activity` tells the uploader and dormant shards when it changes.
//!
//! [`backup`] brings committed WAL to object storage and lets go of what is safe there.
//!
//! [`scrub`] finds bytes on disk that are no longer what was written, and heals them.
//!
//! [`recovery`] finds where the WAL ends after a crash, and by a [`flush_mark`] whether it ends too soon: a timeline whose
//! WAL is damaged says nothing until it is whole again ([`scrub::mending`]). A failed write or fsync is reported once and stops the
//! timeline (a full disk does not: [`owner`]): after a failed fsync the kernel may have dropped the data and marked the pages clean, so a second fsync
//! that succeeds proves nothing. The directory has to be opened again: what can then be read is written anew before it
//! counts.
#![forbid(unsafe_code)]

mod activity;
pub mod backup;
mod catch_up;
pub mod config;
pub mod metrics;
pub mod owner;
mod read;
pub mod scrub;
pub mod server;
mod service;
mod storage;
pub mod timeline;
pub mod view;
pub mod wire;
mod witness;
mod write;

pub use catch_up::CatchUp;
pub use config::SafekeeperConfig;
pub use read::{boundary, checked_wal, decoded, feed, read_wal, selection};
pub use server::{Safekeeper, run};
pub use storage::{
    control_file, data_dir, disk, durable_file, flush_mark, recovery, timeline_keys, wal_files, wal_store,
};
pub use write::{intake, propose};
