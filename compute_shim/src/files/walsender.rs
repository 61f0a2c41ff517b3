//! Keeps walsenders from sending WAL that the next compute could replace.
//!
//! The quorum stores whole records, and the next compute continues after the last one. Postgres's flush LSN, up to which
//! walsenders send, can be further: inside a record, at the end of a page or segment. `fdatasync` cannot wait for the rest
//! of that record, because writing it needs the lock that the caller holds.
//!
//! So the walsender flushes the rest itself before it queues a message. Merely waiting would stall a synchronous standby
//! until some other session flushes. The hook is `PqCommMethods`, Postgres's replaceable table of output functions: it is
//! above TLS, and also sees WAL that Postgres 17 and later take from their buffers without a file call.

use core::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::OnceLock;

use lakebed_shim_abi::region::Region;
use libc::{c_char, c_int, size_t};

use crate::files::{attachment, wal};
use crate::postgres::output::{self, QueueMessage};
use crate::postgres::{process, xlog};

/// The function that the hook replaces.
static NEXT: OnceLock<QueueMessage> = OnceLock::new();

/// In the constructor of a server.
pub(crate) fn install() {
    NEXT.get_or_init(|| output::hook_queue(put_message));
}

/// Whether Postgres is still starting. For processes that open WAL, which all have Postgres's shared memory.
pub(crate) fn is_starting() -> bool {
    xlog::in_recovery()
}

/// Postgres reports errors by `longjmp`, so nothing with a destructor may be alive during a call into it.
unsafe extern "C" fn put_message(kind: c_char, body: *const u8, len: size_t) {
    let (Some(next), Some(region)) = (NEXT.get(), attachment::region()) else {
        unreachable!("the constructor sets both before Postgres runs");
    };
    keep_slot_position();
    // XLogData in CopyData: 'w', the LSN of the data, then the end of WAL, which the data does not exceed.
    if kind == b'd' as c_char && len >= 17 {
        // SAFETY: the message has `len` bytes.
        if let [b'w', _, _, _, _, _, _, _, _, end @ ..] = unsafe { body.cast::<[u8; 17]>().read() } {
            make_durable(&region, u64::from_be_bytes(end));
        }
    }
    // SAFETY: the caller's arguments.
    unsafe { next(kind, body, len) }
}

/// Before Postgres 17, a confirmation alone does not mark a slot as changed, so not even a shutdown saves it. After the
/// last confirmation, a walsender either sends the end of the stream or exits.
fn keep_slot_position() {
    static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
    extern "C" fn at_exit(_code: c_int, _argument: usize) {
        xlog::mark_slot_dirty();
    }
    // Registered after the callback that releases the slot, so it runs before it.
    if !IS_REGISTERED.swap(true, Relaxed) {
        process::before_exit(at_exit, 0);
    }
    xlog::mark_slot_dirty();
}

/// Returns when all flushed WAL before `end` belongs to records that are on the quorum.
fn make_durable(region: &Region, end: u64) {
    wal::wait_for_boot_record(region);
    while region.wal_durable() < end {
        let flushed = xlog::flush_lsn();
        // The durable LSN rises before a flush returns. If it is lower now, `flushed` is inside a record.
        if region.wal_durable() >= flushed.min(end) {
            return;
        }
        // SAFETY: that record has reserved the next byte, and a walsender holds no lock while it queues WAL.
        unsafe { xlog::flush(flushed + 1) };
    }
}
