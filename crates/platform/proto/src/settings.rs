//! Settings of an endpoint that are meant for its agent, not for Postgres.

/// An endpoint's setting, `TIMELINE/ENDPOINT`, that tells its agent whose passwords to carry over. Not for Postgres.
pub const PASSWORDS_FROM: &str = "lakebed.passwords_from";
/// A compute's option: the libraries whose workers run although the branch is isolated.
pub const ALLOWED_WORKERS: &str = "lakebed.allowed_workers";
