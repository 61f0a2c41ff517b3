//! WAL, recovery and replication.

use core::ffi::c_int;
use core::ptr;

use super::table::declare;
use super::{Opaque, is_server};

declare! {
    headers { "access/xlog.h" "access/xlogutils.h" "replication/origin.h" "replication/slot.h" }
    symbols {
        GetFlushRecPtr: unsafe extern "C" fn(*mut u32) -> u64;
        XLogFlush: unsafe extern "C" fn(u64);
        RecoveryInProgress: unsafe extern "C" fn() -> bool;
        UpdateFullPageWrites: unsafe extern "C" fn();
        InRecovery: *const bool;
        standbyState: *const c_int;
        MyReplicationSlot: *const Opaque;
        ReplicationSlotMarkDirty: unsafe extern "C" fn();
        replorigin_session_origin: *const u16, in ..19;
        replorigin_xact_state: Opaque, in 19..;
        get_backup_status: unsafe extern "C" fn() -> c_int;
    }
    constants {
        pub(crate) PROMOTE_SIGNAL_FILE: &str = "promote";
        STANDBY_DISABLED: c_int = 0;
        SESSION_BACKUP_NONE: c_int = 0;
    }
    facts { "InvalidReplOriginId == 0" "
        #if PG_VERSION_NUM < 190000
        true
        #else
        offsetof(ReplOriginXactState, origin) == 0 && sizeof(ReplOriginId) == 2
        #endif
    " }
}

/// For processes that have Postgres's shared memory. False in other programs.
pub(crate) fn in_recovery() -> bool {
    // SAFETY: reads a flag in shared memory, without a lock.
    is_server() && unsafe { RecoveryInProgress() }
}

/// Whether this is the startup process, and it has yet to begin replay. False in other programs.
pub(crate) fn is_before_replay() -> bool {
    // SAFETY: static variables.
    is_server() && unsafe { InRecovery.read() && standbyState.read() == STANDBY_DISABLED }
}

pub(crate) fn flush_lsn() -> u64 {
    // SAFETY: the timeline argument may be null.
    unsafe { GetFlushRecPtr(ptr::null_mut()) }
}

/// # Safety
/// WAL is reserved up to `lsn`, and this process holds no lock.
pub(crate) unsafe fn flush(lsn: u64) {
    // SAFETY: the caller's promise.
    unsafe { XLogFlush(lsn) }
}

/// Puts the value of `full_page_writes` in force.
///
/// # Safety
/// This is the checkpointer, during a reload.
pub(crate) unsafe fn update_full_page_writes() {
    // SAFETY: the checkpointer itself calls it after a reload.
    unsafe { UpdateFullPageWrites() }
}

/// Has the next checkpoint save this process's replication slot, if it has one.
pub(crate) fn mark_slot_dirty() {
    // SAFETY: a static variable, and a function that needs only the slot.
    unsafe {
        if !MyReplicationSlot.read().is_null() {
            ReplicationSlotMarkDirty();
        }
    }
}

pub(crate) fn has_replication_origin() -> bool {
    let origin = replorigin_session_origin.find();
    // SAFETY: a static variable, or the first field of one.
    unsafe {
        origin
            .unwrap_or_else(|| replorigin_xact_state.cast_const().cast())
            .read()
            != 0
    }
}

/// Whether this session has started a backup.
pub(crate) fn has_backup() -> bool {
    // SAFETY: it reads a static variable.
    unsafe { get_backup_status() != SESSION_BACKUP_NONE }
}
