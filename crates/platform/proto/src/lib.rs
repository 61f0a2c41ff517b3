//! The wire: generated gRPC code, and checked conversions between it and [`lakebed_types`].
//!
//! The schema is in `proto/`. A message that arrived is not trusted: it becomes a domain value through
//! [`convert`], which refuses what the schema cannot forbid (an identifier that is not 16 bytes, a fork that does
//! not exist). Domain types never appear in the schema, and generated types never leave the edge of a daemon.
#![forbid(unsafe_code)]

pub mod access;
pub mod branch_import;
pub mod canned;
mod compat;
pub mod convert;
pub mod differences;
pub mod endpoint_policy;
pub mod epoch;
pub mod fed;
pub mod fence;
pub mod health;
pub mod metadata;
pub mod outbound;
pub mod quorum;
pub mod reason;
pub mod resources;
pub mod round;
pub mod settings;
pub mod stream;

pub use lakebed_transport::{connect, connect_lazy, frame};

/// Generated from `proto/*.proto`; documented there.
pub mod v1 {
    #![allow(missing_docs, clippy::all)]
    pub use lakebed_transport::frame::StreamEnd;

    tonic::include_proto!("lakebed.v1");
}
