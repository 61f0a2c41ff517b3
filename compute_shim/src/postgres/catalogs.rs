//! Reports changes of the schema through Postgres's invalidation messages, which every session and recovery send.

use core::ffi::c_int;

use super::table::declare;

/// It must not raise an error.
type Callback = extern "C" fn(usize, c_int, u32);
/// Its first argument, which is otherwise zero.
pub(crate) const TABLE_OR_TYPE: usize = 1;

declare! {
    headers { "utils/inval.h" "utils/syscache.h" }
    symbols {
        CacheRegisterSyscacheCallback: unsafe extern "C" fn(c_int, Callback, usize);
    }
    constants {
        ATTNUM: c_int = 7;
        CASTSOURCETARGET: c_int = 12;
        COLLOID: c_int = 16;
        ENUMOID: c_int = 23;
    }
    versioned {
        SCHEMAS: c_int = "NAMESPACEOID" [36, 36, 36, 38];
        OPERATORS: c_int = "OPEROID" [38, 38, 38, 40];
        SEARCH_CONFIGURATIONS: c_int = "TSCONFIGOID" [72, 72, 72, 74];
        DICTIONARIES: c_int = "TSDICTOID" [74, 74, 74, 76];
        TYPES: c_int = "TYPEOID" [80, 80, 80, 82];
    }
}

/// A table counts through its type and columns, because each vacuum changes `pg_class`.
pub(crate) fn watch(callback: Callback) {
    let versioned = [SCHEMAS, OPERATORS, SEARCH_CONFIGURATIONS, DICTIONARIES, TYPES].map(|cache| cache.get());
    let others = [
        ATTNUM,
        CASTSOURCETARGET,
        COLLOID,
        ENUMOID,
        super::functions::catalog(),
    ];
    for cache in versioned.into_iter().chain(others) {
        let subject = if [ATTNUM, TYPES.get()].contains(&cache) {
            TABLE_OR_TYPE
        } else {
            0
        };
        // SAFETY: it adds to a static array.
        unsafe { CacheRegisterSyscacheCallback(cache, callback, subject) };
    }
}
