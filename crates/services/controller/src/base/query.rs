//! Runs SQL for the HTTP API, as a client of Postgres.
//!
//! A `session` logs in over a `route`, and its `reader` fills an `outcome`. All limits are enforced on this side of the
//! connection, where SQL cannot change them.

pub(crate) mod outcome;
mod reader;
pub(crate) mod route;
pub(crate) mod running;
pub(crate) mod session;
