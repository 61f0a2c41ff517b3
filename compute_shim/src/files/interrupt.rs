//! Lets query cancel, timeouts and termination end a wait for a pageserver.
//!
//! Their signal handlers only set flags, which Postgres does not check during a system call. So a stalled call checks
//! them ([`can_abandon`]), withdraws its request, and has Postgres's own `ProcessInterrupts` raise the usual error:
//!
//! * A lookup of a file raises it directly ([`raise`]). It must not just fail, because some callers ignore the failure:
//!   `mdnblocks` takes a segment that it cannot open for the end of the relation.
//! * A read fails ([`fail_read`]), so that Postgres cleans up its buffer or asynchronous I/O as after any I/O error.
//!   An error context callback then replaces that error.
//!
//! A call is abandoned only where Postgres can recover from an I/O error: not in a critical section, not during commit or
//! abort, and not while interrupts are held for any reason other than lightweight locks, which an error releases.
//!
//! Postgres raises errors by `longjmp`, so nothing with a destructor may be alive during a call into it.

use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use libc::{c_int, c_void};

use crate::base::errno;
use crate::postgres::errors;
use crate::postgres::interrupts::{self, Holds};
pub(crate) use crate::postgres::process::in_transaction;

/// What a stalled call was doing.
#[derive(Clone, Copy)]
pub(crate) enum Call {
    /// Reading blocks of a relation or an SLRU.
    Read,
    /// Opening a relation segment.
    OpenRelation,
    /// `stat`, `access` or `opendir`.
    Lookup,
}

/// Whether a read has failed and Postgres has not reported an error since.
static READ_FAILED: AtomicBool = AtomicBool::new(false);

/// Whether an interrupt is pending, and Postgres can recover from an error in this call.
pub(crate) fn can_abandon(call: Call) -> bool {
    if !interrupts::is_pending() {
        return false;
    }
    let held = Holds::current();
    if held == Holds::NONE {
        return true;
    }
    // False during commit and abort, and in an I/O worker, whose read belongs to another process's query.
    if !in_transaction() {
        return false;
    }
    let for_call = match call {
        Call::Read => Holds::of_read(),
        Call::OpenRelation => Holds::of_open(),
        Call::Lookup => Holds::NONE,
    };
    held.interrupts <= interrupts::locks_held() + for_call.interrupts
        && held.critical_sections <= for_call.critical_sections
}

/// Raises the error of the pending interrupt. Returns only if there is none.
pub(crate) fn raise() {
    if interrupts::is_pending() {
        // SAFETY: the callers have checked that Postgres can recover from an error here.
        unsafe { interrupts::process() };
    }
}

/// Fails an abandoned read, such that Postgres reports the interrupt in place of an I/O error.
pub(crate) fn fail_read() -> c_int {
    if crate::postgres::is_server() {
        READ_FAILED.store(true, Relaxed);
        errors::watch_messages(replace_error);
    }
    errno::fail(libc::ECANCELED)
}

/// Called while Postgres assembles any message. An error that is raised here supersedes that message.
unsafe extern "C" fn replace_error(_argument: *mut c_void) {
    if !READ_FAILED.load(Relaxed) {
        return;
    }
    if !interrupts::is_pending() {
        // Postgres noticed the interrupt before it needed the block.
        READ_FAILED.store(false, Relaxed);
        return;
    }
    // Postgres reports `ECANCELED` as an internal error. Version 18 first logs it, inside the read's critical section.
    // SAFETY: a message is being assembled.
    if Holds::current().critical_sections == 0 && unsafe { errors::is_internal_error() } {
        READ_FAILED.store(false, Relaxed);
        raise();
    }
}
