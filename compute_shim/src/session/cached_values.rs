//! Keeps the values that a pooled backend has cached of sequences, and hides its earlier clients' `currval()` and `lastval()`.
//!
//! Postgres has no state for "cached, but not yet used in this session". So a cache stays as the last client left it, and is
//! set aside only when a statement is about to read it before this client has taken a value.

use core::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard};

use super::shared::Command;
use crate::postgres::sequences::{self, Cache};

/// Limits the work for each client. A backend that has opened more sequences forgets them all.
const MAX_SEQUENCES: usize = 1024;

/// The transaction may call `setval()`.
static MAY_SET: AtomicBool = AtomicBool::new(false);

/// The caches that had unused values when the loan began, ordered by sequence.
fn inherited() -> MutexGuard<'static, Vec<Cache>> {
    static INHERITED: Mutex<Vec<Cache>> = Mutex::new(Vec::new());
    super::locked(&INHERITED)
}

/// The inherited state of a cache from which this client has taken nothing. Rewriting a sequence empties its cache.
fn untouched(cache: &Cache) -> Option<Cache> {
    let all = inherited();
    let old = all[all
        .binary_search_by_key(&cache.sequence, |old| old.sequence)
        .ok()?];
    (old.last == cache.last && (old.file == cache.file || cache.is_empty())).then_some(old)
}

pub(super) fn is_own(cache: &Cache) -> bool {
    cache.has_currval && untouched(cache).is_none()
}

pub(super) fn forget_all() {
    inherited().clear();
    sequences::discard_caches();
}

/// For any session, pooled or not.
pub(super) fn note_setval() {
    MAY_SET.store(true, Relaxed);
}

/// Announces a `setval()` after it has run, and before the client learns that its statement has ended.
pub(super) fn outgoing(kind: u8, body: &[u8]) {
    if matches!(kind, b'C' | b'E' | b'Z') && MAY_SET.load(Relaxed) {
        Command::Setval.announce();
        MAY_SET.store((kind, body) != (b'Z', b"I"), Relaxed);
    }
}

/// The client may have called `setval()` in another backend, or have connected since.
pub(super) fn begin_request() {
    if Command::Setval.is_new() {
        Command::Setval.mark_seen();
        before_setval();
        sequences::edit_caches(|cache| cache.end = cache.last);
    }
}

pub(super) fn change_hands() {
    let mut has_values = false;
    let count = sequences::edit_caches(|cache| {
        if let Some(old) = untouched(cache).filter(|old| !cache.has_currval && old.file == cache.file) {
            *cache = old;
        }
        cache.has_currval = !cache.is_empty();
        has_values |= cache.has_currval;
    });
    if !has_values || count > MAX_SEQUENCES {
        return forget_all();
    }
    inherited().clear();
    sequences::edit_caches(|cache| inherited().extend(cache.has_currval.then_some(*cache)));
    inherited().sort_unstable_by_key(|cache| cache.sequence);
}

pub(super) fn before_currval() {
    if inherited().is_empty() {
        return;
    }
    sequences::edit_caches(|cache| {
        if untouched(cache).is_some() {
            (cache.has_currval, cache.end) = (false, cache.last);
        }
    });
}

/// Only `nextval()` selects the sequence of `lastval()`, and only discarding all caches unselects it.
pub(super) fn before_lastval() {
    if inherited().is_empty() {
        return;
    }
    let mut has_taken = false;
    sequences::edit_caches(|cache| has_taken |= is_own(cache));
    if !has_taken {
        forget_all();
    }
}

/// Its effect would pass for that of `nextval()`, so nothing inherited may remain.
pub(super) fn before_setval() {
    before_lastval();
    before_currval();
    inherited().clear();
}
