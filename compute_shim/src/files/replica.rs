//! What differs in a read replica, whose Postgres stays in recovery.
//!
//! * Its WAL is a local copy, so writes are not published and flushes do not wait.
//! * It cannot be promoted: its writes would never reach the tier.
//! * It serves no walsenders, because its WAL before the boot LSN is not the branch's.
//! * `ALTER SYSTEM` fails, because the change would not be stored.

use core::sync::atomic::Ordering;

use lakebed_shim_abi::path::WalSegment;
use libc::c_int;

use crate::base::{errno, log};
use crate::files::attachment;
use crate::postgres::{process, xlog};

/// Whether this Postgres is a replica.
pub(crate) fn is_replica() -> bool {
    attachment::region().is_some_and(|region| region.control().replica.load(Ordering::Relaxed))
}

/// Whether this is the file that triggers a promotion, which must seem absent even if `pg_ctl` has created it.
pub(crate) fn hides(path: &[u8]) -> bool {
    path == xlog::PROMOTE_SIGNAL_FILE.as_bytes() && is_replica()
}

/// Logs why a call is refused, and fails it.
pub(crate) fn refuse(why: &str) -> c_int {
    log::line(format_args!("this is a read replica: {why}"));
    errno::fail(libc::EROFS)
}

/// Why this process may not open a WAL segment.
pub(crate) fn wal_refusal(segment: WalSegment, reads: bool) -> Option<&'static str> {
    if segment.timeline != 1 && !reads {
        Some("it cannot start a new WAL timeline")
    } else if process::is_walsender() {
        Some("it does not send WAL; connect to the primary")
    } else {
        None
    }
}

/// Whether the startup process has yet to begin replay. Until then it lists database directories only to delete the
/// files of unlogged relations (`ResetUnloggedRelations`), which a replica never fetches.
pub(crate) fn is_before_replay() -> bool {
    is_replica() && xlog::is_before_replay()
}
