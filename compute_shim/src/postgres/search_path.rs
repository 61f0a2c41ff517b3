//! The settings that decide how names are resolved.

use core::hash::{BuildHasher, BuildHasherDefault};
use std::hash::DefaultHasher;
use std::sync::OnceLock;

use super::checks::check;
use super::table::declare;
use super::{Opaque, Text, settings, statements};

type Hook = unsafe extern "C" fn(Text, Opaque);

declare! {
    headers { "commands/variable.h" "utils/guc.h" "utils/guc_hooks.h" "utils/guc_tables.h" }
    symbols {
        assign_search_path: Hook;
        assign_role: Hook;
        assign_session_authorization: Hook;
    }
    fields {
        HOOK: Option<Hook> = config_string.assign_hook [136, 168, 168, 168];
    }
}

static NOTIFY: OnceLock<fn()> = OnceLock::new();

/// Includes the path's text, because the owner of a `SECURITY DEFINER` function may see further schemas. Needs a transaction.
pub(crate) fn fingerprint() -> u64 {
    BuildHasherDefault::<DefaultHasher>::new()
        .hash_one((statements::search_path(), settings::value(c"search_path")))
}

/// Calls `notify` before each assignment of the path or the role, also by a function's `SET` clause or a rollback.
pub(crate) fn watch(notify: fn()) {
    NOTIFY.get_or_init(|| notify);
    let hooks: [Hook; 3] = [on_assignment::<0>, on_assignment::<1>, on_assignment::<2>];
    for ((name, original), hook) in originals().into_iter().zip(hooks) {
        // SAFETY: each setting is in a static, writable array of `config_string`.
        match settings::find(name).map(|setting| unsafe { &mut *HOOK.of(setting.0) }) {
            Some(Some(slot)) if core::ptr::fn_addr_eq(*slot, original) => *slot = hook,
            _ => _ = check(false, "built-in settings"),
        }
    }
}

fn originals() -> [(&'static [u8], Hook); 3] {
    [
        (b"search_path", *assign_search_path),
        (b"role", *assign_role),
        (b"session_authorization", *assign_session_authorization),
    ]
}

unsafe extern "C" fn on_assignment<const INDEX: usize>(value: Text, extra: Opaque) {
    NOTIFY.get().expect("set with the hooks")();
    // SAFETY: the caller's arguments.
    unsafe { originals()[INDEX].1(value, extra) }
}
