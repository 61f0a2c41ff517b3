//! Fingerprints the literals of prepared statements, which shows whether a second parse means the same.
//!
//! Postgres evaluates literals while it parses, with the clock, settings and catalogs of that moment. When
//! `lakebed.literals` is set to a statement's name, it shows a hash of the resulting constants.

use core::ffi::CStr;
use core::hash::{Hash, Hasher};
use core::mem;
use core::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};
use std::hash::DefaultHasher;
use std::io::Write;
use std::sync::{Mutex, MutexGuard};

use super::IS_NAMED;
use crate::postgres::settings::{self, Context, Variable};
use crate::postgres::statements::{self, Analysis, Constant, REGCLASSOID, Tree};
use crate::postgres::{Text, memory};

static NAME: Variable = Variable::new();
/// Postgres does not export the unnamed statement, so its fingerprint is taken when it is parsed.
static UNNAMED: AtomicU64 = AtomicU64::new(0);
/// Becomes [`UNNAMED`] if the next message is ParseComplete. An empty statement is not analyzed, and leaves it 0.
static PENDING: AtomicU64 = AtomicU64::new(0);
/// A bit for each [`string_syntax`] under which a backslash was parsed in a named statement, and in the unnamed one.
static SYNTAXES: AtomicU8 = AtomicU8::new(0);
static UNNAMED_SYNTAX: AtomicU8 = AtomicU8::new(0);
/// A literal's offset in the text, and its value.
const TIME_BYTES: usize = 4 + 8;

/// The hashes of a walk. They are static because an error can jump out of it.
fn found() -> MutexGuard<'static, Vec<u64>> {
    static FOUND: Mutex<Vec<u64>> = Mutex::new(Vec::new());
    super::locked(&FOUND)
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
            let syntax = if statements::current_query().contains(&b'\\') {
                string_syntax()
            } else {
                0
            };
            if IS_NAMED.load(Relaxed) {
                SYNTAXES.fetch_or(syntax, Relaxed);
            } else {
                UNNAMED.store(PENDING.load(Relaxed), Relaxed);
                UNNAMED_SYNTAX.store(syntax, Relaxed);
            }
        }
        (b'C', b"DISCARD ALL\0") => forget_syntaxes(),
        _ => {}
    }
    PENDING.store(0, Relaxed);
}

/// Whether the lexer would now read a string differently. Most utility commands have no constants to show that.
pub(super) fn has_other_syntax() -> bool {
    // A reported statement is checked when it is restored.
    let named = if super::statements::are_reported() {
        0
    } else {
        SYNTAXES.load(Relaxed)
    };
    let used = named | UNNAMED_SYNTAX.load(Relaxed);
    used != 0 && used != string_syntax()
}

pub(super) fn forget_syntaxes() {
    SYNTAXES.store(0, Relaxed);
    UNNAMED_SYNTAX.store(0, Relaxed);
}

fn string_syntax() -> u8 {
    1 << u8::from(settings::value(c"standard_conforming_strings") == b"on")
}

fn for_each_literal(tree: &Tree, mut visit: impl FnMut(Constant)) {
    tree.for_each_constant(&mut |constant| {
        // Those of views, policies and column defaults have no location. Postgres too follows changes of them.
        if constant.location() >= 0 {
            visit(constant);
        }
    });
}

/// Ignores order and repetition, which the rewriter changes. Zero if there is no literal.
fn hash_literals(tree: &Tree, write: impl Fn(&Constant, &mut DefaultHasher)) -> u64 {
    found().clear();
    for_each_literal(tree, |literal| {
        let mut hasher = DefaultHasher::new();
        write(&literal, &mut hasher);
        found().push(hasher.finish());
    });
    let mut hashes = mem::take(&mut *found());
    hashes.sort_unstable();
    hashes.dedup();
    hashes.into_iter().fold(0, u64::wrapping_add)
}

fn fingerprint(tree: &Tree) -> u64 {
    hash_literals(tree, |literal, hasher| {
        let value = literal.value();
        (literal.location(), value.is_none()).hash(hasher);
        hasher.write(value.unwrap_or_default());
    })
}

/// The parts of a [definition](super::protocol::Definition) that depend on literals.
#[derive(Default)]
pub(super) struct Literals<'a> {
    pub context: u64,
    pub values: u64,
    pub times: &'a [u8],
}

/// For a statement that Postgres has just analyzed or validated.
pub(super) fn of_statement<'a>(name: &CStr) -> Literals<'a> {
    let found = statements::prepared(name).map(|tree| (fingerprint(&tree), tree));
    // This includes `ROLLBACK`, which can be parsed where the search path cannot be read.
    let Some((values @ 1.., tree)) = found else {
        return Literals::default();
    };
    let types = hash_literals(&tree, |literal, hasher| {
        let relation = literal.value().filter(|_| literal.type_oid() == REGCLASSOID);
        (literal.location(), literal.type_oid(), relation).hash(hasher);
    });
    let mut context = DefaultHasher::new();
    (types, statements::search_path()).hash(&mut context);
    let mut count = 0;
    for_each_literal(&tree, |mut literal| {
        count += usize::from(literal.time().is_some())
    });
    let times = memory::allocate(count * TIME_BYTES);
    let mut items = times.chunks_exact_mut(TIME_BYTES);
    for_each_literal(&tree, |mut literal| {
        if let Some(&mut time) = literal.time()
            && let Some(item) = items.next()
        {
            item[..4].copy_from_slice(&literal.location().to_be_bytes());
            item[4..].copy_from_slice(&time.to_be_bytes());
        }
    });
    times.as_chunks_mut::<TIME_BYTES>().0.sort_unstable();
    Literals {
        context: context.finish(),
        values,
        times,
    }
}

/// Gives a statement that was just parsed the dates and times of its first parse, such as the value of `'now'`.
pub(super) fn restore_times(name: &CStr, times: &[u8]) {
    let Some(tree) = statements::prepared(name) else {
        return;
    };
    let items = times.as_chunks::<TIME_BYTES>().0;
    for_each_literal(&tree, |mut literal| {
        let location = literal.location().to_be_bytes();
        if let (Some(time), Ok(index)) = (
            literal.time(),
            items.binary_search_by(|item| item[..4].cmp(&location)),
        ) {
            let [_, _, _, _, value @ ..] = items[index];
            *time = usize::from_be_bytes(value);
        }
    });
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
