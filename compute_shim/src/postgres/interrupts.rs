//! Pending interrupts, and what holds them back.

use core::ffi::c_int;
use core::sync::atomic::{AtomicI32, AtomicU32, Ordering::Relaxed};

use super::table::declare;
use super::{Opaque, Text, bytes, is_server, major};

declare! {
    headers { "miscadmin.h" "storage/aio.h" "storage/bufmgr.h" "storage/lwlock.h" "storage/proc.h" "utils/wait_event.h" }
    symbols {
        QueryCancelPending: &'static AtomicI32;
        ProcDiePending: &'static AtomicI32;
        TransactionTimeoutPending: &'static AtomicI32, in 17..;
        TransactionTimeout: &'static AtomicI32, in 17..;
        InterruptHoldoffCount: &'static AtomicU32;
        QueryCancelHoldoffCount: &'static AtomicU32;
        CritSectionCount: &'static AtomicU32;
        ProcessInterrupts: unsafe extern "C" fn();
        ForEachLWLockHeldByMe: unsafe extern "C" fn(unsafe extern "C" fn(Opaque, c_int, Opaque), Opaque), is Optional;
        BufferIsLockedByMe: unsafe extern "C" fn(c_int) -> bool, in 19..;
        pgaio_have_staged: unsafe extern "C" fn() -> bool, in 18..;
        my_wait_event_info: *const *const u32;
        pgstat_get_wait_event: unsafe extern "C" fn(u32) -> Text;
    }
}

/// How often interrupts are held, and how many critical sections are open.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Holds {
    pub interrupts: u32,
    pub critical_sections: u32,
}

impl Holds {
    pub const NONE: Holds = Holds::new(0, 0);

    const fn new(interrupts: u32, critical_sections: u32) -> Holds {
        Holds {
            interrupts,
            critical_sections,
        }
    }

    pub fn current() -> Holds {
        Holds::new(
            InterruptHoldoffCount.load(Relaxed),
            CritSectionCount.load(Relaxed),
        )
    }

    /// Those that last only while a relation is opened. Postgres 18 holds interrupts in its storage manager.
    pub fn of_open() -> Holds {
        Holds::new((major() >= 18).into(), 0)
    }

    /// Those that last only for the current read. Postgres 18 holds interrupts again while it starts an asynchronous read.
    /// It performs that read in a critical section, or in two if its workers' queue is full, but reports a failure only afterwards.
    pub fn of_read() -> Holds {
        // SAFETY: the variable always points to this process's wait event; a name is null or a static C string.
        if major() < 18
            || unsafe { bytes(pgstat_get_wait_event(*my_wait_event_info.read())) } != b"DataFileRead"
        {
            return Holds::NONE;
        }
        match CritSectionCount.load(Relaxed) {
            0 => Holds::new(1, 0),
            // SAFETY: it reads a counter of this process, which has started I/O.
            2 if unsafe { pgaio_have_staged() } => Holds::new(2, 2),
            _ => Holds::new(2, 1),
        }
    }
}

/// Whether `ProcessInterrupts` would raise an error before it does anything else. False in other programs.
pub(crate) fn is_pending() -> bool {
    let is_set = |flag: &AtomicI32| flag.load(Relaxed) != 0;
    is_server()
        && (is_set(*ProcDiePending)
            || is_set(*QueryCancelPending) && QueryCancelHoldoffCount.load(Relaxed) == 0
            || TransactionTimeoutPending.find().is_some_and(is_set) && is_set(*TransactionTimeout))
}

/// Whether the session will end at its next check for interrupts.
pub(crate) fn is_terminated() -> bool {
    ProcDiePending.load(Relaxed) != 0
}

/// The lightweight locks of this process, each of which holds interrupts once. Some releases do not list them,
/// and 19 reveals only those of buffers.
pub(crate) fn locks_held() -> u32 {
    unsafe extern "C" fn count(_lock: Opaque, _mode: c_int, total: Opaque) {
        // SAFETY: the counter below.
        unsafe { *total.cast::<u32>() += 1 };
    }
    let mut total = 0u32;
    if let Some(for_each_lock) = ForEachLWLockHeldByMe.find() {
        // SAFETY: it only walks an array of this process.
        unsafe { for_each_lock(count, (&raw mut total).cast()) };
    }
    if let Some(is_locked) = BufferIsLockedByMe.find() {
        // SAFETY: it looks up a valid buffer among the pins of this process.
        total += (1..=super::maps::buffer_count())
            .filter(|buffer| unsafe { is_locked(*buffer) })
            .count() as u32;
    }
    total
}

/// Processes interrupts even if they are held.
///
/// # Safety
/// Postgres can recover from an error here.
pub(crate) unsafe fn process() {
    // Any error resets this count, and releases the locks that it stands for.
    let held = InterruptHoldoffCount.swap(0, Relaxed);
    // SAFETY: the caller's promise.
    unsafe { ProcessInterrupts() };
    InterruptHoldoffCount.store(held, Relaxed);
}
