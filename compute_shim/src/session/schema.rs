//! Tells the gateway when a change of the schema may have outdated this pooled backend.
//!
//! Postgres neither checks nor discards the types in a compiled function, so only a new backend is sure to be right.

use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::pool_protocol::OUTDATED;
use super::{pool, statements};
use crate::postgres::{catalogs, functions};

/// A function in C may keep the OIDs of its extension, which no change of a table affects.
static HAS_CALLED: AtomicBool = AtomicBool::new(false);
static HAS_COMPILED: AtomicBool = AtomicBool::new(false);
static HAS_CHANGED: AtomicBool = AtomicBool::new(false);
static OWES_REPORT: AtomicBool = AtomicBool::new(false);

pub(super) fn watch() {
    extern "C" fn on_change(subject: usize, _cache: libc::c_int, _hash: u32) {
        HAS_CHANGED.store(true, Relaxed);
        OWES_REPORT.fetch_or(
            HAS_COMPILED.load(Relaxed) || HAS_CALLED.load(Relaxed) && subject != catalogs::TABLE_OR_TYPE,
            Relaxed,
        );
    }
    catalogs::watch(on_change);
}

pub(super) fn note_function(is_native: bool) {
    HAS_CALLED.store(true, Relaxed);
    HAS_COMPILED.fetch_or(!is_native, Relaxed);
}

pub(super) fn report() {
    if OWES_REPORT.swap(false, Relaxed) {
        pool::report(OUTDATED, &[]);
    }
}

/// In a claim. Postgres keeps a plan even if a new object hides one that the plan names.
pub(super) fn drop_old_plans() {
    if HAS_CHANGED.swap(false, Relaxed) {
        statements::drop_shared();
        functions::invalidate_plans();
    }
}
