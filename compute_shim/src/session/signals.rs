//! Lets `pg_cancel_backend()` and `pg_terminate_backend()` reach pooled clients.
//!
//! A backend lists its client's process ID while it works for that client. A caller marks the entry before it signals, and
//! a marked backend serves no other client, however late the signal is.

use core::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::io::Write;
use std::sync::OnceLock;

use super::pool_protocol::FIRST_CLIENT_ID;
use super::shared::{self, Command};
use crate::postgres::settings::{self, Context, Variable};
use crate::postgres::{Text, errors, memory, process, signals};

/// The clients of further backends are not found.
const MAX_BACKENDS: usize = 16_384;
/// An entry has the backend's process ID in its upper half, then this bit, and then the client's ID.
const SIGNALLED: u64 = 1 << 31;
const BACKEND: u64 = u64::MAX << 32;
/// No process ID has this bit.
const ABANDONED: u64 = 1 << 63;

static ENTRIES: OnceLock<&[AtomicU64; MAX_BACKENDS]> = OnceLock::new();
static OWN: AtomicUsize = AtomicUsize::new(MAX_BACKENDS);
static CLIENT: AtomicU32 = AtomicU32::new(0);

fn entries() -> &'static [AtomicU64] {
    *ENTRIES.get().expect("set in the constructor")
}

pub(super) fn install() -> Option<()> {
    // SAFETY: an array of atomics.
    ENTRIES.set(unsafe { shared::zeroed() }?).ok()?;
    signals::redirect(backend_of)
}

pub(super) fn begin() {
    static UNUSED: Variable = Variable::new();
    extern "C" fn show() -> Text {
        let text = memory::allocate(21);
        write!(&mut text[..], "{}", Command::Termination.total()).expect("20 digits fit");
        text.as_ptr().cast()
    }
    settings::define(
        c"lakebed.terminations",
        &UNUSED,
        Context::Nobody,
        None,
        Some(show),
    );
}

pub(super) fn note_termination() {
    // These end only walsenders.
    if !matches!(settings::value(c"application_name"), b"lakebed" | b"lakebed-lake") {
        Command::Termination.announce();
    }
}

pub(super) fn join_pool() {
    extern "C" fn on_exit(_status: libc::c_int, index: usize) {
        entries()[index].store(0, SeqCst);
    }
    Command::Pooling.announce();
    let own = u64::from(std::process::id()) << 32;
    let takes = |entry: &AtomicU64| entry.compare_exchange(0, own, SeqCst, SeqCst).is_ok();
    if let Some(index) = entries().iter().position(takes) {
        OWN.store(index, SeqCst);
        process::before_exit(on_exit, index);
        signals::exit_at_cancel(|| entries()[OWN.load(SeqCst)].load(SeqCst) & ABANDONED != 0);
    }
}

/// In any process: makes the next cancel of a pooled backend end it.
pub(super) fn abandon(backend: u32) {
    let marked = |entry| (entry != 0 && entry >> 32 == u64::from(backend)).then_some(entry | ABANDONED);
    let _ = entries()
        .iter()
        .find(|entry| entry.fetch_update(SeqCst, SeqCst, marked).is_ok());
}

pub(super) fn set_client(id: u32) {
    withdraw();
    CLIENT.store(id, SeqCst);
}

pub(super) fn publish() {
    if let Some(entry) = entries().get(OWN.load(SeqCst)) {
        entry.fetch_or(CLIENT.load(SeqCst).into(), SeqCst);
    }
}

/// Returns false if a signal may be on its way.
pub(super) fn withdraw() -> bool {
    let unlisted = |entry| (entry & SIGNALLED == 0).then_some(entry & BACKEND);
    entries()
        .get(OWN.load(SeqCst))
        .is_none_or(|entry| entry.fetch_update(SeqCst, SeqCst, unlisted).is_ok())
}

fn backend_of(id: u32) -> u32 {
    if !(FIRST_CLIENT_ID..2 * FIRST_CLIENT_ID).contains(&id) {
        return id;
    }
    let marked = |entry| (entry & (SIGNALLED - 1) == u64::from(id)).then_some(entry | SIGNALLED);
    match entries().iter().find_map(|entry| entry.fetch_update(SeqCst, SeqCst, marked).ok()) {
        Some(entry) => ((entry & !ABANDONED) >> 32) as u32,
        None if !Command::Pooling.is_new() => id,
        None => errors::raise_unsupported(
            c"no backend works for the pooled connection with this process ID",
            c"It is idle, closed or waiting for a backend. To stop a waiting request, use the driver's cancel function or close the connection.",
        ),
    }
}
