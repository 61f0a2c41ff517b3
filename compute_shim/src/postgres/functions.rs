//! Reports the functions that a pooled backend is about to call or inline, and tells what they can leave in a cached plan.

use core::ffi::c_int;
use core::hash::{BuildHasher, BuildHasherDefault};
use std::hash::DefaultHasher;
use std::sync::OnceLock;

use super::hooks::{F_CURRVAL, F_LASTVAL, F_SETVAL_REGCLASS_INT8, F_SETVAL_REGCLASS_INT8_BOOL};
use super::table::declare;
use super::{Opaque, Text, bytes, settings};

type AccessHook = unsafe extern "C" fn(c_int, u32, u32, c_int, Opaque);
type LookupHook = unsafe extern "C" fn(u32) -> bool;
type CallHook = unsafe extern "C" fn(c_int, Opaque, Opaque);

declare! {
    headers {
        "access/transam.h" "catalog/namespace.h" "catalog/objectaccess.h" "catalog/pg_language.h" "catalog/pg_proc.h" "catalog/pg_type.h"
        "fmgr.h" "parser/parser.h" "utils/fmgroids.h" "utils/inval.h" "utils/lsyscache.h" "utils/plancache.h" "utils/syscache.h"
    }
    symbols {
        object_access_hook: *mut Option<AccessHook>;
        needs_fmgr_hook: *mut Option<LookupHook>;
        fmgr_hook: *mut Option<CallHook>;
        GetSysCacheOid: unsafe extern "C" fn(c_int, i16, usize, usize, usize, usize) -> u32;
        func_volatile: unsafe extern "C" fn(u32) -> u8;
        getTypeInputInfo: unsafe extern "C" fn(u32, *mut u32, *mut u32);
        CallSyscacheCallbacks: unsafe extern "C" fn(c_int, u32);
        ResetPlanCache: unsafe extern "C" fn();
        standard_conforming_strings: *const bool, in ..19;
        namespace_search_path: *const Text;
    }
    constants {
        OAT_FUNCTION_EXECUTE: c_int = 4;
        CONSTROID: c_int = 19;
        FHET_START: c_int = 0;
        F_ENUM_IN: u32 = 3506;
        F_PG_STAT_GET_XACT_NUMSCANS: u32 = 3037;
        F_PG_STAT_GET_XACT_FUNCTION_SELF_TIME: u32 = 3048;
        F_REGCLASSIN: u32 = 2218;
        F_SET_CONFIG: u32 = 2078;
        PROVOLATILE_IMMUTABLE: u8 = b'i';
    }
    versioned {
        FUNCTIONS: c_int = "PROCOID" [45, 45, 45, 47, 47];
    }
    fields {
        CALLED: u32 = FmgrInfo.fn_oid [8; 5];
    }
    facts {
        "FirstNormalObjectId == 16384" "Anum_pg_proc_prolang == 5" "INTERNALlanguageId == 12" "ClanguageId == 13" "SQLlanguageId == 14"
    }
}

const FIRST_USER_OID: u32 = 16384;
/// Since Postgres 16.
const F_PG_STAT_GET_XACT_TUPLES_NEWPAGE_UPDATED: u32 = 6218;
const LANGUAGE_COLUMN: i16 = 5;
const LANGUAGE_INTERNAL: u32 = 12;
const LANGUAGE_C: u32 = 13;
const LANGUAGE_SQL: u32 = 14;

pub(crate) enum Function {
    Currval,
    Lastval,
    Setval,
    SetConfig,
    UserDefined(u32),
    /// Each call of a function that is procedural, is `SECURITY DEFINER` or has a `SET` clause. Its role and settings are in effect.
    Entered(u32),
    /// One of `pg_stat_get_xact_*()`.
    TransactionStatistics,
}

struct Hooks {
    notify: fn(Function),
    next_access: Option<AccessHook>,
    next_lookup: Option<LookupHook>,
    next_call: Option<CallHook>,
}

static HOOKS: OnceLock<Hooks> = OnceLock::new();

/// Reports each [`Function`] before its first call in a transaction. Only the first call has an effect.
pub(crate) fn watch(notify: fn(Function)) {
    // SAFETY: static variables.
    HOOKS.get_or_init(|| unsafe {
        Hooks {
            notify,
            next_access: object_access_hook.replace(Some(on_access)),
            next_lookup: needs_fmgr_hook.replace(Some(on_lookup)),
            next_call: fmgr_hook.replace(Some(on_call)),
        }
    });
}

fn hooks() -> &'static Hooks {
    HOOKS.get().expect("set with the hooks")
}

fn report(oid: u32) {
    (hooks().notify)(match oid {
        F_CURRVAL => Function::Currval,
        F_LASTVAL => Function::Lastval,
        F_SETVAL_REGCLASS_INT8 | F_SETVAL_REGCLASS_INT8_BOOL => Function::Setval,
        F_SET_CONFIG => Function::SetConfig,
        F_PG_STAT_GET_XACT_NUMSCANS..=F_PG_STAT_GET_XACT_FUNCTION_SELF_TIME
        | F_PG_STAT_GET_XACT_TUPLES_NEWPAGE_UPDATED => Function::TransactionStatistics,
        FIRST_USER_OID.. => Function::UserDefined(oid),
        _ => return,
    });
}

unsafe extern "C" fn on_access(access: c_int, class: u32, object: u32, part: c_int, argument: Opaque) {
    if access == OAT_FUNCTION_EXECUTE {
        report(object);
    }
    if let Some(next) = hooks().next_access {
        // SAFETY: the caller's arguments.
        unsafe { next(access, class, object, part, argument) }
    }
}

/// Sees triggers, support functions and inlined functions, which the access hook does not. Requests [`on_call`] for procedural
/// ones, because the role or the path can change between a lookup and a call.
unsafe extern "C" fn on_lookup(oid: u32) -> bool {
    report(oid);
    // SAFETY: the caller's argument.
    hooks().next_lookup.is_some_and(|next| unsafe { next(oid) })
        || !matches!(language(oid), LANGUAGE_INTERNAL | LANGUAGE_C | LANGUAGE_SQL)
}

unsafe extern "C" fn on_call(event: c_int, function: Opaque, private: Opaque) {
    if event == FHET_START {
        // SAFETY: the argument is an `FmgrInfo`.
        (hooks().notify)(Function::Entered(unsafe { *CALLED.of(function) }));
    }
    if let Some(next) = hooks().next_call {
        // SAFETY: the caller's arguments.
        unsafe { next(event, function, private) }
    }
}

/// The system cache of `pg_proc`.
pub(super) fn catalog() -> c_int {
    FUNCTIONS.get()
}

/// Zero for an unknown function.
fn language(oid: u32) -> u32 {
    // SAFETY: it accepts any OID.
    unsafe { GetSysCacheOid(FUNCTIONS.get(), LANGUAGE_COLUMN, oid as usize, 0, 0, 0) }
}

pub(crate) fn has_standard_strings() -> bool {
    // SAFETY: a static variable. Since 19 the setting is always on.
    standard_conforming_strings
        .find()
        .is_none_or(|is_on| unsafe { is_on.read() })
}

/// A hash of the settings by which PL/pgSQL resolves names.
pub(crate) fn name_resolution() -> u64 {
    // SAFETY: a static variable with a C string.
    let path = unsafe { bytes(namespace_search_path.read()) };
    BuildHasherDefault::<DefaultHasher>::new().hash_one((path, settings::value(c"plpgsql.variable_conflict")))
}

/// Whether a plan can contain the function's body, or a result that depends on the session. Needs a transaction.
pub(crate) fn can_be_folded(oid: u32) -> bool {
    match language(oid) {
        LANGUAGE_C => false,
        0 | LANGUAGE_SQL => true,
        // SAFETY: the function exists.
        _ => unsafe { func_volatile(oid) == PROVOLATILE_IMMUTABLE },
    }
}

/// Whether a literal of the type depends at most on the catalogs and the search path. Needs a transaction.
pub(crate) fn has_fixed_input(type_oid: u32) -> bool {
    let (mut input, mut parameter) = (0, 0);
    // SAFETY: both raise an error for an unknown OID.
    unsafe {
        getTypeInputInfo(type_oid, &raw mut input, &raw mut parameter);
        matches!(input, F_ENUM_IN | F_REGCLASSIN) || func_volatile(input) == PROVOLATILE_IMMUTABLE
    }
}

/// `DISCARD PLANS`, also for the constraints of domains. It needs no transaction.
pub(crate) fn invalidate_plans() {
    // SAFETY: both only clear flags.
    unsafe {
        ResetPlanCache();
        CallSyscacheCallbacks(CONSTROID, 0);
    }
}
