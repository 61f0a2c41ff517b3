//! Finds prepared statements that could mean something else if they were parsed again.
//!
//! Postgres evaluates literals while it parses, with the clock and the settings of that moment. `lakebed.stale_statements`
//! lists the lengths of the affected statements' texts, and 0 for the unnamed statement. Hooks see no names, and two
//! statements of one length only cost a needless pin.

use core::ffi::CStr;
use core::hash::{Hash, Hasher};
use core::ptr;
use core::sync::atomic::AtomicPtr;
use std::collections::BTreeSet;
use std::hash::DefaultHasher;
use std::sync::{Mutex, MutexGuard, PoisonError};

use libc::c_char;

use super::is_listed;
use super::server::{self, Context, Text};

/// Ends the gateway's own statements.
const PROBE_MARK: &[u8] = b"/* lakebed gateway */";
const MAX_RECORDS: usize = 4096;
/// The settings that matter to quoted digits, to backslashes and to `NULL`.
const SETTINGS: [&[&CStr]; 3] = [
    &[
        c"TimeZone",
        c"DateStyle",
        c"IntervalStyle",
        c"timezone_abbreviations",
        c"lc_monetary",
    ],
    &[c"standard_conforming_strings"],
    &[c"array_nulls", c"transform_null_equals"],
];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Dependency {
    Clock,
    /// Groups of [`SETTINGS`], and the hash of their values.
    Settings([bool; 3], u64),
}

/// By the length of the text.
fn records() -> MutexGuard<'static, BTreeSet<(usize, Dependency)>> {
    static RECORDS: Mutex<BTreeSet<(usize, Dependency)>> = Mutex::new(BTreeSet::new());
    RECORDS.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn begin() {
    static UNUSED: AtomicPtr<c_char> = AtomicPtr::new(ptr::null_mut());
    server::define(
        c"lakebed.stale_statements",
        &UNUSED,
        Context::Nobody,
        None,
        Some(show_stale),
    );
}

pub(super) fn note_parse(is_named: bool) {
    let text = server::current_query();
    if text.ends_with(PROBE_MARK) || is_full() {
        return;
    }
    let found = dependency(text);
    let mut records = records();
    if !is_named && matches!(records.first(), Some((0, _))) {
        records.pop_first();
    }
    records.extend(found.map(|found| (if is_named { text.len() } else { 0 }, found)));
}

/// All named statements were deallocated.
pub(super) fn forget() {
    records().retain(|(length, _)| *length == 0);
}

pub(super) fn is_full() -> bool {
    records().len() >= MAX_RECORDS
}

/// Everything between the first and the last quote counts as quoted, which needs no lexer.
fn dependency(text: &[u8]) -> Option<Dependency> {
    let mut quotes = (0..text.len()).filter(|&at| {
        text[at] == b'\'' || text[at] == b'$' && !text.get(at + 1).is_some_and(u8::is_ascii_digit)
    });
    let quoted = quotes
        .next()
        .zip(quotes.next_back())
        .map_or(&[][..], |(first, last)| &text[first..=last]);
    let mut words = quoted.split(|byte| !byte.is_ascii_alphabetic());
    let mut end = 0;
    if words.any(|word| {
        end += word.len() + 1;
        is_listed(word, b"now today tomorrow yesterday") && quoted.get(end - 1) != Some(&b'(')
    }) {
        return Some(Dependency::Clock);
    }
    let has_escapes = quoted.contains(&b'\\');
    let groups = [
        quoted.iter().any(u8::is_ascii_digit),
        has_escapes,
        has_escapes || text.windows(4).any(|word| word.eq_ignore_ascii_case(b"null")),
    ];
    groups
        .contains(&true)
        .then(|| Dependency::Settings(groups, hash(groups)))
}

fn hash(groups: [bool; 3]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for (names, _) in SETTINGS.iter().zip(groups).filter(|(_, matters)| *matters) {
        names
            .iter()
            .for_each(|name| server::value(name).hash(&mut hasher));
    }
    hasher.finish()
}

extern "C" fn show_stale() -> Text {
    // Allocating can raise an error, so it precedes the lock. Reading a built-in setting cannot.
    let count = records().len();
    let text = server::allocate(count * 21 + 1);
    let lengths: Vec<_> = records()
        .iter()
        .filter(
            |(_, found)| !matches!(*found, Dependency::Settings(groups, values) if hash(groups) == values),
        )
        .map(|(length, _)| length.to_string())
        .collect();
    let list = lengths.join(",");
    text[..list.len()].copy_from_slice(list.as_bytes());
    text.as_ptr().cast()
}
