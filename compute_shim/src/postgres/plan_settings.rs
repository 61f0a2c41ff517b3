//! The settings that change the results of a cached plan, although Postgres does not plan again for them.
//!
//! The parser reads `transform_null_equals` and `standard_conforming_strings`. Built-in functions that are marked immutable read the others.

use core::ffi::c_int;
use std::sync::OnceLock;

use super::checks::check;
use super::table::{Field, declare};
use super::{Opaque, functions, settings};

type BoolHook = unsafe extern "C" fn(bool, Opaque);
type IntHook = unsafe extern "C" fn(c_int, Opaque);

declare! {
    headers { "parser/parse_expr.h" "utils/builtins.h" "utils/bytea.h" "utils/float.h" "utils/guc_tables.h" }
    symbols {
        Transform_null_equals: *const bool;
        quote_all_identifiers: *const bool;
        bytea_output: *const c_int;
        extra_float_digits: *const c_int;
    }
    versioned {
        BOOL_HOOK_AT: usize = "SETTING_OFFSET(bool, assign_hook)" [136, 168, 168, 168, 176];
        ENUM_HOOK_AT: usize = "SETTING_OFFSET(enum, assign_hook)" [144, 176, 176, 176, 184];
        INT_HOOK_AT: usize = "SETTING_OFFSET(int, assign_hook)" [144, 176, 176, 176, 184];
    }
    facts {
        "fits<decltype(config_bool::assign_hook), Function<void, bool, void *>>"
        "fits<decltype(config_enum::assign_hook), Function<void, int, void *>>"
        "fits<decltype(config_int::assign_hook), Function<void, int, void *>>"
    }
}

const BOOL_HOOK: Field<Option<BoolHook>> = Field::new(BOOL_HOOK_AT.0);
const ENUM_HOOK: Field<Option<IntHook>> = Field::new(ENUM_HOOK_AT.0);
const INT_HOOK: Field<Option<IntHook>> = Field::new(INT_HOOK_AT.0);

static ON_SYNTAX: OnceLock<fn()> = OnceLock::new();

/// Invalidates all plans whenever one of them changes, also by `set_config()`, a function's `SET` clause or a rollback.
/// `on_syntax` is called for `standard_conforming_strings`.
pub(crate) fn watch(on_syntax: fn()) {
    ON_SYNTAX.get_or_init(|| on_syntax);
    hook(b"transform_null_equals", &BOOL_HOOK, on_null_equals);
    hook(b"quote_all_identifiers", &BOOL_HOOK, on_quoting);
    hook(b"standard_conforming_strings", &BOOL_HOOK, on_standard_strings);
    hook(b"bytea_output", &ENUM_HOOK, on_bytea_output);
    hook(b"extra_float_digits", &INT_HOOK, on_float_digits);
}

fn hook<H>(name: &[u8], field: &Field<Option<H>>, hook: H) {
    // SAFETY: each setting is in a static, writable array of the field's structure.
    let slot = settings::find(name).map(|setting| unsafe { &mut *field.of(setting.0) });
    match slot {
        Some(slot @ None) => *slot = Some(hook),
        _ => _ = check(false, "built-in settings"),
    }
}

fn compare<T: PartialEq>(new: T, old: T) {
    if new != old {
        functions::invalidate_plans();
    }
}

extern "C" fn on_null_equals(new: bool, _extra: Opaque) {
    // SAFETY: a static variable.
    compare(new, unsafe { Transform_null_equals.read() });
}

extern "C" fn on_standard_strings(new: bool, _extra: Opaque) {
    if new != functions::has_standard_strings() {
        functions::invalidate_plans();
        ON_SYNTAX.get().expect("set with the hook")();
    }
}

extern "C" fn on_quoting(new: bool, _extra: Opaque) {
    // SAFETY: a static variable.
    compare(new, unsafe { quote_all_identifiers.read() });
}

extern "C" fn on_bytea_output(new: c_int, _extra: Opaque) {
    // SAFETY: a static variable.
    compare(new, unsafe { bytea_output.read() });
}

/// All positive values mean the same, and drivers set them routinely.
extern "C" fn on_float_digits(new: c_int, _extra: Opaque) {
    // SAFETY: a static variable.
    compare(new.min(1), unsafe { extra_float_digits.read() }.min(1));
}
