//! The library that the sidecar preloads into an unmodified Postgres, so that the storage tier is its disk.
//!
//! It replaces the file calls of libc. What a call means follows from the file of its [`descriptor`] or [`place`]:
//!
//! * *Managed* files, the segments of relations and SLRUs ([`files`], [`blocks`]): local sparse files whose blocks
//!   the sidecar fills on demand. A [`warm_read`] costs little more than a plain `pread`.
//! * *WAL* segments ([`wal`]): each write is published to the sidecar; `fdatasync` returns when a quorum has it. Other
//!   syncs in the data directory do nothing. Followers get only WAL that the quorum has ([`walsender`]).
//! * *Carried* files: a rename waits until the tier has the file.
//! * Extension [`libraries`]: loading one that may depend on full page writes waits until they are on.
//! * A wait for a pageserver ends with an [`interrupt`] of Postgres, such as a query cancel.
//! * Writes slow down while the disk is nearly full ([`backpressure`]).
//! * A statement fails if it would grow the database or the local files beyond their [`limits`].
//! * On an isolated branch, the background [`workers`] of extensions do not run.
//! * A read [`replica`] publishes no WAL and cannot be promoted.
//! * A compute with a [`user`] ID of its own has a Unix socket in place of its [`loopback`] port.
//! * The [`programs`] that Postgres executes cannot open managed files.
//! * [`locales`] that have changed since the start cannot be loaded.
//! * Everything else goes through untouched, and without `LAKEBED_SHM` in the environment everything does.
//!
//! With or without a tier, it also reports the state of each [`session`] to the gateway.
//!
//! Stages of a process: [`start`] in the constructor maps the shared region and cleans the environment; [`death`]
//! ties it to the sidecar, now and after each fork; then [`exports`] is entered from Postgres.
//!
//! Postgres forks and has signal handlers, and extensions add other [`caller`]s. So the shim starts no threads, does not
//! allocate in file calls, waits for no lock that a fork could leave held, and keeps `errno`. A [`watchdog`] checks its work.

mod backpressure;
mod blocks;
mod bypass;
mod caller;
mod connection;
mod death;
mod descriptor;
mod directories;
mod errno;
mod exports;
mod files;
mod interrupt;
mod iov;
mod libraries;
mod limits;
mod listing;
mod locales;
mod log;
mod loopback;
mod new_relations;
mod patience;
mod place;
mod postgres;
mod programs;
mod real;
mod replica;
mod session;
mod socket;
mod start;
mod status;
mod tablespaces;
mod text;
mod transfer;
mod user;
mod wal;
mod walsender;
mod warm_read;
mod watchdog;
mod workers;
