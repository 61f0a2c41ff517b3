//! Tells the gateway about session state that SQL does not list ([`state`]), and keeps a pooled backend with the client
//! whose state it holds ([`pool`]). `lakebed_pgwire::probe` is the other side.
//!
//! A backend gets its hooks and settings just before its first ReadyForQuery, as if an extension were loaded then.
//! Postgres calls them on its main thread, never in a signal handler, and raises errors by `longjmp`, so nothing with a
//! destructor may be alive during a call into it.

mod defaults;
mod literals;
#[path = "../../crates/core/pgwire/src/markers.rs"]
mod markers;
mod modules;
mod outdated;
mod placeholders;
mod pool;
mod sequences;
mod startup;
mod state;
mod workers;

use core::slice;
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::OnceLock;

use libc::c_int;

use crate::postgres::hooks::{self, Event};
use crate::postgres::output::{self, PutMessage};
use crate::postgres::{memory, statements};

/// The function that our hook replaces.
static OUTPUT: OnceLock<PutMessage> = OnceLock::new();
static HAS_BEGUN: AtomicBool = AtomicBool::new(false);
/// The statement that was analyzed last has a name, if it came in a Parse.
static IS_NAMED: AtomicBool = AtomicBool::new(false);

/// In the constructor of a server: hooks the output to clients.
pub(crate) fn install() {
    OUTPUT.get_or_init(|| output::hook_put(put_message));
}

fn begin() {
    hooks::watch_session(on_event);
    startup::begin();
    defaults::begin();
    literals::begin();
    state::begin();
    modules::begin();
    sequences::begin();
    pool::begin();
    workers::begin();
}

unsafe extern "C" fn put_message(kind: u8, body: *const u8, len: usize) -> c_int {
    crate::watchdog::check_acknowledgement(kind);
    if kind == b'Z' && !HAS_BEGUN.swap(true, Relaxed) {
        begin();
    }
    statements::check_parse(kind);
    workers::outgoing(kind);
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
    let put = OUTPUT.get().expect("set with the hook");
    // SAFETY: the body has that many bytes.
    unsafe { put(kind, body.as_ptr(), body.len()) }
}

fn send_parameter(name: &[u8], value: &[u8]) {
    let body = memory::allocate(name.len() + value.len() + 2);
    body[..name.len()].copy_from_slice(name);
    body[name.len() + 1..][..value.len()].copy_from_slice(value);
    send(b'S', body);
}

fn on_event(event: Event<'_>) {
    match event {
        Event::SequenceRead => sequences::note_read(),
        Event::Seed => state::note_seed(),
        Event::AdvisoryLock => pool::suspect_state(),
        Event::Set(name) => pool::note_set(name),
        Event::Analyzed(analysis) => {
            IS_NAMED.store(analysis.is_named, Relaxed);
            literals::note_analysis(&analysis);
        }
    }
}

/// Whether `name` is in a list that commas or spaces separate, ignoring case.
fn is_listed(name: &[u8], list: &[u8]) -> bool {
    list.split(|byte| b", ".contains(byte))
        .any(|listed| listed.eq_ignore_ascii_case(name))
}
