//! Changes how a backend is cancelled or terminated.

use core::mem::transmute;
use std::sync::OnceLock;

use libc::c_int;

use super::Opaque;
use super::builtins::{self, Function};
use super::checks::check;
use super::table::declare;

declare! {
    headers { "fmgr.h" "utils/fmgroids.h" "utils/fmgrprotos.h" }
    symbols {
        pg_cancel_backend: Function;
        pg_terminate_backend: Function;
    }
    constants {
        F_PG_CANCEL_BACKEND: u32 = 2171;
        pub(super) F_PG_TERMINATE_BACKEND: u32 = 2096;
    }
}

static TRANSLATE: OnceLock<fn(u32) -> u32> = OnceLock::new();

/// Translates the process ID in calls of `pg_cancel_backend()` and `pg_terminate_backend()`, which still check privileges.
/// For the constructor. `None` if the functions cannot be replaced.
pub(crate) fn redirect(translate: fn(u32) -> u32) -> Option<()> {
    unsafe extern "C" fn cancel(call: Opaque) -> usize {
        // SAFETY: the caller's argument.
        unsafe { signal(*pg_cancel_backend, call) }
    }
    unsafe extern "C" fn terminate(call: Opaque) -> usize {
        // SAFETY: the caller's argument.
        unsafe { signal(*pg_terminate_backend, call) }
    }
    TRANSLATE.get_or_init(|| translate);
    builtins::replace(F_PG_CANCEL_BACKEND, b"pg_cancel_backend", cancel)?;
    builtins::replace(F_PG_TERMINATE_BACKEND, b"pg_terminate_backend", terminate)
}

unsafe fn signal(function: Function, call: Opaque) -> usize {
    let translate = TRANSLATE.get().expect("set with the functions");
    // SAFETY: a call of either function, whose first argument is an integer. A constant one is used again for the next row.
    unsafe {
        let argument = builtins::first_argument(call);
        let given = argument.replace(translate(*argument as u32) as usize);
        let result = function(call);
        *argument = given;
        result
    }
}

/// From now on, a cancel ends this backend if `must_exit`, which runs in a signal handler.
pub(crate) fn exit_at_cancel(must_exit: fn() -> bool) {
    type Plain = unsafe extern "C" fn(c_int);
    type WithSender = unsafe extern "C" fn(c_int, *mut libc::siginfo_t, Opaque);
    static NEXT: OnceLock<libc::sigaction> = OnceLock::new();
    static MUST_EXIT: OnceLock<fn() -> bool> = OnceLock::new();
    extern "C" fn on_cancel(signal: c_int, sender: *mut libc::siginfo_t, context: Opaque) {
        let next = NEXT.get().expect("set before the handler");
        // SAFETY: a signal handler may call these. The flag, which Postgres 19 sets, tells the arguments of its handler.
        unsafe {
            if MUST_EXIT.get().expect("set before the handler")() {
                libc::raise(libc::SIGTERM);
            }
            match next.sa_flags & libc::SA_SIGINFO {
                0 => transmute::<usize, Plain>(next.sa_sigaction)(signal),
                _ => transmute::<usize, WithSender>(next.sa_sigaction)(signal, sender, context),
            }
        }
    }
    MUST_EXIT.get_or_init(|| must_exit);
    // SAFETY: zeros are a valid action, and the new handler has the arguments of `SA_SIGINFO`.
    unsafe {
        let mut action: libc::sigaction = core::mem::zeroed();
        libc::sigaction(libc::SIGINT, core::ptr::null(), &raw mut action);
        if check(action.sa_sigaction > libc::SIG_IGN, "the cancel handler") {
            NEXT.get_or_init(|| action);
            action.sa_sigaction = on_cancel as WithSender as usize;
            action.sa_flags |= libc::SA_SIGINFO;
            libc::sigaction(libc::SIGINT, &raw const action, core::ptr::null_mut());
        }
    }
}
