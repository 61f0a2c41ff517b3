//! Which process of the server this is, and what it is doing. In other programs, each predicate is false.

use core::ffi::c_int;

use super::table::declare;
use super::{Opaque, is_server, program};

/// Receives the exit status, and the argument that was registered with it.
pub(crate) type ExitCallback = extern "C" fn(c_int, usize);

declare! {
    headers {
        "access/xact.h" "libpq/libpq-be.h" "miscadmin.h" "postmaster/postmaster.h" "postmaster/syslogger.h"
        "replication/walsender.h" "storage/ipc.h" "storage/latch.h" "storage/proc.h"
    }
    symbols {
        MyBackendType: *const c_int;
        MyProcPort: *const Opaque;
        MaxConnections: *const c_int;
        has_free_procs = HaveNFreeProcs: unsafe extern "C" fn(c_int) -> bool, in ..16;
        HaveNFreeProcs: unsafe extern "C" fn(c_int, *mut c_int) -> bool, in 16..;
        GetUserIdAndSecContext: unsafe extern "C" fn(*mut u32, *mut c_int);
        SetUserIdAndSecContext: unsafe extern "C" fn(u32, c_int);
        am_walsender: *const bool;
        syslogPipe: *const c_int;
        redirection_done: *const bool, is Undeclared;
        IsTransactionState: unsafe extern "C" fn() -> bool;
        IsInParallelMode: unsafe extern "C" fn() -> bool;
        MyLatch: *const Opaque;
        SetLatch: unsafe extern "C" fn(Opaque);
        before_shmem_exit: unsafe extern "C" fn(ExitCallback, usize);
    }
    versioned {
        CHECKPOINTER: c_int = "B_CHECKPOINTER" [6, 7, 10, 11, 11];
        BACKGROUND_WRITER: c_int = "B_BG_WRITER" [5, 6, 9, 10, 10];
        AUTOVACUUM_WORKER: c_int = "B_AUTOVAC_WORKER" [2, 3, 3, 4, 4];
    }
    fields {
        SOCKET: c_int = Port.sock [0; 5];
    }
}

/// Checks the variable whose type the headers of older versions do not give.
pub(super) fn check_undeclared() -> Result<(), &'static str> {
    match program::size_at(redirection_done.cast_mut().cast()) {
        Some(1) => Ok(()),
        _ => Err("redirection_done as a Boolean"),
    }
}

pub(crate) fn is_checkpointer() -> bool {
    // SAFETY: a static variable.
    is_server() && unsafe { MyBackendType.read() } == CHECKPOINTER.get()
}

pub(crate) fn is_background_writer() -> bool {
    // SAFETY: a static variable.
    is_server() && unsafe { MyBackendType.read() } == BACKGROUND_WRITER.get()
}

/// Ends this process's next wait at once.
pub(crate) fn set_latch() {
    // SAFETY: every process of the server has a latch.
    unsafe { SetLatch(MyLatch.read()) }
}

pub(crate) fn is_autovacuum_worker() -> bool {
    // SAFETY: a static variable.
    is_server() && unsafe { MyBackendType.read() } == AUTOVACUUM_WORKER.get()
}

pub(crate) fn is_walsender() -> bool {
    // SAFETY: a static variable.
    is_server() && unsafe { am_walsender.read() }
}

/// For a fork of the postmaster. It creates the pipe, forks the collector, and only then redirects its own output.
pub(crate) fn is_forking_log_collector() -> bool {
    // SAFETY: static variables.
    is_server() && unsafe { syslogPipe.read() >= 0 && !redirection_done.read() }
}

/// Whether this process is in a transaction that is neither committing nor aborting.
pub(crate) fn in_transaction() -> bool {
    // SAFETY: it reads a variable of this process.
    is_server() && unsafe { IsTransactionState() }
}

pub(crate) fn in_parallel_mode() -> bool {
    // SAFETY: it reads a variable of this process.
    is_server() && unsafe { IsInParallelMode() }
}

/// Registers a callback for the exit, while shared memory is still usable. Callbacks run in reverse order.
pub(crate) fn before_exit(callback: ExitCallback, argument: usize) {
    // SAFETY: it adds to a static array.
    unsafe { before_shmem_exit(callback, argument) }
}

/// For any thread of any program.
pub(crate) fn client_socket() -> Option<c_int> {
    // SAFETY: a static variable, which is null or points to a structure that is never freed.
    unsafe {
        let port = MyProcPort.find()?.read();
        (is_server() && !port.is_null()).then(|| *SOCKET.of(port))
    }
}

/// Whether a quarter of `max_connections`, and at least 8, are unused. Raises no error.
pub(crate) fn has_spare_connections() -> bool {
    // SAFETY: both count a list under its spinlock.
    unsafe {
        let (wanted, mut found) = ((MaxConnections.read() / 4).max(8), 0);
        match has_free_procs.find() {
            Some(has) => has(wanted),
            None => HaveNFreeProcs(wanted, &raw mut found),
        }
    }
}

fn role_and_flags() -> (u32, c_int) {
    let (mut role, mut flags) = (0, 0);
    // SAFETY: it reads two variables.
    unsafe { GetUserIdAndSecContext(&raw mut role, &raw mut flags) };
    (role, flags)
}

pub(crate) fn current_role() -> u32 {
    role_and_flags().0
}

/// Needs a transaction, whose abort restores the role after an error.
pub(crate) fn as_role<T>(role: u32, action: impl FnOnce() -> T) -> T {
    let (previous, flags) = role_and_flags();
    // SAFETY: it sets two variables.
    let switch = |role| unsafe { SetUserIdAndSecContext(role, flags) };
    switch(role);
    let result = action();
    switch(previous);
    result
}
