//! Tells the gateway about session state that SQL does not list ([`state`]), and keeps a pooled backend with the client
//! whose state it holds ([`pool`]). `lakebed_pgwire::probe` is the other side.
//!
//! A backend gets its hooks and settings just before its first ReadyForQuery, as if an extension were loaded then.
//! Postgres calls them on its main thread, never in a signal handler, and raises errors by `longjmp`, so nothing with a
//! destructor may be alive during a call into it.

mod access;
mod assignments;
mod cached_plans;
mod cached_values;
mod current_values;
mod defaults;
mod extensions;
mod input;
mod late_defaults;
mod literals;
#[path = "../../crates/core/pgwire/src/markers.rs"]
#[allow(dead_code, reason = "some are only for the PgBouncer of older agents")]
mod markers;
mod modules;
mod outdated;
mod pins;
mod placeholders;
mod pool;
#[path = "../../crates/services/gateway/src/pool/protocol.rs"]
mod pool_protocol;
#[path = "../../crates/services/gateway/src/statements/protocol.rs"]
mod protocol;
mod schema;
mod sequences;
mod shared;
mod signals;
mod startup;
mod state;
mod statements;
mod statistics;
mod workers;

use core::slice;
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use libc::c_int;

pub(crate) use self::extensions::note_lookup;
pub(crate) use self::input::receive;
use self::shared::Command;
use crate::postgres::hooks::{self, Event};
use crate::postgres::memory;
use crate::postgres::output::{self, PutMessage};
use crate::postgres::statements::check_parse;

/// The function that our hook replaces.
static OUTPUT: OnceLock<PutMessage> = OnceLock::new();
static HAS_BEGUN: AtomicBool = AtomicBool::new(false);
/// The statement that was analyzed last has a name, if it came in a Parse.
static IS_NAMED: AtomicBool = AtomicBool::new(false);

/// In the constructor of a server: hooks the output to clients.
pub(crate) fn install() -> Option<()> {
    OUTPUT.get_or_init(|| output::hook_put(put_message));
    pins::install();
    shared::install();
    signals::install()
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn has_begun() -> bool {
    HAS_BEGUN.load(Relaxed)
}

fn begin() {
    hooks::watch_session(on_event);
    hooks::watch_utility(on_utility, crate::files::free_space::after_utility);
    Command::Database.mark_seen();
    late_defaults::remove();
    startup::begin();
    defaults::begin();
    literals::begin();
    state::begin();
    extensions::begin();
    pins::begin();
    modules::begin();
    sequences::begin();
    signals::begin();
    workers::begin();
}

unsafe extern "C" fn put_message(kind: u8, body: *const u8, len: usize) -> c_int {
    let body = match len {
        0 => &[],
        // SAFETY: the body has `len` bytes, and is null only if it is empty.
        _ => unsafe { slice::from_raw_parts(body, len) },
    };
    crate::files::watchdog::check_acknowledgement(kind);
    if !crate::files::read_lease::admit(kind, body) {
        return 0;
    }
    if kind == b'R' {
        late_defaults::save_inherited();
    }
    if kind == b'Z' && !HAS_BEGUN.swap(true, Relaxed) {
        begin();
    }
    check_parse(kind);
    workers::outgoing(kind);
    input::outgoing(kind);
    let Some(body) = (if has_begun() {
        Some(body)
    } else {
        access::outgoing(kind, body)
    }) else {
        return 0;
    };
    literals::outgoing(kind, body);
    cached_values::outgoing(kind, body);
    let Some((kind, body)) = statements::outgoing(kind, body) else {
        return 0;
    };
    let body = pool::outgoing(kind, outdated::outgoing(kind, body));
    if kind == b'Z' {
        pool::note_status(body);
    }
    if kind == b'Z' && body == b"I" {
        pins::withdraw();
    }
    send(kind, body)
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

fn on_event(event: Event) {
    match event {
        Event::SequenceRead => sequences::note_read(),
        Event::Seed => state::note_seed(),
        Event::StatementsListed => statements::note_listing(),
        Event::AdvisoryLock => pool::suspect_state(),
        Event::ReplicationSlot => pool::suspect_slot(),
        Event::SequenceSet => cached_values::note_setval(),
        Event::Termination => signals::note_termination(),
        Event::Analyzed(analysis) => {
            IS_NAMED.store(analysis.is_named, Relaxed);
            literals::note_analysis(&analysis);
            cached_plans::note_analysis(&analysis);
            statements::note_analysis();
        }
    }
}

fn on_utility(name: &[u8]) {
    statements::note_utility(name);
    if name.ends_with(b" DATABASE") || name == b"ALTER ROLE" {
        Command::Database.announce();
    }
    if pool::is_member() {
        pool::on_utility(name);
    }
}

/// Whether `name` is in a list that commas or spaces separate, ignoring case.
fn is_listed(name: &[u8], list: &[u8]) -> bool {
    list.split(|byte| b", ".contains(byte))
        .any(|listed| listed.eq_ignore_ascii_case(name))
}
