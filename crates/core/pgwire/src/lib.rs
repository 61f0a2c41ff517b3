//! Postgres's wire protocol, as pure code: bytes in, messages out, and back.
//!
//! A replication client uses:
//!
//! ```text
//!  bytes ──► Frames ──► Backend messages ──► auth        answers to authentication requests
//!                                       ├──► replication WAL, keepalives, status updates
//!                                       └──► backup      base backup ──► tar ──► files
//! ```
//!
//! A gateway uses [`startup`] and [`route`] for a client's first packet, [`scram`] and [`reply`] to log it in, [`tracker`]
//! to follow the session, and [`probe`] to find and restore its state.
//!
//! The formats are those of the manual's chapter "Frontend/Backend Protocol" (message formats, streaming replication).
//! Everything comes from a peer that may be broken or hostile: lengths are bounded before anything is kept, and what
//! does not parse is an error that names it.
#![forbid(unsafe_code)]

pub mod auth;
pub mod backup;
pub mod channel_binding;
pub mod claim;
mod compat;
mod conninfo;
pub mod frontend;
mod hosts;
mod markers;
pub mod message;
pub mod passfile;
pub mod portable;
pub mod probe;
pub mod raw;
pub mod replication;
pub mod reply;
pub mod route;
pub mod scram;
pub mod startup;
pub mod tar;
pub mod target;
pub mod tracker;

pub use compat::{mentions, pooled};
pub use hosts::Hosts;
pub use message::{Backend, Frames, ServerError, WireError};
pub use target::{Binding, SslMode, Target};
