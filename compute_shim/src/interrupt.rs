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

use core::ffi::CStr;
use core::mem::transmute;
use core::ptr;
use core::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, Ordering::Relaxed};
use std::sync::OnceLock;

use libc::{c_char, c_int, c_void};

use crate::errno;
use crate::real::symbol;

/// SQLSTATE XX000 as Postgres packs it, which `errcode_for_file_access` chooses for `ECANCELED`.
const INTERNAL_ERROR: c_int = (b'X' - b'0') as c_int * (1 + (1 << 6));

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

type Action = unsafe extern "C" fn();
type Predicate = unsafe extern "C" fn() -> bool;
type GetErrorCode = unsafe extern "C" fn() -> c_int;
type WaitEventName = unsafe extern "C" fn(u32) -> *const c_char;
type ForEachLock = unsafe extern "C" fn(unsafe extern "C" fn(*mut c_void, c_int, *mut c_void), *mut c_void);

/// `ErrorContextCallback` of `utils/elog.h`.
#[repr(C)]
struct ErrorContext {
    previous: *mut ErrorContext,
    callback: unsafe extern "C" fn(*mut c_void),
    argument: *mut c_void,
}

/// Variables and functions of Postgres 15 to 18, mostly of `miscadmin.h`.
struct Server {
    cancel_pending: &'static AtomicI32,
    die_pending: &'static AtomicI32,
    /// Whether `transaction_timeout` has expired, and its setting. Since 17.
    transaction_timeout: Option<(&'static AtomicI32, &'static AtomicI32)>,
    interrupts_held: &'static AtomicU32,
    cancels_held: &'static AtomicU32,
    critical_sections: &'static AtomicU32,
    process_interrupts: Action,
    in_transaction: Predicate,
    /// Missing in older minor releases, where a process that holds a lock keeps waiting.
    for_each_lock: Option<ForEachLock>,
    /// `pgaio_have_staged`, which also identifies Postgres 18.
    has_staged_io: Option<Predicate>,
    wait_event: *const *const u32,
    wait_event_name: WaitEventName,
    error_contexts: *mut *mut ErrorContext,
    error_code: GetErrorCode,
}

// SAFETY: the pointers are to static variables, which only the process's main thread uses.
unsafe impl Send for Server {}
// SAFETY: as above.
unsafe impl Sync for Server {}

/// Set in the constructor, before any fork.
static SERVER: OnceLock<Server> = OnceLock::new();
/// Whether a read has failed and Postgres has not reported an error since.
static READ_FAILED: AtomicBool = AtomicBool::new(false);
/// Always the outermost context, so that it never points to a stack frame, however long it stays in the list.
static mut CONTEXT: ErrorContext = ErrorContext {
    previous: ptr::null_mut(),
    callback: replace_error,
    argument: ptr::null_mut(),
};

/// Finds the symbols; `None` if the program lacks one that Postgres exports to extensions.
pub(crate) fn install() -> Option<()> {
    // SAFETY: each symbol is static, and has this type in Postgres's headers.
    let server = unsafe {
        let flag = |name| symbol(name).map(|found| AtomicI32::from_ptr(found.cast()));
        let count = |name| symbol(name).map(|found| AtomicU32::from_ptr(found.cast()));
        let predicate = |name| symbol(name).map(|found| transmute::<*mut c_void, Predicate>(found));
        Server {
            cancel_pending: flag(c"QueryCancelPending")?,
            die_pending: flag(c"ProcDiePending")?,
            transaction_timeout: flag(c"TransactionTimeoutPending").zip(flag(c"TransactionTimeout")),
            interrupts_held: count(c"InterruptHoldoffCount")?,
            cancels_held: count(c"QueryCancelHoldoffCount")?,
            critical_sections: count(c"CritSectionCount")?,
            process_interrupts: transmute::<*mut c_void, Action>(symbol(c"ProcessInterrupts")?),
            in_transaction: predicate(c"IsTransactionState")?,
            for_each_lock: symbol(c"ForEachLWLockHeldByMe")
                .map(|found| transmute::<*mut c_void, ForEachLock>(found)),
            has_staged_io: predicate(c"pgaio_have_staged"),
            wait_event: symbol(c"my_wait_event_info")?.cast(),
            wait_event_name: transmute::<*mut c_void, WaitEventName>(symbol(c"pgstat_get_wait_event")?),
            error_contexts: symbol(c"error_context_stack")?.cast(),
            error_code: transmute::<*mut c_void, GetErrorCode>(symbol(c"geterrcode")?),
        }
    };
    SERVER.set(server).ok()
}

impl Server {
    /// Whether `ProcessInterrupts` would raise an error before it does anything else.
    fn is_interrupted(&self) -> bool {
        let is_set = |flag: &AtomicI32| flag.load(Relaxed) != 0;
        is_set(self.die_pending)
            || (is_set(self.cancel_pending) && self.cancels_held.load(Relaxed) == 0)
            || self
                .transaction_timeout
                .is_some_and(|(expired, setting)| is_set(expired) && is_set(setting))
    }

    /// Each lightweight lock holds interrupts once.
    fn locks_held(&self) -> u32 {
        unsafe extern "C" fn count(_lock: *mut c_void, _mode: c_int, total: *mut c_void) {
            // SAFETY: the counter below.
            unsafe { *total.cast::<u32>() += 1 };
        }
        let mut total = 0u32;
        if let Some(for_each_lock) = self.for_each_lock {
            // SAFETY: it only walks an array of this process.
            unsafe { for_each_lock(count, (&raw mut total).cast()) };
        }
        total
    }

    fn is_reading_relation(&self) -> bool {
        // SAFETY: the variable always points to this process's wait event; a name is null or a static C string.
        unsafe {
            let name = (self.wait_event_name)(**self.wait_event);
            !name.is_null() && CStr::from_ptr(name) == c"DataFileRead"
        }
    }

    /// How often Postgres holds interrupts, and how many critical sections it enters, only for the duration of the call.
    ///
    /// Postgres 18 holds interrupts in its storage manager, and again while it starts an asynchronous read. It performs
    /// that read in a critical section, or in two if its workers' queue is full, but reports a failure only afterwards.
    fn held_for(&self, call: Call) -> (u32, u32) {
        let Some(has_staged_io) = self.has_staged_io else {
            return (0, 0);
        };
        match call {
            Call::Read if self.is_reading_relation() => match self.critical_sections.load(Relaxed) {
                0 => (1, 0),
                // SAFETY: it reads a counter of this process, which has started I/O.
                2 if unsafe { has_staged_io() } => (2, 2),
                _ => (2, 1),
            },
            Call::OpenRelation => (1, 0),
            Call::Read | Call::Lookup => (0, 0),
        }
    }
}

/// Whether this process is in a transaction that is neither committing nor aborting.
pub(crate) fn in_transaction() -> bool {
    // SAFETY: it reads a variable of this process.
    SERVER
        .get()
        .is_some_and(|server| unsafe { (server.in_transaction)() })
}

/// Whether an interrupt is pending, and Postgres can recover from an error in this call.
pub(crate) fn can_abandon(call: Call) -> bool {
    let Some(server) = SERVER.get().filter(|server| server.is_interrupted()) else {
        return false;
    };
    let held = server.interrupts_held.load(Relaxed);
    let critical = server.critical_sections.load(Relaxed);
    if held == 0 && critical == 0 {
        return true;
    }
    // False during commit and abort, and in an I/O worker, whose read belongs to another process's query.
    // SAFETY: it reads a variable of this process.
    if !unsafe { (server.in_transaction)() } {
        return false;
    }
    let (held_for_call, critical_for_call) = server.held_for(call);
    held <= server.locks_held() + held_for_call && critical <= critical_for_call
}

/// Raises the error of the pending interrupt. Returns only if there is none.
pub(crate) fn raise() {
    let Some(server) = SERVER.get().filter(|server| server.is_interrupted()) else {
        return;
    };
    // Any error resets this count, and releases the locks that it stands for.
    let held = server.interrupts_held.swap(0, Relaxed);
    // SAFETY: the callers have checked that Postgres can recover from an error here.
    unsafe { (server.process_interrupts)() };
    server.interrupts_held.store(held, Relaxed);
}

/// Fails an abandoned read, such that Postgres reports the interrupt in place of an I/O error.
pub(crate) fn fail_read() -> c_int {
    if let Some(server) = SERVER.get() {
        READ_FAILED.store(true, Relaxed);
        let (own, mut link) = (&raw mut CONTEXT, server.error_contexts);
        // SAFETY: the list's entries are alive, because their owners are among our callers.
        unsafe {
            while !(*link).is_null() && *link != own {
                link = &raw mut (**link).previous;
            }
            *link = own;
        }
    }
    errno::fail(libc::ECANCELED)
}

/// Called while Postgres assembles any message. An error that is raised here supersedes that message.
unsafe extern "C" fn replace_error(_argument: *mut c_void) {
    let Some(server) = SERVER.get().filter(|_| READ_FAILED.load(Relaxed)) else {
        return;
    };
    if !server.is_interrupted() {
        // Postgres noticed the interrupt before it needed the block.
        READ_FAILED.store(false, Relaxed);
        return;
    }
    // Postgres 18 first logs the failure, inside the read's critical section.
    // SAFETY: a message is being assembled.
    if server.critical_sections.load(Relaxed) == 0 && unsafe { (server.error_code)() } == INTERNAL_ERROR {
        READ_FAILED.store(false, Relaxed);
        raise();
    }
}
