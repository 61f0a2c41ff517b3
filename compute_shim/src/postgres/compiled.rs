//! Makes Postgres compile functions again: those in PL/pgSQL, and since 18 those in SQL.
//!
//! Postgres does so when a function's row has another `xmin` than its compiled form, as after `CREATE OR REPLACE`.

use core::ffi::{CStr, c_int};
use core::ptr;
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::checks::check;
use super::hash_tables::HashTable;
use super::table::{ByMajor, Field, declare};
use super::{Opaque, libraries, major, program};

declare! {
    headers { "access/xact.h" "plpgsql.h" }
    symbols {
        RegisterXactCallback: unsafe extern "C" fn(extern "C" fn(c_int, Opaque), Opaque);
        RegisterSubXactCallback: unsafe extern "C" fn(extern "C" fn(c_int, u32, u32, Opaque), Opaque);
    }
    constants {
        XACT_EVENT_ABORT: c_int = 2;
        SUBXACT_EVENT_ABORT_SUB: c_int = 2;
    }
    facts { "
        #if PG_VERSION_NUM < 180000
        offsetof(PLpgSQL_function, fn_xmin) == 12 && offsetof(PLpgSQL_function, fn_hashkey) == 32
            && sizeof(PLpgSQL_func_hashkey) == 416 && offsetof(PLpgSQL_func_hashkey, funcOid) == 0
        #else
        offsetof(CachedFunction, fn_xmin) == 8 && offsetof(CachedFunction, fn_hashkey) == 0
            && sizeof(CachedFunctionHashKey) == 440 && offsetof(CachedFunctionHashKey, funcOid) == 0
        #endif
    " }
}

/// An entry of the table has a key, and then a pointer to the compiled function, which has the next two fields.
const KEY_BYTES: ByMajor<usize> = ByMajor([416, 416, 416, 440, 440]);
const XMIN: Field<u32> = Field::new([12, 12, 12, 8, 8]);
const ENTRY: Field<Opaque> = Field::new([32, 32, 32, 0, 0]);
const NAME_BEFORE_18: &CStr = c"PLpgSQL function hash";
const NAME: &CStr = c"Cached function hash";
const SUBJECT: &str = "compiled functions";

/// Under another name, the table would seem not to exist yet.
pub(super) fn check_table_name(major: u32) {
    check(
        major < 18 || program::after_constant(NAME.to_bytes_with_nul()).is_some(),
        SUBJECT,
    );
}

/// The addresses of the functions that may not have been compiled again yet.
fn discarded() -> MutexGuard<'static, BTreeSet<usize>> {
    static DISCARDED: Mutex<BTreeSet<usize>> = Mutex::new(BTreeSet::new());
    DISCARDED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Before 18, a failed compilation leaves half a function with a valid `xmin`, which an index or cursor may still point to.
pub(crate) fn watch_failures() {
    extern "C" fn on_event(event: c_int, _argument: Opaque) {
        if event == XACT_EVENT_ABORT {
            // SAFETY: a compiled function is never freed.
            discarded().retain(|&address| unsafe {
                let function = address as Opaque;
                if (*ENTRY.of(function)).is_null() {
                    *XMIN.of(function) = 0;
                }
                *XMIN.of(function) == 0
            });
        }
    }
    extern "C" fn on_inner_event(event: c_int, _own: u32, _parent: u32, argument: Opaque) {
        if event == SUBXACT_EVENT_ABORT_SUB {
            on_event(XACT_EVENT_ABORT, argument);
        }
    }
    // SAFETY: both add to a list.
    unsafe {
        RegisterXactCallback(on_event, ptr::null_mut());
        RegisterSubXactCallback(on_inner_event, ptr::null_mut());
    }
}

/// For those whose OID matches. It checks the layout of all, needs no transaction, and leaves running calls alone.
pub(crate) fn discard(matches: impl Fn(u32) -> bool) {
    let (is_old, key_bytes) = (major() < 18, KEY_BYTES.get());
    let table = match HashTable::named(
        if is_old { NAME_BEFORE_18 } else { NAME },
        [key_bytes, key_bytes + size_of::<Opaque>()],
    ) {
        Ok(Some(table)) => table,
        // Before 18, loading the library creates the table.
        Ok(None) if !is_old || libraries::files().all(|file| file != b"plpgsql.so") => return,
        _ => {
            check(false, SUBJECT);
            return;
        }
    };
    for &entry in table.entries() {
        // SAFETY: the entry has the expected size, and a compiled function is never freed.
        unsafe {
            let function = *entry.byte_add(key_bytes).cast::<Opaque>();
            if check(*ENTRY.of(function) == entry, SUBJECT) && matches(*entry.cast()) {
                discarded().extend(is_old.then_some(function as usize));
                *XMIN.of(function) = 0;
            }
        }
    }
}
