//! Reports a pooled client's `currval()` and `lastval()`, and restores them when it reads one in another backend.
//!
//! A value that cannot be restored is undefined, which is an error of that read.

use std::sync::Mutex;

use super::pool_protocol::SEQUENCES;
use super::{cached_values, locked, pool};
use crate::postgres::sequences::{self, Sequences};

/// Those that were used least recently are forgotten.
const MAX_SEQUENCES: usize = 64;

#[derive(Default)]
struct Values {
    /// The most recently used is first.
    all: Vec<(u32, i64)>,
    /// The sequence of `lastval()`, or zero.
    last: u32,
    /// Since `last` was determined, a sequence was used, and its value has changed.
    has_used: bool,
    has_changed: bool,
    owes_report: bool,
}

/// It must not be held during a call that can raise an error.
static VALUES: Mutex<Values> = Mutex::new(Values {
    all: Vec::new(),
    last: 0,
    has_used: false,
    has_changed: false,
    owes_report: false,
});

/// Takes the client's last report.
pub(super) fn adopt(report: &[u8]) {
    let (last, items) = report.split_first_chunk().unwrap_or((&[0; 4], &[]));
    let decode = |&[a, b, c, d, ref value @ ..]: &[u8; 12]| {
        (u32::from_be_bytes([a, b, c, d]), i64::from_be_bytes(*value))
    };
    *locked(&VALUES) = Values {
        all: items
            .as_chunks()
            .0
            .iter()
            .take(MAX_SEQUENCES)
            .map(decode)
            .collect(),
        last: u32::from_be_bytes(*last),
        ..Values::default()
    };
}

/// `DISCARD SEQUENCES`.
pub(super) fn discard() {
    cached_values::forget_all();
    *locked(&VALUES) = Values {
        owes_report: true,
        ..Values::default()
    };
}

/// Notes the values of the sequences that were used since the last call, and returns their number.
fn collect() -> usize {
    let mut count = 0;
    sequences::edit_caches(|cache| {
        if core::mem::take(&mut cache.is_used) && cached_values::is_own(cache) {
            let mut values = locked(&VALUES);
            values.has_changed |= !values.all.contains(&(cache.sequence, cache.last));
            values.all.retain(|(sequence, _)| *sequence != cache.sequence);
            values.all.truncate(MAX_SEQUENCES - 1);
            values.all.insert(0, (cache.sequence, cache.last));
            (values.has_used, values.owes_report, count) = (true, true, count + 1);
        }
    });
    count
}

fn nth(index: usize) -> Option<(u32, i64)> {
    locked(&VALUES).all.get(index).copied()
}

/// Finding the sequence of `lastval()` takes its lock, so this runs in the transaction that has used it.
pub(super) fn update() {
    let count = collect();
    let Values {
        last,
        has_used,
        has_changed,
        ..
    } = *locked(&VALUES);
    // A sequence that was restarted can return the same value again, but that is not worth a wait.
    if !(has_changed || has_used && (last == 0 || sequences::try_lock(last))) {
        return;
    }
    let found = Sequences::of_session().and_then(|all| all.last_used());
    let is_dropped = found.is_none()
        && (0..count)
            .filter_map(nth)
            .any(|(sequence, _)| !sequences::exists(sequence));
    collect();
    let mut values = locked(&VALUES);
    values.last = found.unwrap_or(if is_dropped { 0 } else { values.last });
    (values.has_used, values.has_changed) = (false, false);
}

/// Between transactions.
pub(super) fn report() {
    collect();
    let mut values = locked(&VALUES);
    values.has_used = false;
    // The transaction was rolled back.
    if core::mem::take(&mut values.has_changed) {
        values.last = 0;
    }
    if core::mem::take(&mut values.owes_report) {
        let mut report = values.last.to_be_bytes().to_vec();
        for (sequence, value) in &values.all {
            report.extend(sequence.to_be_bytes().into_iter().chain(value.to_be_bytes()));
        }
        drop(values);
        pool::report(SEQUENCES, &report);
    }
}

fn may_restore(sequence: u32) -> bool {
    sequences::exists(sequence) && sequences::client_may_advance(sequence)
}

/// Its argument is not known yet, so this waits for no sequence.
pub(super) fn before_currval() {
    cached_values::before_currval();
    collect();
    let mut is_present = [false; MAX_SEQUENCES];
    sequences::edit_caches(|cache| {
        if let Some(index) = locked(&VALUES)
            .all
            .iter()
            .position(|(sequence, _)| *sequence == cache.sequence)
        {
            is_present[index] = cache.has_currval;
        }
    });
    for (sequence, value) in (0..MAX_SEQUENCES)
        .filter(|&index| !is_present[index])
        .map_while(nth)
    {
        if may_restore(sequence) {
            cached_values::before_setval();
            sequences::try_restore(sequence, value);
        }
    }
}

pub(super) fn before_lastval() {
    cached_values::before_lastval();
    update();
    let last = locked(&VALUES).last;
    if let Some((_, value)) = (0..MAX_SEQUENCES)
        .map_while(nth)
        .find(|(sequence, _)| *sequence == last)
        && Sequences::of_session().is_some_and(|all| all.last_used().is_none())
        && may_restore(last)
    {
        cached_values::before_setval();
        sequences::restore(last, value, true);
    }
}
