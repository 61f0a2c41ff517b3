//! Translates the process ID in calls of `pg_cancel_backend()` and `pg_terminate_backend()`, which still check privileges.

use std::sync::OnceLock;

use super::Opaque;
use super::builtins::{self, Function};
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
