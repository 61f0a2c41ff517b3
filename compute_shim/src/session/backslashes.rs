//! Keeps a function's strings from following another client's `standard_conforming_strings`.
//!
//! Postgres reads a function's text at a backend's first call, and no invalidation makes it do so again. A backend that has
//! read a backslash with the setting off therefore serves no other client. The opposite order is an error.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};

use super::pool;
use crate::postgres::statements::Analysis;
use crate::postgres::{errors, functions};

/// The functions that were called with the setting on.
fn standard() -> MutexGuard<'static, BTreeSet<u32>> {
    static STANDARD: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());
    super::locked(&STANDARD)
}

/// Before a call.
pub(super) fn check(function: u32) {
    if functions::has_standard_strings() {
        standard().insert(function);
    } else if functions::keeps_backslash(function) {
        pool::retire();
        if standard().contains(&function) {
            errors::raise(
                c"this pooled backend has compiled a function with standard_conforming_strings on; \
                try again after a pause, or give the function a SET clause for that setting",
            );
        }
    }
}

/// A function can change the setting before it first reaches one of its statements. And an SQL function is checked only
/// at its lookup, after which the calling statement can change the setting. That invalidates its plans, which leads here.
pub(super) fn note_analysis(analysis: &Analysis) {
    if !functions::has_standard_strings() && analysis.text().contains(&b'\\') {
        pool::retire();
        // An error must not jump over the lock.
        let mut after = 0;
        let next = |after: u32| standard().range(after..).copied().find(|oid| *oid > after);
        while let Some(function) = next(after) {
            if functions::has_text(function, analysis.text()) {
                check(function);
            }
            after = function;
        }
    }
}
