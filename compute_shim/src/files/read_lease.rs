//! Holds results back while the compute may have been replaced, so that no client reads old rows.
//!
//! The check comes after the statement has arrived. If it passes, no successor had committed when the client sent the statement,
//! however long this process pauses afterwards. Holding the statement itself would lose cancel requests, which an idle backend ignores.

use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use lakebed_shim_abi::backpressure::PAUSE;

use crate::files::socket::clock_us;
use crate::files::{attachment, death, interrupt};
use crate::postgres::interrupts::{self, Holds};
use crate::postgres::process;

/// The previous message was a row, so the next one belongs to the same statement.
static IS_IN_ROWS: AtomicBool = AtomicBool::new(false);
/// A message was dropped, so the client must get nothing more but the reason.
static IS_ENDING: AtomicBool = AtomicBool::new(false);

/// Waits until a message may go to the client. Returns false if it must be dropped, because the session is ending.
pub(crate) fn admit(kind: u8, body: &[u8]) -> bool {
    let is_row = matches!(kind, b'D' | b'd');
    let follows_row = IS_IN_ROWS.load(Relaxed);
    let is_report = matches!(kind, b'E' | b'N');
    if is_report && is_interruption(body) {
        IS_IN_ROWS.store(false, Relaxed);
        return true;
    }
    if IS_ENDING.load(Relaxed) {
        return false;
    }
    // Errors, notices, command tags and a function's result can depend on data too.
    if is_row && !follows_row || is_report || matches!(kind, b'C' | b'V') {
        wait(is_row);
    }
    IS_IN_ROWS.store(is_row, Relaxed);
    !IS_ENDING.load(Relaxed)
}

/// Only a statement that sends rows is still running, and can be cancelled.
fn wait(is_row: bool) {
    let Some(region) = attachment::region() else {
        return;
    };
    while !region
        .control()
        .read_lease
        .holds(|| clock_us(libc::CLOCK_BOOTTIME) / 1000)
    {
        if is_row && interrupt::in_transaction() && Holds::current() == Holds::NONE {
            interrupt::raise();
        }
        if interrupts::is_terminated() || client_has_left() {
            return IS_ENDING.store(true, Relaxed);
        }
        std::thread::sleep(PAUSE);
        death::check_region();
    }
}

/// Whether an error or notice reports a cancel, a timeout, a shutdown or the session's end.
fn is_interruption(body: &[u8]) -> bool {
    body.split(|byte| *byte == 0)
        .any(|field| field.starts_with(b"C57") || matches!(field, b"VFATAL" | b"VPANIC"))
}

/// Clients that give up and connect again would otherwise use up the connections.
fn client_has_left() -> bool {
    process::client_socket().is_some_and(|fd| {
        let mut socket = libc::pollfd {
            fd,
            events: libc::POLLRDHUP,
            revents: 0,
        };
        // SAFETY: one valid structure.
        unsafe { libc::poll(&raw mut socket, 1, 0) > 0 }
    })
}
