//! Fingerprints the literals of prepared statements, so that the gateway can tell whether a second parse means the same.
//!
//! Postgres evaluates literals while it parses, with the clock, settings and catalogs of that moment. When
//! `lakebed.literals` is set to a statement's name, it shows a hash of the resulting constants.

use core::hash::{Hash, Hasher};
use core::sync::atomic::{AtomicI32, AtomicPtr, AtomicU8, AtomicU64, Ordering::Relaxed};
use core::{mem, ptr, slice};
use std::hash::DefaultHasher;
use std::io::Write;
use std::sync::{Mutex, MutexGuard, PoisonError};

use libc::{c_char, c_int};

use super::server::{self, Context, Opaque, Text, server};

/// `CachedPlanSource` has its memory context within this many words, and is longer.
const MAX_CONTEXT_OFFSET: usize = 16;

/// The beginning of `Query` of `nodes/parsenodes.h`.
#[repr(C)]
struct Query {
    tag_command_and_source: [c_int; 3],
    id: u64,
    can_set_tag: bool,
    utility: Opaque,
}

/// The beginning of `CallStmt`.
#[repr(C)]
struct Call {
    tag: c_int,
    raw: Opaque,
    analyzed: Opaque,
}

/// `Const` of `nodes/primnodes.h`.
#[repr(C)]
struct Constant {
    tag: c_int,
    type_modifier_and_collation: [u32; 3],
    length: c_int,
    value: usize,
    is_null: bool,
    is_by_value: bool,
    location: c_int,
}

/// The beginning of `PreparedStatement` of `commands/prepare.h`.
#[repr(C)]
struct Prepared {
    name: [c_char; 64],
    source: *mut Opaque,
}

static NAME: AtomicPtr<c_char> = AtomicPtr::new(ptr::null_mut());
/// Node tags differ between versions, so they are read from nodes.
static QUERY_TAG: AtomicI32 = AtomicI32::new(0);
static CONSTANT_TAG: AtomicI32 = AtomicI32::new(0);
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
    // SAFETY: it returns a node, which begins with its tag.
    CONSTANT_TAG.store(unsafe { *(server().make_boolean)(false, false) }, Relaxed);
    server::define(c"lakebed.literals", &NAME, Context::User, None, Some(show));
}

/// # Safety
/// The pointers are the arguments of `post_parse_analyze_hook`.
pub(super) unsafe fn note_analysis(parser: Opaque, query: Opaque, is_named: bool) {
    // SAFETY: a node begins with its tag, and the second word of a `ParseState` is the text.
    unsafe {
        QUERY_TAG.store(*query.cast(), Relaxed);
        let is_unnamed = !is_named && *parser.cast::<Text>().add(1) == *server().current_query;
        let pending = if is_unnamed {
            fingerprint(query)
        } else {
            UNNAMED.load(Relaxed)
        };
        PENDING.store(pending, Relaxed);
    }
}

/// Notes a message to the client.
pub(super) fn outgoing(kind: u8, body: &[u8]) {
    match (kind, body) {
        (b'N', _) => return,
        (b'1', _) => {
            UNNAMED.store(PENDING.load(Relaxed), Relaxed);
            if server::current_query().contains(&b'\\') {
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
    1 << u8::from(server::value(c"standard_conforming_strings") == b"on")
}

/// Ignores order and repetition, which the rewriter changes.
///
/// # Safety
/// `tree` is null, an analyzed query or a list of them.
unsafe fn fingerprint(tree: Opaque) -> u64 {
    found().clear();
    // SAFETY: the caller's promise.
    unsafe { visit(tree, ptr::null_mut()) };
    let mut hashes = mem::take(&mut *found());
    hashes.sort_unstable();
    hashes.dedup();
    hashes.into_iter().fold(0, u64::wrapping_add)
}

unsafe extern "C" fn visit(node: Opaque, context: Opaque) -> bool {
    if node.is_null() {
        return false;
    }
    // SAFETY: each node is read as the type that its tag names.
    unsafe {
        let tag = *node.cast::<c_int>();
        if tag == CONSTANT_TAG.load(Relaxed) {
            note_constant(&*node.cast());
            return false;
        }
        if tag != QUERY_TAG.load(Relaxed) {
            return (server().walk_expression)(node, visit, context);
        }
        let utility = (*node.cast::<Query>()).utility;
        if utility.is_null() {
            (server().walk_query)(node, visit, context, 0)
        } else if server::command_name(utility) == b"CALL" {
            visit((*utility.cast::<Call>()).analyzed, context)
        } else {
            visit((server().contained_query)(utility), context)
        }
    }
}

fn note_constant(constant: &Constant) {
    // Those of views, policies and column defaults have no location. Postgres too follows changes of them.
    if constant.location < 0 {
        return;
    }
    let mut hasher = DefaultHasher::new();
    (constant.location, constant.is_null).hash(&mut hasher);
    match (constant.is_null, constant.is_by_value) {
        (true, _) => {}
        (false, true) => hasher.write_usize(constant.value),
        // SAFETY: the value points to a datum of that size.
        (false, false) => hasher.write(unsafe {
            let size = (server().datum_size)(constant.value, false, constant.length);
            slice::from_raw_parts(constant.value as *const u8, size)
        }),
    }
    found().push(hasher.finish());
}

/// `None` if no statement has the name in [`NAME`].
fn selected() -> Option<u64> {
    let name = NAME.load(Relaxed);
    // SAFETY: the setting is a C string. A `CachedPlanSource` is allocated in its own `context`, whose offset differs
    // between versions. The next field is `query_list`, which Postgres clears before it frees the queries.
    unsafe {
        if *name == 0 {
            return Some(UNNAMED.load(Relaxed));
        }
        let source = (server().find_statement)(name, false)
            .cast::<Prepared>()
            .as_ref()?
            .source;
        let context = server::context_of(source.cast());
        let offset = (0..MAX_CONTEXT_OFFSET).find(|&offset| *source.add(offset) == context);
        Some(fingerprint(
            *source.add(offset.expect("a plan source names its context") + 1),
        ))
    }
}

extern "C" fn show() -> Text {
    let text = server::allocate(17);
    if let Some(hash) = selected() {
        write!(&mut text[..], "{hash:016x}").expect("16 digits fit");
    }
    text.as_ptr().cast()
}
