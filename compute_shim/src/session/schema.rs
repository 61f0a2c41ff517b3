//! Keeps a pooled backend from serving a client with what it has made of an older schema, or of another search path.
//!
//! Postgres resolves a function's types at a backend's first call. So it is compiled again if either has changed, but only once
//! for each client, because Postgres leaks a function that is replaced while it runs. What a library keeps cannot be discarded, so
//! rarer changes also make the gateway replace the backend.

use core::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use super::pool_protocol::OUTDATED;
use super::{locked, pool, statements};
use crate::postgres::{catalogs, compiled, functions, search_path};

#[derive(Clone, Copy, Default)]
struct Calls {
    /// For whom it was last discarded.
    client: u64,
    /// That of all calls since then, if they have had the same.
    context: Option<Context>,
}

#[derive(Clone, Copy, PartialEq)]
struct Context {
    changes: u64,
    /// `None` if it has no effect.
    path: Option<u64>,
}

static CALLS: Mutex<BTreeMap<u32, Calls>> = Mutex::new(BTreeMap::new());
static CLIENT: AtomicU64 = AtomicU64::new(1);
/// A rollback counts too.
static CHANGES: AtomicU64 = AtomicU64::new(0);
static HAS_CALLED: AtomicBool = AtomicBool::new(false);
static MAY_HAVE_COMPILED: AtomicBool = AtomicBool::new(false);
static HAS_OTHER_SYNTAX: AtomicBool = AtomicBool::new(false);
/// The functions that depend on the path, and that this transaction can call without a further lookup.
static LOOKED_UP: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());
static OWES_REPORT: AtomicBool = AtomicBool::new(false);

pub(super) fn watch(sees_calls: bool) {
    extern "C" fn on_change(subject: usize, _cache: libc::c_int, _hash: u32) {
        CHANGES.fetch_add(1, Relaxed);
        // Each temporary table is a change.
        if subject != catalogs::TABLE_OR_TYPE {
            OWES_REPORT.fetch_or(HAS_CALLED.load(Relaxed), Relaxed);
            MAY_HAVE_COMPILED.store(true, Relaxed);
        }
    }
    HAS_CALLED.store(!sees_calls, Relaxed);
    compiled::watch_failures();
    catalogs::watch(on_change);
}

pub(super) fn change_hands() {
    CLIENT.fetch_add(1, Relaxed);
    end_transaction();
    if HAS_OTHER_SYNTAX.swap(false, Relaxed) {
        compiled::discard(|_| true);
    }
}

/// Functions keep their strings as `standard_conforming_strings` has read them.
pub(super) fn note_syntax() {
    if !HAS_OTHER_SYNTAX.swap(true, Relaxed) {
        compiled::discard(|_| true);
    }
}

pub(super) fn before_call(function: u32) {
    HAS_CALLED.store(true, Relaxed);
    let (client, changes) = (CLIENT.load(Relaxed), CHANGES.load(Relaxed));
    let old = locked(&CALLS).get(&function).copied().unwrap_or_default();
    let needs_path = match old.context {
        None if old.client == client => return,
        Some(old) if old.changes == changes => old.path.is_some(),
        _ => functions::may_declare_by_path(function),
    };
    let path = needs_path.then(search_path::fingerprint);
    locked(&LOOKED_UP).extend(needs_path.then_some(function));
    let context = Some(Context { changes, path });
    if context != old.context {
        renew(function, context);
    }
}

/// The path changes, perhaps between the lookup of a function and its call.
pub(super) fn note_path() {
    let next = || locked(&LOOKED_UP).pop_first();
    while let Some(function) = next() {
        renew(function, None);
    }
}

pub(super) fn end_transaction() {
    locked(&LOOKED_UP).clear();
}

fn renew(function: u32, context: Option<Context>) {
    let client = CLIENT.load(Relaxed);
    let is_first = locked(&CALLS)
        .get(&function)
        .is_none_or(|old| old.client != client);
    let context = context.filter(|_| is_first);
    locked(&CALLS).insert(function, Calls { client, context });
    if is_first {
        compiled::discard(|oid| oid == function);
        MAY_HAVE_COMPILED.store(true, Relaxed);
    }
}

pub(super) fn report() {
    // If the layout is unknown, the backend must not change hands.
    if MAY_HAVE_COMPILED.swap(false, Relaxed) {
        compiled::discard(|_| false);
    }
    if OWES_REPORT.swap(false, Relaxed) {
        pool::report(OUTDATED, &[]);
    }
}

/// In a claim. Postgres keeps a plan even if a new object hides one that it names, and some calls are not seen.
pub(super) fn discard_old() {
    static SEEN: AtomicU64 = AtomicU64::new(0);
    if SEEN.swap(CHANGES.load(Relaxed), Relaxed) != CHANGES.load(Relaxed) {
        statements::drop_shared();
        functions::invalidate_plans();
        compiled::discard(|_| true);
        locked(&CALLS).clear();
    }
}
