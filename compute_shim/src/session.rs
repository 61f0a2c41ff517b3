//! Tells the gateway about session state that SQL does not list ([`state`]), and keeps a pooled backend with the client
//! whose state it holds ([`pool`]). `lakebed_pgwire::probe` is the other side.
//!
//! A backend gets its hooks and settings just before its first ReadyForQuery, as if an extension were loaded then.
//! Postgres calls them on its main thread, never in a signal handler, and raises errors by `longjmp`, so nothing with a
//! destructor may be alive during a call into it.

mod catch;
mod defaults;
mod literals;
#[path = "../../crates/core/pgwire/src/markers.rs"]
mod markers;
mod modules;
mod outdated;
mod placeholders;
mod pool;
mod sequences;
mod server;
mod startup;
mod state;

use core::ffi::CStr;
use core::slice;
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::OnceLock;

use libc::{c_char, c_int, c_void};

use self::server::{AccessHook, AnalysisHook, NamedAccessHook, Opaque, server};
use crate::output::{Methods, PutMessage};

/// Values of `ObjectAccessType`.
const OAT_POST_ALTER: c_int = 2;
const OAT_FUNCTION_EXECUTE: c_int = 4;

/// The table with our hook, and the function that it replaces.
static OUTPUT: OnceLock<(Methods, PutMessage)> = OnceLock::new();
/// The hooks of extensions. Set when the session begins.
static NEXT: OnceLock<(Option<AccessHook>, Option<NamedAccessHook>)> = OnceLock::new();
static NEXT_ANALYSIS: OnceLock<Option<AnalysisHook>> = OnceLock::new();
/// The statement that was analyzed last has a name, if it came in a Parse.
static IS_NAMED: AtomicBool = AtomicBool::new(false);

/// Hooks the output to clients; `None` if the program lacks a symbol that Postgres exports to extensions.
pub(crate) fn install() -> Option<()> {
    let table = server::find()?.methods;
    // SAFETY: the table is initialised statically, and the process has one thread.
    unsafe {
        let (hooked, _) = OUTPUT.get_or_init(|| {
            (
                Methods {
                    put_message,
                    ..**table
                },
                (**table).put_message,
            )
        });
        *table = hooked;
    }
    Some(())
}

fn begin() {
    // SAFETY: static variables of Postgres.
    NEXT.get_or_init(|| unsafe {
        (
            server().access_hook.replace(Some(on_access)),
            server().named_access_hook.replace(Some(on_named_access)),
        )
    });
    // SAFETY: likewise.
    NEXT_ANALYSIS.get_or_init(|| unsafe { server().analysis_hook.replace(Some(on_analysis)) });
    startup::begin();
    defaults::begin();
    literals::begin();
    state::begin();
    modules::begin();
    sequences::begin();
    pool::begin();
}

unsafe extern "C" fn put_message(kind: u8, body: *const u8, len: usize) -> c_int {
    if kind == b'Z' && NEXT.get().is_none() {
        begin();
    }
    // SAFETY: the body has `len` bytes, and is null only if it is empty.
    unsafe {
        let body = if len == 0 {
            &[]
        } else {
            slice::from_raw_parts(body, len)
        };
        literals::outgoing(kind, body);
        send(kind, pool::outgoing(kind, outdated::outgoing(kind, body)))
    }
}

fn send(kind: u8, body: &[u8]) -> c_int {
    let (_, put) = OUTPUT.get().expect("set with the hook");
    // SAFETY: the body has that many bytes.
    unsafe { put(kind, body.as_ptr(), body.len()) }
}

fn send_parameter(name: &[u8], value: &[u8]) {
    let body = server::allocate(name.len() + value.len() + 2);
    body[..name.len()].copy_from_slice(name);
    body[name.len() + 1..][..value.len()].copy_from_slice(value);
    send(b'S', body);
}

unsafe extern "C" fn on_access(access: c_int, class: u32, object: u32, part: c_int, argument: *mut c_void) {
    // The OIDs of built-in functions are the same in every version.
    match (access, object) {
        (OAT_FUNCTION_EXECUTE, sequences::CURRVAL | sequences::LASTVAL) => sequences::note_read(),
        // setseed
        (OAT_FUNCTION_EXECUTE, 1599) => state::note_seed(),
        // pg_advisory_lock and pg_try_advisory_lock, also shared
        (OAT_FUNCTION_EXECUTE, 2880..=2883 | 2886..=2889) => pool::suspect_state(),
        _ => {}
    }
    if let Some((Some(next), _)) = NEXT.get() {
        // SAFETY: the caller's arguments.
        unsafe { next(access, class, object, part, argument) }
    }
}

/// Postgres calls it after `SET` and `RESET`. `RESET ALL` has no name.
unsafe extern "C" fn on_named_access(
    access: c_int,
    class: u32,
    name: *const c_char,
    part: c_int,
    argument: *mut c_void,
) {
    if access == OAT_POST_ALTER && !name.is_null() {
        // SAFETY: a C string.
        pool::note_set(unsafe { CStr::from_ptr(name) }.to_bytes());
    }
    if let Some((_, Some(next))) = NEXT.get() {
        // SAFETY: the caller's arguments.
        unsafe { next(access, class, name, part, argument) }
    }
}

unsafe extern "C" fn on_analysis(parser: Opaque, query: Opaque, jumble: Opaque) {
    // SAFETY: static variables of Postgres, and the caller's arguments.
    unsafe {
        // `exec_parse_message` gives only the unnamed statement a memory context of its own.
        let is_named = *server().current_memory == *server().message_memory;
        if let Some(Some(next)) = NEXT_ANALYSIS.get() {
            next(parser, query, jumble);
        }
        IS_NAMED.store(is_named, Relaxed);
        literals::note_analysis(parser, query, is_named);
    }
}

/// Whether `name` is in a list that commas or spaces separate, ignoring case.
fn is_listed(name: &[u8], list: &[u8]) -> bool {
    list.split(|byte| b", ".contains(byte))
        .any(|listed| listed.eq_ignore_ascii_case(name))
}
