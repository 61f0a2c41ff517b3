//! Records that this build of Postgres differs from an assumption that no header confirms.
//!
//! After that, the session's state can be neither read nor reset reliably, so it stays on its backend.

use std::sync::OnceLock;

static FAILED: OnceLock<&str> = OnceLock::new();

/// Returns `holds`. `subject` completes "a Postgres build with an unknown layout of ...".
pub(super) fn check(holds: bool, subject: &'static str) -> bool {
    if !holds {
        FAILED.get_or_init(|| subject);
    }
    holds
}

/// The subject of the first check that has failed in this process.
pub(crate) fn failed() -> Option<&'static str> {
    FAILED.get().copied()
}
