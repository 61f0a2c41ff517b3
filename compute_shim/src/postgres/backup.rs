//! Refuses `pg_backup_start()`. Its caller is about to copy the data directory, where absent pages read as zeros.
//!
//! It is replaced among the [`builtins`], and an access hook refuses it in JIT-compiled code. `BASE_BACKUP` uses neither, and
//! reads its pages through the shim.

use core::ffi::c_int;
use core::ptr;

use super::table::declare;
use super::{Opaque, builtins, errors};

declare! {
    headers { "catalog/objectaccess.h" "utils/fmgroids.h" }
    symbols {
        object_access_hook: *mut Option<unsafe extern "C" fn(c_int, u32, u32, c_int, Opaque)>;
    }
    constants {
        F_PG_BACKUP_START: u32 = 2172;
        OAT_FUNCTION_EXECUTE: c_int = 4;
    }
}

/// For the constructor, when no extension has set a hook yet. `None` if the table cannot be changed.
pub(crate) fn refuse_file_copies() -> Option<()> {
    // SAFETY: a static variable.
    unsafe { object_access_hook.write(Some(on_access)) };
    builtins::replace(F_PG_BACKUP_START, b"pg_backup_start", refuse)
}

unsafe extern "C" fn on_access(access: c_int, _class: u32, object: u32, _part: c_int, _argument: Opaque) {
    if (access, object) == (OAT_FUNCTION_EXECUTE, F_PG_BACKUP_START) {
        // SAFETY: an access hook may raise an error.
        unsafe { refuse(ptr::null_mut()) };
    }
}

unsafe extern "C" fn refuse(_call: Opaque) -> usize {
    // Tools often print only the message, so it names the remedy too.
    let message = c"pg_backup_start() is not supported on Lakebed, because a copy of the data directory would lack pages; use pg_basebackup on the primary";
    let hint = c"Any tool that streams its backup works, such as Barman with backup_method = postgres.";
    errors::raise_unsupported(message, hint)
}
