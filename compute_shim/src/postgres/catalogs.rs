//! Reports changes of the schema through Postgres's invalidation messages, which every session and recovery send.

use core::ffi::c_int;

use super::table::declare;

/// It must not raise an error.
type Callback = extern "C" fn(usize, c_int, u32);
/// Its first argument for a table, a type, a role or a database. It is otherwise zero.
pub(crate) const ROUTINE_CHANGE: usize = 1;

declare! {
    headers { "utils/inval.h" "utils/syscache.h" }
    symbols {
        CacheRegisterSyscacheCallback: unsafe extern "C" fn(c_int, Callback, usize);
    }
    constants {
        ATTNUM: c_int = 7;
        AUTHMEMROLEMEM: c_int = 9;
        AUTHOID: c_int = 11;
        CASTSOURCETARGET: c_int = 12;
        COLLOID: c_int = 16;
        DATABASEOID: c_int = 21;
        ENUMOID: c_int = 23;
    }
    versioned {
        SCHEMAS: c_int = "NAMESPACEOID" [36, 36, 36, 38, 38];
        OPERATORS: c_int = "OPEROID" [38, 38, 38, 40, 40];
        SEARCH_CONFIGURATIONS: c_int = "TSCONFIGOID" [72, 72, 72, 74, 74];
        DICTIONARIES: c_int = "TSDICTOID" [74, 74, 74, 76, 76];
        TYPES: c_int = "TYPEOID" [80, 80, 80, 82, 82];
    }
}

/// A table counts through its type and columns, because each vacuum changes `pg_class`. Roles, their memberships and the
/// database's owner decide which schemas a search path has.
pub(crate) fn watch(callback: Callback) {
    let routine = [ATTNUM, TYPES.get(), AUTHOID, AUTHMEMROLEMEM, DATABASEOID];
    let versioned = [SCHEMAS, OPERATORS, SEARCH_CONFIGURATIONS, DICTIONARIES].map(|cache| cache.get());
    let others = [CASTSOURCETARGET, COLLOID, ENUMOID, super::functions::catalog()];
    for cache in routine.into_iter().chain(versioned).chain(others) {
        let subject = if routine.contains(&cache) {
            ROUTINE_CHANGE
        } else {
            0
        };
        // SAFETY: it adds to a static array.
        unsafe { CacheRegisterSyscacheCallback(cache, callback, subject) };
    }
}
