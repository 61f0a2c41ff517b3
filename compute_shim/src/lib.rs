//! The library that the sidecar preloads into an unmodified Postgres. It has two jobs:
//!
//! * [`files`] replaces the file calls of libc, so that the storage tier is Postgres's disk.
//! * [`session`] reports and restores the state of each session for the gateway, with or without a tier.
//!
//! Both build on [`base`] and on the server's symbols in [`postgres`]. A few guards stand beside them:
//!
//! * Extension [`libraries`]: loading one that may depend on full page writes waits until they are on.
//! * On an isolated branch, the background [`workers`] of extensions do not run.
//! * A compute with a [`user`] ID of its own has a Unix socket in place of its [`loopback`] port.
//! * [`locales`] that have changed since the start cannot be loaded.
//!
//! [`start`] is the constructor, and Postgres enters through [`exports`]. The shim starts no threads.

mod base;
mod exports;
mod files;
mod libraries;
mod locales;
mod loopback;
mod postgres;
mod session;
mod start;
mod user;
mod workers;
