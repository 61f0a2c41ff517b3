//! For the agents of 0.2.0, which pool with PgBouncer, and for programs written against that release.

pub mod mentions;
pub mod pooled;
