//! Identifies the defaults that a backend got from `ALTER ROLE` and `ALTER DATABASE`.
//!
//! `lakebed.session_defaults` is a *stamp*: their hash and the time of the login, in 16 hexadecimal digits each.

use core::cmp::Ordering;
use core::hash::{Hash, Hasher};
use core::ptr;
use core::sync::atomic::AtomicPtr;
use std::hash::DefaultHasher;
use std::sync::OnceLock;
use std::time::UNIX_EPOCH;

use libc::c_char;

use super::server::{self, Context, Text};
use super::startup;

const HASH_DIGITS: usize = 16;

/// Ends with a zero byte.
static STAMP: OnceLock<String> = OnceLock::new();

pub(super) fn begin() {
    static UNUSED: AtomicPtr<c_char> = AtomicPtr::new(ptr::null_mut());
    let mut hasher = DefaultHasher::new();
    for setting in server::settings() {
        if setting.is_from_catalog() && startup::find(setting.name()).is_none() {
            (setting.name(), setting.value()).hash(&mut hasher);
        }
    }
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
    STAMP.get_or_init(|| format!("{:016x}{now:016x}\0", hasher.finish()));
    server::define(
        c"lakebed.session_defaults",
        &UNUSED,
        Context::Nobody,
        None,
        Some(show),
    );
}

/// `Less` if this backend has older defaults than a client with the stamp `other`. The clock never decides equality.
pub(super) fn compare(other: &[u8]) -> Ordering {
    let (hash, time) = stamp().split_at(HASH_DIGITS);
    match other.split_at_checked(HASH_DIGITS) {
        Some((other, _)) if other == hash => Ordering::Equal,
        Some((_, other)) if time < other => Ordering::Less,
        _ => Ordering::Greater,
    }
}

fn stamp() -> &'static [u8] {
    STAMP.get().expect("set when the session begins").as_bytes()
}

extern "C" fn show() -> Text {
    stamp().as_ptr().cast()
}
