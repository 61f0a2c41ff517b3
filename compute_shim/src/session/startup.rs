//! Gives a pooled backend the startup settings of its current client, so that `RESET` returns to them.
//!
//! PgBouncer sends a `SET` for each one that differs when it assigns a backend, and these become the backend's defaults.
//! A client's own `SET` is hidden from PgBouncer, which would otherwise replace the startup value with it.
//!
//! Between clients the settings are *frozen* against reloads. A claim thaws those that the client has from the server's
//! configuration. A frozen setting misses its new value, so a backend that has seen a reload gets no further client.

use core::ffi::CStr;
use std::ffi::CString;
use std::sync::OnceLock;

use libc::c_int;

use crate::postgres::settings::{self, PGC_S_CLIENT, PGC_S_DYNAMIC_DEFAULT, Setting};
use crate::postgres::{memory, statements};

/// The one startup setting that PgBouncer ignores, because Postgres does not report it.
pub(super) const FLOAT_DIGITS: &CStr = c"extra_float_digits";
/// PgBouncer applies `IntervalStyle` since 1.20.
const NAMES: [&CStr; 7] = [
    c"application_name",
    c"client_encoding",
    c"DateStyle",
    c"TimeZone",
    c"standard_conforming_strings",
    c"IntervalStyle",
    FLOAT_DIGITS,
];

/// A startup setting as it was at the login.
struct Initial {
    name: &'static CStr,
    setting: Setting,
    /// The value and its source, if that is the server's configuration.
    configured: Option<(CString, c_int)>,
}

static INITIAL: OnceLock<[Initial; NAMES.len()]> = OnceLock::new();

fn initial() -> impl Iterator<Item = &'static Initial> {
    INITIAL.get().expect("set when the session begins").iter()
}

pub(super) fn begin() {
    let settings = settings::all();
    INITIAL.get_or_init(|| {
        NAMES.map(|name| {
            let found = settings.iter().find(|setting| setting.name() == name.to_bytes());
            let setting = *found.expect("a built-in setting");
            Initial {
                name,
                setting,
                configured: CString::new(setting.value())
                    .ok()
                    .zip(setting.configured_source()),
            }
        })
    });
}

/// For each setting, `1` if this session has it from the server's configuration, and otherwise `0`.
pub(super) fn configured() -> String {
    initial()
        .map(|own| if own.configured.is_some() { '1' } else { '0' })
        .collect()
}

/// Gives this backend a client's `extra_float_digits`, and lets its [`configured`] settings follow the configuration.
pub(super) fn thaw(configured: &[u8], float_digits: &[u8]) {
    if settings::value(FLOAT_DIGITS) != float_digits {
        settings::set_default(FLOAT_DIGITS, memory::c_string(float_digits));
    }
    for (own, _) in initial().zip(configured).filter(|(_, flag)| **flag == b'1') {
        let Some((value, source)) = &own.configured else {
            own.setting.attribute_default(PGC_S_DYNAMIC_DEFAULT);
            continue;
        };
        if settings::value(own.name) != value.to_bytes() {
            settings::set_default(own.name, value);
        }
        own.setting.attribute_default(*source);
    }
}

pub(super) fn find(name: &[u8]) -> Option<&'static CStr> {
    NAMES
        .into_iter()
        .find(|own| own.to_bytes().eq_ignore_ascii_case(name))
}

/// Whether this is a startup setting that has its startup value.
pub(super) fn is_unchanged(name: &[u8]) -> bool {
    initial().any(|own| own.name.to_bytes().eq_ignore_ascii_case(name) && !own.setting.is_set_by_session())
}

/// PgBouncer sends no `SET` for a value that the backend has, so a configuration reload must not change any.
pub(super) fn freeze() {
    NAMES
        .into_iter()
        .filter(|name| is_unchanged(name.to_bytes()))
        .for_each(settings::keep_as_default);
}

/// Prepares for the next client. PgBouncer 1.18 does not apply an empty value, which only this setting can have.
pub(super) fn reset() {
    settings::set_default(c"application_name", c"");
    initial().for_each(|own| own.setting.attribute_default(PGC_S_CLIENT));
}

/// Adopts the value that was just set, if the request is PgBouncer's. The gateway respells a client's that looks the same.
pub(super) fn adopt(name: &[u8]) -> bool {
    let assignments = statements::current_query().strip_prefix(b"SET ");
    let first = assignments.and_then(|text| find(text.split(|&byte| byte == b'=').next()?));
    first.and(find(name)).map(settings::keep_as_default).is_some()
}
