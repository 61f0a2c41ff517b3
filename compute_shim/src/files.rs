//! Makes the storage tier Postgres's disk. What a call means follows from the file of its [`descriptor`] or [`place`]:
//!
//! * *Managed* files, the segments of relations and SLRUs ([`names`], [`blocks`]): local sparse files whose blocks
//!   the sidecar fills on demand. A [`warm_read`] costs little more than a plain `pread`.
//! * *WAL* segments ([`wal`]): each write is published to the sidecar; `fdatasync` returns when a quorum has it. Other
//!   syncs in the data directory do nothing. Followers get only WAL that the quorum has ([`walsender`]).
//! * Writes to the maps of [`free_space`] are logged, which Postgres does not do.
//! * *Carried* files: a rename waits until the tier has the file.
//! * A wait for a pageserver ends with an [`interrupt`] of Postgres, such as a query cancel.
//! * Writes slow down while the disk is nearly full ([`backpressure`]).
//! * A statement fails if it would grow the database or the local files beyond their [`limits`].
//! * Clients get results only while the [`read_lease`] holds.
//! * A read [`replica`] publishes no WAL and cannot be promoted.
//! * The [`programs`] that Postgres executes cannot open managed files.
//! * Everything else goes through untouched, and without `LAKEBED_SHM` in the environment everything does.
//!
//! [`death`] ties each process to the sidecar. Postgres forks and has signal handlers, and extensions add other
//! [`caller`]s. So file calls do not allocate, wait for no lock that a fork could leave held, and keep `errno`.
//! A [`watchdog`] checks their work.

pub(crate) mod attachment;
pub(crate) mod backpressure;
pub(crate) mod blocks;
mod bypass;
pub(crate) mod caller;
pub(crate) mod connection;
pub(crate) mod death;
pub(crate) mod descriptor;
pub(crate) mod directories;
pub(crate) mod empty_pages;
pub(crate) mod free_space;
mod interrupt;
pub(crate) mod iov;
pub(crate) mod limits;
pub(crate) mod listing;
mod local_read;
pub(crate) mod names;
mod patience;
pub(crate) mod place;
pub(crate) mod programs;
pub(crate) mod read_lease;
mod replica;
pub(crate) mod socket;
pub(crate) mod status;
mod tablespaces;
pub(crate) mod transfer;
pub(crate) mod wal;
pub(crate) mod walsender;
mod warm_read;
pub(crate) mod watchdog;
