//! Identifies the defaults that a backend got from `ALTER ROLE` and `ALTER DATABASE`.
//!
//! `lakebed.session_defaults` shows a [`Stamp`], or `direct` if the database has a login trigger.

use core::cmp::Ordering;
use core::hash::{Hash, Hasher};
use core::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::hash::DefaultHasher;
use std::sync::OnceLock;
use std::time::UNIX_EPOCH;

use super::markers::DIRECT;
use super::startup;
use crate::postgres::settings::{self, Context, Variable};
use crate::postgres::{Text, hooks};

/// Describes a login. Its text has these fields in order, with a space after each.
pub(super) struct Stamp<'a> {
    /// Of the defaults, except for startup settings.
    hash: &'a [u8],
    login_time: &'a [u8],
    reload_time: &'a [u8],
    /// See [`startup::configured`].
    pub configured: &'a [u8],
    pub float_digits: &'a [u8],
}

impl Stamp<'_> {
    /// Whether a reload separates that login from this backend's.
    pub fn has_other_configuration(&self) -> bool {
        self.reload_time != Stamp::split(stamp()).0.reload_time
    }

    /// Also returns the word that follows the stamp.
    pub fn split(text: &[u8]) -> (Stamp<'_>, &[u8]) {
        let mut words = text.split(|&byte| byte == b' ');
        let mut next = || words.next().unwrap_or_default();
        let stamp = Stamp {
            hash: next(),
            login_time: next(),
            reload_time: next(),
            configured: next(),
            float_digits: next(),
        };
        (stamp, next())
    }
}

static RELOAD_TIME: AtomicI64 = AtomicI64::new(0);
/// Ends with a zero byte.
static STAMP: OnceLock<String> = OnceLock::new();

pub(super) fn begin() {
    static UNUSED: Variable = Variable::new();
    let mut hasher = DefaultHasher::new();
    hooks::has_login_triggers().hash(&mut hasher);
    for setting in settings::all() {
        if setting.is_from_catalog() && startup::find(setting.name()).is_none() {
            (setting.name(), setting.value()).hash(&mut hasher);
        }
    }
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
    RELOAD_TIME.store(settings::reload_time(), Relaxed);
    STAMP.get_or_init(|| {
        format!(
            "{:x} {now:016x} {:x} {} {} \0",
            hasher.finish(),
            settings::reload_time(),
            startup::configured(),
            settings::value(startup::FLOAT_DIGITS).escape_ascii()
        )
    });
    settings::define(
        c"lakebed.session_defaults",
        &UNUSED,
        Context::Nobody,
        None,
        Some(show),
    );
}

/// `Less` if this backend has older defaults than a client with the stamp `other`. The clock never decides equality.
pub(super) fn compare(other: &Stamp<'_>) -> Ordering {
    let (own, _) = Stamp::split(stamp());
    // A default of the role or database hides the configured value from this backend.
    let lacks_value = other.has_other_configuration()
        && own
            .configured
            .iter()
            .zip(other.configured)
            .any(|(own, other)| own < other);
    match own.hash == other.hash && !lacks_value {
        _ if has_reloaded() => Ordering::Less,
        true => Ordering::Equal,
        false if own.login_time < other.login_time => Ordering::Less,
        false => Ordering::Greater,
    }
}

pub(super) fn has_reloaded() -> bool {
    settings::reload_time() != RELOAD_TIME.load(Relaxed)
}

fn stamp() -> &'static [u8] {
    STAMP.get().expect("set when the session begins").as_bytes()
}

extern "C" fn show() -> Text {
    match hooks::has_login_triggers() {
        true => DIRECT.as_ptr(),
        false => stamp().as_ptr().cast(),
    }
}
