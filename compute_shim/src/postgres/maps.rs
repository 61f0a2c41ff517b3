//! The pages of free space maps: those in shared buffers, and WAL records for them.

use core::ffi::c_int;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::table::declare;
use super::{Opaque, process, xlog};

/// The start of a buffer's tag.
#[repr(C)]
#[derive(Clone, Copy)]
struct Relation([u32; 3]);

#[cfg(test)]
impl super::claims::Spelled for Relation {
    fn spelling() -> String {
        "RelFileLocator".to_owned()
    }
}

declare! {
    headers {
        "access/xlog.h" "access/xloginsert.h" "catalog/pg_control.h" "miscadmin.h" "storage/buf_internals.h" "storage/bufmgr.h"
    }
    symbols {
        NBuffers: *const c_int;
        BufferDescriptors: *const Opaque;
        ReadRecentBuffer: unsafe extern "C" fn(Relation, c_int, u32, c_int) -> bool;
        LockBuffer: unsafe extern "C" fn(c_int, c_int), in ..19;
        LockBufferInternal: unsafe extern "C" fn(c_int, c_int), in 19..;
        FlushOneBuffer: unsafe extern "C" fn(c_int);
        UnlockReleaseBuffer: unsafe extern "C" fn(c_int);
        XLogBeginInsert: unsafe extern "C" fn();
        XLogRegisterData: unsafe extern "C" fn(Opaque, u32);
        XLogSetRecordFlags: unsafe extern "C" fn(u8);
        XLogInsert: unsafe extern "C" fn(u8, u8) -> u64;
        XLogSetAsyncXactLSN: unsafe extern "C" fn(u64);
        IsUnderPostmaster: *const bool;
    }
    constants {
        FSM_FORKNUM: c_int = 1;
        BM_DIRTY: u32 = 1 << 23;
        BM_PERMANENT: u32 = 1 << 31;
        RM_XLOG_ID: u8 = 0;
        XLOG_NOOP: u8 = 0x20;
        XLOG_MARK_UNIMPORTANT: u8 = 2;
        pub(crate) DB_IN_PRODUCTION: c_int = 6;
    }
    versioned {
        // Since 19, only a process that keeps others from setting hints may write a buffer.
        WRITER_LOCK: c_int = "BUFFER_LOCK_SHARE_EXCLUSIVE" [1, 1, 1, 1, 2];
        DESCRIPTOR_BYTES: usize = "sizeof(BufferDescPadded)" [64; 5];
        STATE_AT: usize = "offsetof(BufferDesc, state)" [24; 5];
        CONTROL_STATE_AT: i64 = "offsetof(ControlFileData, state)" [16; 5];
    }
    fields {
        FORK: c_int = BufferTag.forkNum [12; 5];
        BLOCK: u32 = BufferTag.blockNum [16; 5];
    }
    facts { "offsetof(BufferDesc, tag) == 0" "sizeof(RelFileLocator) == 12" "sizeof(BufferDesc::state) == 4 || __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__" "sizeof(DBState) == 4" }
}

pub(super) fn buffer_count() -> c_int {
    // SAFETY: the postmaster set it before it started this process.
    unsafe { NBuffers.read() }
}

/// Of this process.
static LAST_RECORD_END: AtomicU64 = AtomicU64::new(0);

/// Appends an `XLOG_NOOP` record, which causes no further checkpoint on an idle server.
///
/// # Safety
/// The server may write WAL, and this process is assembling no other record.
pub(crate) unsafe fn log(data: &[u8]) {
    // SAFETY: the caller's promise. Postgres only reads the data.
    unsafe {
        XLogBeginInsert();
        XLogRegisterData(data.as_ptr().cast_mut().cast(), data.len() as u32);
        XLogSetRecordFlags(XLOG_MARK_UNIMPORTANT);
        LAST_RECORD_END.store(XLogInsert(RM_XLOG_ID, XLOG_NOOP), Relaxed);
    }
}

/// Makes the WAL writer flush those records, which no commit may follow.
pub(crate) fn flush_soon() {
    // SAFETY: the end of a record, or 0.
    unsafe { XLogSetAsyncXactLSN(LAST_RECORD_END.load(Relaxed)) }
}

/// Whether this process makes the shutdown checkpoint. No other one writes buffers during it.
pub(crate) fn makes_checkpoints() -> bool {
    // SAFETY: a static variable.
    process::is_checkpointer() || !unsafe { IsUnderPostmaster.read() }
}

/// Where the control file has its state, such as [`DB_IN_PRODUCTION`].
pub(crate) fn control_state_offset() -> i64 {
    CONTROL_STATE_AT.get()
}

/// Writes the changed pages of the maps of logged relations, and flushes their records. Needs a resource owner.
///
/// Without the flush, a branch could have the pages that a finished vacuum marked all-visible, but not their free space.
pub(crate) fn write_back() {
    const WANTED: u32 = BM_DIRTY | BM_PERMANENT;
    // SAFETY: the descriptors are in shared memory. They are read without a lock, and the pin fails unless the tag is still right.
    unsafe {
        for index in 0..buffer_count() {
            let descriptor = BufferDescriptors
                .read()
                .byte_add(index as usize * DESCRIPTOR_BYTES.get());
            if FORK.of(descriptor).read_volatile() != FSM_FORKNUM
                || descriptor.byte_add(STATE_AT.get()).cast::<u32>().read_volatile() & WANTED != WANTED
            {
                continue;
            }
            let (relation, buffer) = (descriptor.cast::<Relation>().read_volatile(), index + 1);
            if ReadRecentBuffer(
                relation,
                FSM_FORKNUM,
                BLOCK.of(descriptor).read_volatile(),
                buffer,
            ) {
                LockBuffer.find().unwrap_or_else(|| *LockBufferInternal)(buffer, WRITER_LOCK.get());
                FlushOneBuffer(buffer);
                UnlockReleaseBuffer(buffer);
            }
        }
        xlog::flush(LAST_RECORD_END.load(Relaxed));
    }
}
