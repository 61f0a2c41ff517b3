//! What this process has logged, and whether it is writing WAL.

use super::table::declare;
use super::{Text, bytes, is_server};

declare! {
    headers { "access/xlog.h" "utils/wait_event.h" }
    symbols {
        ProcLastRecPtr: *const u64;
        XactLastCommitEnd: *const u64;
        my_wait_event_info: *const *const u32;
        pgstat_get_wait_event: unsafe extern "C" fn(u32) -> Text;
    }
    constants {
        PG_WAIT_ACTIVITY: u32 = 0x0500_0000;
        PG_WAIT_IO: u32 = 0x0A00_0000;
    }
    facts { "XLOG_BLCKSZ == 8192" }
}

/// Zero until this process logs a record.
pub(crate) fn last_record_start() -> u64 {
    // SAFETY: a static variable.
    unsafe { ProcLastRecPtr.read() }
}

pub(crate) fn last_commit_end() -> u64 {
    // SAFETY: a static variable.
    unsafe { XactLastCommitEnd.read() }
}

/// Whether the main thread is in the system call of `XLogWrite`. For any thread; false in other programs.
pub(crate) fn is_writing_wal() -> bool {
    is_in_io(b"WALWrite")
}

/// The same for that of `issue_xlog_fsync`.
pub(crate) fn is_flushing_wal() -> bool {
    is_in_io(b"WALSync")
}

/// Whether a process of the server waits in its main loop, where it holds no lock.
pub(crate) fn is_between_rounds() -> bool {
    // SAFETY: the variable always points to this process's wait event.
    unsafe { my_wait_event_info.read_volatile().read_volatile() >> 24 == PG_WAIT_ACTIVITY >> 24 }
}

/// Whether the main thread reports this I/O wait event. By name, because minor releases add events.
pub(crate) fn is_in_io(name: &[u8]) -> bool {
    // SAFETY: the variable always points to this process's wait event. The names of I/O events are static C strings.
    is_server()
        && unsafe {
            let event = my_wait_event_info.read_volatile().read_volatile();
            event >> 24 == PG_WAIT_IO >> 24 && bytes(pgstat_get_wait_event(event)).eq_ignore_ascii_case(name)
        }
}
