//! Gives a pooled backend exactly the custom settings that its client has defined.
//!
//! The first use of a name such as `app.tenant` creates a *placeholder*, which reads as `''` instead of null from then on.
//! The backend reports each new name to the gateway, which lists them all in its claims. Postgres cannot remove a
//! placeholder, so those of other clients are *hidden*: a space replaces the first dot of the name. Nothing is freed.
//!
//! In a list, each name is in hexadecimal, which no client encoding changes, and ends with a comma. A name that begins with
//! a slash is the file of one of the [`modules`].

use core::ffi::CStr;
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, OnceLock};

use super::markers::{LIST_PARAMETER, MAX_LIST_BYTES};
use super::modules;
use crate::postgres::memory;
use crate::postgres::settings::{self, Setting};

/// Keeps the message within the 64 bytes that the gateway reads of a parameter.
const PIECE_BYTES: usize = 40;
/// A client's first use of a hidden name creates a second placeholder. A backend with this many is replaced.
const MAX_HIDDEN: usize = 512;
const DIGITS: &[u8; 16] = b"0123456789abcdef";

static IS_FULL: AtomicBool = AtomicBool::new(false);
static IS_CLUTTERED: AtomicBool = AtomicBool::new(false);

/// The list that the gateway has.
fn known() -> MutexGuard<'static, Vec<u8>> {
    static KNOWN: Mutex<Vec<u8>> = Mutex::new(Vec::new());
    super::locked(&KNOWN)
}

/// Whether a name did not fit in the list.
pub(super) fn is_full() -> bool {
    IS_FULL.load(Relaxed)
}

pub(super) fn is_cluttered() -> bool {
    IS_CLUTTERED.load(Relaxed)
}

/// Sends the names that the gateway does not have yet.
pub(super) fn report(all: &[Setting]) {
    let files = modules::loaded().map(|file| {
        let name = memory::allocate(file.len() + 1);
        name[0] = b'/';
        name[1..].copy_from_slice(file);
        &*name
    });
    let visible = all.iter().filter(|setting| is_visible(setting));
    for name in visible.map(|setting| setting.name()).chain(files) {
        if is_full() || contains(&known(), name) {
            continue;
        }
        if known().len() + 2 * name.len() >= MAX_LIST_BYTES {
            return IS_FULL.store(true, Relaxed);
        }
        let entry = memory::allocate(2 * name.len() + 1);
        entry
            .iter_mut()
            .zip(encode(name).chain([b',']))
            .for_each(|(to, from)| *to = from);
        known().extend_from_slice(entry);
        for piece in entry.chunks(PIECE_BYTES) {
            super::send_parameter(LIST_PARAMETER, piece);
        }
    }
}

/// The names that exist at the first claim. The postmaster keeps those that a reload has removed, so every session has them.
fn inherited() -> &'static [u8] {
    static INHERITED: OnceLock<Vec<u8>> = OnceLock::new();
    if let Some(list) = INHERITED.get() {
        return list;
    }
    let visible = settings::all().iter().filter(|setting| is_visible(setting));
    INHERITED.get_or_init(|| {
        visible
            .flat_map(|setting| encode(setting.name()).chain([b',']))
            .collect()
    })
}

/// Makes exactly the names of `list` and the inherited ones exist.
pub(super) fn adopt(list: &[u8]) {
    let inherited = inherited();
    if *known() == list {
        return;
    }
    // If an error interrupts this, no claim may match.
    *known() = vec![b','];
    hide(|setting| {
        !setting.is_set_by_session()
            && !contains(list, setting.name())
            && !contains(inherited, setting.name())
    });
    for entry in list.split(|&byte| byte == b',').filter(|entry| !entry.is_empty()) {
        let name = decode(entry);
        match name.to_bytes() {
            [b'/', file @ ..] => modules::load(file),
            _ => define(name),
        }
    }
    let hidden = settings::all()
        .iter()
        .filter(|setting| setting.name().contains(&b' '));
    IS_CLUTTERED.store(hidden.count() >= MAX_HIDDEN, Relaxed);
    *known() = list.to_vec();
}

pub(super) fn hide(matches: impl Fn(&Setting) -> bool) {
    settings::rename_placeholders(|setting| {
        let dot = position(setting.name(), b'.')?;
        (is_visible(setting) && matches(setting)).then_some((dot, b' '))
    });
}

fn define(name: &CStr) {
    if settings::is_placeholder(name) || settings::find(name.to_bytes()).is_some() {
        return;
    }
    let mut is_missing = true;
    settings::rename_placeholders(|setting| {
        let space = position(setting.name(), b' ').filter(|_| is_missing)?;
        let revealed = setting
            .name()
            .iter()
            .map(|byte| if *byte == b' ' { &b'.' } else { byte });
        is_missing = revealed.ne(name.to_bytes());
        (!is_missing).then_some((space, b'.'))
    });
    if is_missing {
        settings::create_placeholder(name);
    }
}

/// Whether it is a placeholder that a new session would lack, and is not hidden.
fn is_visible(setting: &Setting) -> bool {
    setting.is_placeholder() && !setting.has_default() && !setting.name().contains(&b' ')
}

fn contains(list: &[u8], name: &[u8]) -> bool {
    list.split(|&byte| byte == b',')
        .any(|entry| encode(name).eq(entry.iter().copied()))
}

pub(super) fn decode<'a>(entry: &[u8]) -> &'a CStr {
    let name = memory::allocate(entry.len() / 2 + 1);
    for (byte, pair) in name.iter_mut().zip(entry.chunks_exact(2)) {
        *byte = pair.iter().fold(0, |high, &digit| {
            (high << 4) | position(DIGITS, digit).unwrap_or(0) as u8
        });
    }
    CStr::from_bytes_until_nul(name).expect("the last byte is zero")
}

pub(super) fn encode(name: &[u8]) -> impl Iterator<Item = u8> {
    name.iter()
        .flat_map(|byte| [byte >> 4, byte & 15])
        .map(|digit| DIGITS[usize::from(digit)])
}

fn position(text: &[u8], wanted: u8) -> Option<usize> {
    text.iter().position(|&byte| byte == wanted)
}
