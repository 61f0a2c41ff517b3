//! Carries `currval()` and `lastval()` to a session's next backend, without changing any sequence.
//!
//! `lakebed.sequences` is a list of `OID=VALUE`, with `*` before the sequence of `lastval()`. Any role can read and set it,
//! so it covers only the sequences on which the login role may call `nextval()`.

use core::ffi::CStr;
use core::sync::atomic::{AtomicBool, AtomicPtr, Ordering::Relaxed};
use core::{iter, ptr, slice};
use std::io::Write;

use libc::{c_char, c_int};

use super::catch;
use super::server::{self, Context, Opaque, PGC_S_SESSION, Text, server};

pub(super) const SETTING: &CStr = c"lakebed.sequences";
/// The OIDs of built-in functions and of the bootstrap superuser.
pub(super) const CURRVAL: u32 = 1575;
pub(super) const LASTVAL: u32 = 2559;
const PG_SEQUENCE_LAST_VALUE: u32 = 4032;
const SUPERUSER: u32 = 10;
/// SQLSTATE 55000, with which `lastval()` reports that no sequence was advanced, or that it was dropped.
const UNDEFINED: c_int = 5 | (5 << 6);
/// Bits of `AclMode`.
const SELECT: u64 = 1 << 1;
const UPDATE_OR_USAGE: u64 = (1 << 2) | (1 << 8);
/// The longest item of the list, with its comma.
const ITEM_BYTES: usize = 33;
/// `HTAB` has its memory context and its name as these words, and is at most `MAX_TABLE_WORDS` long.
const CONTEXT_WORD: usize = 6;
const NAME_WORD: usize = 7;
const MAX_TABLE_WORDS: usize = 16;

/// The beginning of `MemoryContextData` of `nodes/memnodes.h`.
#[repr(C)]
pub(super) struct Memory {
    type_size_methods_and_parent: [usize; 4],
    first_child: *const Memory,
    previous: *const Memory,
    next: *const Memory,
    name: Text,
    identifier: Text,
}

/// `SeqTableData` of `commands/sequence.c`.
#[repr(C)]
struct Entry {
    sequence: u32,
    file: u32,
    /// The transaction that last locked the sequence.
    locked_in: u32,
    is_valid: bool,
    last: i64,
    cached: i64,
    /// Uninitialised until `nextval()` is called.
    increment: i64,
}

/// `FunctionCallInfoBaseData` of `fmgr.h`, with one argument.
#[repr(C)]
#[derive(Default)]
struct Call {
    function_context_and_result: [usize; 3],
    collation: u32,
    is_null: bool,
    arguments: i16,
    value_and_is_null: [usize; 2],
}

static IS_RESTORED: AtomicBool = AtomicBool::new(false);
static HAS_READ: AtomicBool = AtomicBool::new(false);

pub(super) fn begin() {
    static UNUSED: AtomicPtr<c_char> = AtomicPtr::new(ptr::null_mut());
    server::define(SETTING, &UNUSED, Context::User, Some(on_set), Some(show));
}

/// Notes a call of `currval()` or `lastval()`.
pub(super) fn note_read() {
    HAS_READ.store(true, Relaxed);
}

/// Whether the next backend needs the setting. A restored session must list it again, even if the sequences were dropped.
pub(super) fn are_used() -> bool {
    IS_RESTORED.load(Relaxed) || table().is_some()
}

/// Whether the session may read a value that cannot be carried over. Needs a transaction.
pub(super) fn are_stuck() -> bool {
    entries()
        .iter()
        .filter_map(|&entry| sequence_of(entry))
        .any(|sequence| !may(sequence, UPDATE_OR_USAGE) && (HAS_READ.load(Relaxed) || may(sequence, SELECT)))
}

/// Postgres does not export the hash table. Its memory context points to its name, which is stored just after it.
fn table() -> Option<Opaque> {
    // SAFETY: the contexts are live, and their identifiers are null or C strings. The search moves back through the `HTAB`.
    unsafe {
        let first = (**server().top_memory).first_child.as_ref();
        let memory = iter::successors(first, |memory| memory.next.as_ref()).find(|memory| {
            CStr::from_ptr(memory.name) == c"dynahash"
                && !memory.identifier.is_null()
                && CStr::from_ptr(memory.identifier) == c"Sequence values"
        })?;
        let table = (NAME_WORD + 1..=MAX_TABLE_WORDS)
            .map(|words| memory.identifier.cast::<usize>().sub(words))
            .find(|table| {
                *table.add(NAME_WORD) == memory.identifier.addr()
                    && *table.add(CONTEXT_WORD) == ptr::from_ref(memory).addr()
            });
        let Some(table) = table else {
            server::raise(c"cannot find the sequence values in this build of Postgres");
        };
        Some(table.cast_mut().cast())
    }
}

/// The entries that have a value. Only `DISCARD` frees them.
fn entries<'a>() -> &'a [*mut Entry] {
    let Some(table) = table() else { return &[] };
    // SAFETY: the list has room for all entries, `scan` is larger than `HASH_SEQ_STATUS`, and the scan runs to its end.
    unsafe {
        let bytes = (server().count_entries)(table) * size_of::<Opaque>();
        let list = server::allocate(bytes).as_mut_ptr().cast::<*mut Entry>();
        let (mut scan, mut count) = ([0usize; 8], 0);
        (server().begin_scan)(scan.as_mut_ptr().cast(), table);
        loop {
            let entry = (server().next_entry)(scan.as_mut_ptr().cast()).cast::<Entry>();
            if entry.is_null() {
                return slice::from_raw_parts(list, count);
            }
            if (*entry).is_valid {
                list.add(count).write(entry);
                count += 1;
            }
        }
    }
}

fn find(sequence: u32) -> *mut Entry {
    // SAFETY: the key is an OID, and action 0 only looks it up.
    table().map_or(ptr::null_mut(), |table| unsafe {
        (server().find_entry)(table, &raw const sequence, 0, ptr::null_mut()).cast()
    })
}

fn exists(sequence: u32) -> bool {
    // SAFETY: it accepts any OID.
    unsafe { (server().relation_kind)(sequence) == b'S' }
}

/// `None` if the sequence was dropped.
fn sequence_of(entry: *mut Entry) -> Option<u32> {
    // SAFETY: it is from `entries`.
    let sequence = unsafe { (*entry).sequence };
    exists(sequence).then_some(sequence)
}

/// Whether the login role has one of the privileges.
fn may(sequence: u32, privileges: u64) -> bool {
    // SAFETY: it accepts any OIDs. Postgres 15 reads the lower half of the mask.
    unsafe { (server().check_privileges)(sequence, (server().login_role)(), privileges) == 0 }
}

/// Calls a built-in function for its effect on the table, whatever the current role is.
fn call(function: u32, sequence: Option<u32>) {
    let (mut role, mut flags) = (0, 0);
    let mut info: [Opaque; 8] = [ptr::null_mut(); 8];
    let mut call = Call {
        arguments: sequence.is_some().into(),
        value_and_is_null: [sequence.unwrap_or(0) as usize, 0],
        ..Call::default()
    };
    // SAFETY: `info` is larger than `FmgrInfo`, which begins with the function. After an error, the abort restores the role.
    unsafe {
        (server().find_function)(function, info.as_mut_ptr().cast());
        (server().get_role)(&raw mut role, &raw mut flags);
        (server().set_role)(SUPERUSER, flags);
        catch::ignoring(UNDEFINED, info[0], (&raw mut call).cast());
        (server().set_role)(role, flags);
    }
}

/// The entry that `lastval()` reads, which it reveals by locking the sequence again.
fn last_used(entries: &[*mut Entry]) -> Option<*mut Entry> {
    entries.first()?;
    // SAFETY: the entries are live. After an error, a sequence is merely locked once more.
    unsafe {
        entries.iter().for_each(|&entry| (*entry).locked_in = 0);
        call(LASTVAL, None);
        entries.iter().copied().find(|&entry| (*entry).locked_in != 0)
    }
}

extern "C" fn show() -> Text {
    let entries = entries();
    let (last_used, text) = (
        last_used(entries),
        server::allocate(entries.len() * ITEM_BYTES + 1),
    );
    let mut rest = &mut text[..];
    for &entry in entries {
        if let Some(sequence) = sequence_of(entry).filter(|&sequence| may(sequence, UPDATE_OR_USAGE)) {
            let mark = if last_used == Some(entry) { "*" } else { "" };
            // SAFETY: it is from `entries`.
            let value = unsafe { (*entry).last };
            write!(rest, "{mark}{sequence}={value},").expect("each item fits");
        }
    }
    text.as_ptr().cast()
}

fn parse(item: &[u8]) -> Option<(u32, i64)> {
    let (sequence, value) = str::from_utf8(item)
        .ok()?
        .trim_start_matches('*')
        .split_once('=')?;
    Some((sequence.parse().ok()?, value.parse().ok()?))
}

unsafe extern "C" fn on_set(value: *mut Text, _extra: Opaque, source: c_int) -> bool {
    // SAFETY: the setting's default is not null, so each value is a C string. The functions read static variables.
    let (list, can_restore) = unsafe {
        (
            CStr::from_ptr(*value).to_bytes(),
            (server().is_in_transaction)() && !(server().is_parallel)(),
        )
    };
    if source != PGC_S_SESSION || !can_restore {
        return list.is_empty();
    }
    IS_RESTORED.store(true, Relaxed);
    for item in list.split(|&byte| byte == b',').filter(|item| !item.is_empty()) {
        let Some((sequence, value)) = parse(item) else {
            return false;
        };
        if exists(sequence) {
            restore(sequence, value, item.starts_with(b"*"));
        }
    }
    true
}

fn restore(sequence: u32, value: i64, is_last_used: bool) {
    if !may(sequence, UPDATE_OR_USAGE) {
        server::raise(c"permission denied to restore currval() of a sequence");
    }
    // This creates the entry and takes the lock, so nothing below waits or raises an error.
    call(PG_SEQUENCE_LAST_VALUE, Some(sequence));
    let entry = find(sequence);
    assert!(!entry.is_null(), "an opened sequence has an entry");
    // SAFETY: the entry is live, and the flag is a static variable.
    unsafe {
        ((*entry).is_valid, (*entry).last) = (true, value);
        if is_last_used {
            // Only `nextval()` selects the sequence of `lastval()`. With a cached value, it writes nothing.
            ((*entry).cached, (*entry).increment) = (!value, 0);
            let was_read_only = server().is_read_only.replace(false);
            (server().next_value)(sequence, false);
            server().is_read_only.write(was_read_only);
        }
        // Nothing is cached, so the next `nextval()` reads the sequence and its increment.
        (*entry).cached = value;
    }
}
