//! Gives a pooled backend the startup settings of its current client, so that `RESET` returns to them.
//!
//! PgBouncer sends a `SET` for each one that differs when it assigns a backend, and these become the backend's defaults.
//! A client's own `SET` is hidden from PgBouncer, which would otherwise replace the startup value with it.

use core::ffi::CStr;

use super::server;

/// The settings that PgBouncer applies; the last one since 1.20.
const NAMES: [&CStr; 6] = [
    c"application_name",
    c"client_encoding",
    c"DateStyle",
    c"TimeZone",
    c"standard_conforming_strings",
    c"IntervalStyle",
];

pub(super) fn find(name: &[u8]) -> Option<&'static CStr> {
    NAMES
        .into_iter()
        .find(|own| own.to_bytes().eq_ignore_ascii_case(name))
}

/// Whether this is a startup setting that has its startup value.
pub(super) fn is_unchanged(name: &[u8]) -> bool {
    find(name).is_some() && server::setting(name).is_some_and(|setting| !setting.is_set_by_session())
}

/// PgBouncer sends no `SET` for a value that the backend has, so a configuration reload must not change any.
pub(super) fn freeze() {
    NAMES
        .into_iter()
        .filter(|name| is_unchanged(name.to_bytes()))
        .for_each(server::keep_as_default);
}

/// Prepares for the next client. PgBouncer 1.18 does not apply an empty value, which only this setting can have.
pub(super) fn reset() {
    server::clear_default(c"application_name");
}

/// Adopts the value that was just set, if the request is PgBouncer's. The gateway respells a client's that looks the same.
pub(super) fn adopt(name: &[u8]) -> bool {
    let assignments = server::current_query().strip_prefix(b"SET ");
    let first = assignments.and_then(|text| find(text.split(|&byte| byte == b'=').next()?));
    first.and(find(name)).map(server::keep_as_default).is_some()
}
