//! What every daemon shows to its operator: logs, and a small HTTP service.
//!
//! | path | answer |
//! |---|---|
//! | `GET /livez` | 200 `ok` while the daemon's runtime responds |
//! | `GET /readyz` | 200 `ok` while the daemon can take traffic, else 503, with the reason for those who may read `/healthz` |
//! | `GET /healthz` | 200 `ok` while the daemon has no problem at all, else 503 with the reason |
//! | `GET /metrics` | the daemon's metrics; with `?legacy=false`, only under their conventional names |
//! | `GET /v1/status` | JSON of the daemon's own making |
//!
//! * [`server`]: the HTTP service, with orderly shutdown.
//! * [`error`]: the one form of error answers.
//! * [`metrics`]: names, units and descriptions of metrics.
//! * [`vitals`]: disks, certificates and health of the process.
//! * [`telemetry`]: structured logs on standard error.
//!
//! Registries and status are handed in, never global: several daemons run in one test process. In a process with
//! credentials, all paths but `/livez` and `/readyz` need TLS and a role.
#![forbid(unsafe_code)]

mod access;
pub mod error;
pub mod hosts;
pub mod metrics;
mod preamble;
pub mod server;
pub mod signals;
pub mod telemetry;
pub mod vitals;

pub use access::Client;
pub use axum;
pub use error::ApiError;
pub use server::{AdminServer, Health, StatusSource};
