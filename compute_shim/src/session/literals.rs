//! Fingerprints the literals of prepared statements, so that the gateway can tell whether a second parse means the same.
//!
//! Postgres evaluates literals while it parses, with the clock, settings and catalogs of that moment. When
//! `lakebed.literals` is set to a statement's name, it shows a hash of the resulting constants.

use core::hash::{Hash, Hasher};
use core::mem;
use core::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};
use std::hash::DefaultHasher;
use std::io::Write;
use std::sync::{Mutex, MutexGuard, PoisonError};

use libc::c_int;

use crate::postgres::settings::{self, Context, Variable};
use crate::postgres::statements::{self, Analysis, Tree};
use crate::postgres::{Text, memory};

static NAME: Variable = Variable::new();
/// Postgres does not export the unnamed statement, so its fingerprint is taken when it is parsed.
static UNNAMED: AtomicU64 = AtomicU64::new(0);
/// Becomes [`UNNAMED`] if the next message is ParseComplete. An empty statement is not analyzed, and leaves it 0.
static PENDING: AtomicU64 = AtomicU64::new(0);
/// A bit for each [`string_syntax`] under which a backslash was parsed.
static SYNTAXES: AtomicU8 = AtomicU8::new(0);

/// The hashes of a walk. They are static because an error can jump out of it.
fn found() -> MutexGuard<'static, Vec<u64>> {
    static FOUND: Mutex<Vec<u64>> = Mutex::new(Vec::new());
    FOUND.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn begin() {
    settings::define(c"lakebed.literals", &NAME, Context::User, None, Some(show));
}

pub(super) fn note_analysis(analysis: &Analysis) {
    let pending = match analysis.is_top_level && !analysis.is_named {
        true => fingerprint(&analysis.tree),
        false => UNNAMED.load(Relaxed),
    };
    PENDING.store(pending, Relaxed);
}

/// Notes a message to the client.
pub(super) fn outgoing(kind: u8, body: &[u8]) {
    match (kind, body) {
        (b'N', _) => return,
        (b'1', _) => {
            UNNAMED.store(PENDING.load(Relaxed), Relaxed);
            if statements::current_query().contains(&b'\\') {
                SYNTAXES.fetch_or(string_syntax(), Relaxed);
            }
        }
        (b'C', b"DISCARD ALL\0") => SYNTAXES.store(0, Relaxed),
        _ => {}
    }
    PENDING.store(0, Relaxed);
}

/// Whether the lexer would now read a string differently. Most utility commands have no constants to show that.
pub(super) fn has_other_syntax() -> bool {
    SYNTAXES.load(Relaxed) & !string_syntax() != 0
}

fn string_syntax() -> u8 {
    1 << u8::from(settings::value(c"standard_conforming_strings") == b"on")
}

/// Ignores order and repetition, which the rewriter changes.
fn fingerprint(tree: &Tree) -> u64 {
    found().clear();
    tree.for_each_constant(note_constant);
    let mut hashes = mem::take(&mut *found());
    hashes.sort_unstable();
    hashes.dedup();
    hashes.into_iter().fold(0, u64::wrapping_add)
}

fn note_constant(location: c_int, value: Option<&[u8]>) {
    // Those of views, policies and column defaults have no location. Postgres too follows changes of them.
    if location < 0 {
        return;
    }
    let mut hasher = DefaultHasher::new();
    (location, value.is_none()).hash(&mut hasher);
    hasher.write(value.unwrap_or_default());
    found().push(hasher.finish());
}

/// `None` if no statement has the name in [`NAME`].
fn selected() -> Option<u64> {
    match NAME.get() {
        name if name.is_empty() => Some(UNNAMED.load(Relaxed)),
        name => statements::prepared(name).as_ref().map(fingerprint),
    }
}

extern "C" fn show() -> Text {
    let text = memory::allocate(17);
    if let Some(hash) = selected() {
        write!(&mut text[..], "{hash:016x}").expect("16 digits fit");
    }
    text.as_ptr().cast()
}
