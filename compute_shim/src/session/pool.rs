//! Pins a pooled backend to its client while it may hold that client's state.
//!
//! PgBouncer resets and reassigns a backend when ReadyForQuery has the status `I`. A pinned backend sends `P` instead, which
//! the gateway turns back into `I`. If the client leaves, PgBouncer closes the backend. Pinning errs towards state: the
//! gateway examines the backend, saves what it can restore, and then releases it.
//!
//! The setting `lakebed.pool` takes commands: `join` from PgBouncer, and `claim STAMP NAMES` and `release` from the gateway.

use core::cmp::Ordering;
use core::ffi::CStr;
use core::sync::atomic::{AtomicBool, AtomicPtr, Ordering::Relaxed};
use std::sync::OnceLock;

use libc::{c_char, c_int};

use super::markers::{GRANTED, MASK, PINNED, STALE_BACKEND, STALE_SESSION};
use super::{IS_NAMED, defaults, is_listed, placeholders, startup, state};
use crate::postgres::settings::{self, Context, Variable};
use crate::postgres::{Opaque, Text, checks, hooks, memory, statements};

/// The agent's `server_reset_query`.
const RESET_QUERY: &[u8] = b"DISCARD ALL /* pool */";
/// First words of the utility commands that leave at most settings. Commands that they run are seen separately.
const HARMLESS: &[u8] =
    b"BEGIN START COMMIT ROLLBACK SAVEPOINT RELEASE SET RESET SHOW DISCARD CALL DO COPY LOCK NOTIFY TRUNCATE";

struct Member {
    has_login_state: bool,
}

static MEMBER: OnceLock<Member> = OnceLock::new();
/// A client has done something since the last `I`. PgBouncer's own statements must not pin, for it would wait forever.
static IS_USED: AtomicBool = AtomicBool::new(false);
/// There may be state that only SQL can list, such as a lock or a temporary table.
static IS_SUSPECT: AtomicBool = AtomicBool::new(false);
/// The unnamed statement was parsed, and its Bind is still to come.
static AWAITS_BIND: AtomicBool = AtomicBool::new(false);
/// The gateway is about to send a request, which must not wait in PgBouncer's queue.
static IS_CLAIMED: AtomicBool = AtomicBool::new(false);
/// The claim failed, so not even the state of a login trigger pins this backend.
static IS_REFUSED: AtomicBool = AtomicBool::new(false);
/// A client has newer defaults, so the next reset ends this backend.
static IS_STALE: AtomicBool = AtomicBool::new(false);
/// The response to the last claim.
static VERDICT: AtomicPtr<c_char> = AtomicPtr::new(c"".as_ptr().cast_mut());
static IS_RELEASED: AtomicBool = AtomicBool::new(false);

pub(super) fn begin() {
    static UNUSED: Variable = Variable::new();
    settings::define(
        c"lakebed.pool",
        &UNUSED,
        Context::User,
        Some(on_command),
        Some(show_verdict),
    );
}

pub(super) fn is_member() -> bool {
    MEMBER.get().is_some()
}

/// Whether the backend may have joined with state that a reset would take from the next client.
pub(super) fn has_login_state() -> bool {
    MEMBER.get().is_some_and(|member| member.has_login_state)
}

pub(super) fn suspect_state() {
    IS_SUSPECT.store(true, Relaxed);
}

pub(super) fn note_set(name: &[u8]) {
    if !is_member() || IS_USED.load(Relaxed) {
        return;
    }
    if name == b"lakebed.pool" {
        startup::freeze();
    } else if !startup::adopt(name) {
        IS_USED.store(true, Relaxed);
    }
}

/// Notes a message to the client, and returns the body to send.
pub(super) fn outgoing(kind: u8, body: &[u8]) -> &[u8] {
    if !is_member() {
        return body;
    }
    match (kind, body) {
        (b'Z', b"I") if stays_pinned() => return &[PINNED],
        (b'Z', b"I") => IS_USED.store(false, Relaxed),
        (b'C', b"SET\0") => {}
        (b'C', _) if is_resetting() && !is_reusable() => retire(),
        (b'C', b"DISCARD ALL\0") => {
            IS_SUSPECT.store(false, Relaxed);
            AWAITS_BIND.store(false, Relaxed);
        }
        // PgBouncer ignores the error, which the last client's statement timeout can cause.
        (b'E', _) if is_resetting() => retire(),
        (b'1', _) => {
            IS_USED.store(true, Relaxed);
            match IS_NAMED.load(Relaxed) {
                true => suspect_state(),
                false => AWAITS_BIND.store(true, Relaxed),
            }
        }
        (b'2', _) => {
            IS_USED.store(true, Relaxed);
            AWAITS_BIND.store(false, Relaxed);
        }
        (b'C' | b'E' | b'V', _) => IS_USED.store(true, Relaxed),
        // PgBouncer would set any value that it learns of in the client's next backend.
        (b'S', [_, ..])
            if !body
                .split(|&byte| byte == 0)
                .next()
                .is_some_and(startup::is_unchanged) =>
        {
            let masked = memory::allocate(body.len());
            masked.copy_from_slice(body);
            masked[0] |= MASK;
            return masked;
        }
        _ => {}
    }
    body
}

fn is_reusable() -> bool {
    checks::failed().is_none()
        && !(has_login_state()
            || IS_STALE.load(Relaxed)
            || defaults::has_reloaded()
            || placeholders::is_cluttered())
}

fn stays_pinned() -> bool {
    let is_released = IS_RELEASED.swap(false, Relaxed);
    if IS_CLAIMED.swap(false, Relaxed) {
        return true;
    }
    if IS_REFUSED.swap(false, Relaxed) || !IS_USED.load(Relaxed) {
        return false;
    }
    if !is_released && (IS_SUSPECT.load(Relaxed) || AWAITS_BIND.load(Relaxed)) {
        return true;
    }
    placeholders::report();
    state::held().is_some() || !is_released && settings::all().iter().any(state::is_needed)
}

/// Ends the backend. Until then it is pinned, so PgBouncer assigns it no further client.
fn retire() {
    IS_USED.store(true, Relaxed);
    suspect_state();
    // SAFETY: Postgres's handler only sets flags.
    unsafe { libc::raise(libc::SIGTERM) };
}

fn is_resetting() -> bool {
    statements::current_query() == RESET_QUERY
}

/// A check hook, because Postgres would call an assign hook again when it restores an earlier value.
unsafe extern "C" fn on_command(value: *mut Text, _extra: Opaque, _source: c_int) -> bool {
    // SAFETY: the setting's default is not null, so each value is a C string.
    let command = unsafe { CStr::from_ptr(*value) }.to_bytes();
    if command == b"join" && !is_member() {
        settings::check_renaming();
        // Listing can raise an error, which must not jump out of `get_or_init`.
        let has_login_state = hooks::has_login_triggers()
            || settings::all()
                .iter()
                .any(|setting| setting.is_set_by_session() && state::is_needed(setting));
        MEMBER.get_or_init(|| Member { has_login_state });
        hooks::watch_utility(on_utility);
    }
    if let Some(stamp) = command.strip_prefix(b"claim ").filter(|_| is_member()) {
        claim(stamp);
    }
    IS_RELEASED.store(command == b"release", Relaxed);
    true
}

fn on_utility(name: &[u8]) {
    if is_resetting() {
        startup::reset();
    }
    if !name
        .split(|&byte| byte == b' ')
        .next()
        .is_some_and(|verb| is_listed(verb, HARMLESS))
    {
        suspect_state();
    }
}

extern "C" fn show_verdict() -> Text {
    VERDICT.load(Relaxed)
}

/// Serves a client only if it has this backend's defaults.
fn claim(text: &[u8]) {
    let (stamp, names) = defaults::Stamp::split(text);
    IS_USED.store(true, Relaxed);
    let verdict = match defaults::compare(&stamp) {
        Ordering::Equal => {
            startup::thaw(stamp.configured, stamp.float_digits);
            // PgBouncer 1.18 does not know the client's last value, so it would not learn of a new one.
            if stamp.has_other_configuration() {
                super::send_parameter(b"IntervalStyle", settings::value(c"IntervalStyle"));
            }
            placeholders::adopt(names);
            IS_CLAIMED.store(true, Relaxed);
            GRANTED
        }
        Ordering::Less => {
            IS_STALE.store(true, Relaxed);
            IS_REFUSED.store(true, Relaxed);
            STALE_BACKEND
        }
        Ordering::Greater => STALE_SESSION,
    };
    VERDICT.store(verdict.as_ptr().cast_mut(), Relaxed);
}
