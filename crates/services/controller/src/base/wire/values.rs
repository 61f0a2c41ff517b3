//! Values as the JSON of the API shows them.

use crate::rfc3339;

pub(crate) fn text(wire: String) -> Option<String> {
    (!wire.is_empty()).then_some(wire)
}

pub(crate) fn time(unix_micros: i64) -> Option<String> {
    (unix_micros != 0).then(|| rfc3339::format(unix_micros))
}

/// `active` for `TENANT_STATE_ACTIVE`.
pub(crate) fn word(constant: &str) -> String {
    constant.rsplit('_').next().unwrap_or_default().to_lowercase()
}
