//! Gives a pooled backend the startup settings of its current client, so that `RESET` returns to them.
//!
//! The gateway starts a backend with the startup packet of one client. It can serve another if the two logins differ only in
//! the values of *carried* settings, which a claim replaces. `lakebed.pool` describes a login in four hexadecimal words:
//!
//! 1. a hash of the role, the database, the names of the carried settings, and all else that the login has set;
//! 2. for each of [`COMMON`], `1` if it follows the server's configuration, and otherwise `0`;
//! 3. when that configuration was read;
//! 4. the name and the value of each carried setting, each followed by a comma.

use core::ffi::CStr;
use core::hash::{Hash, Hasher};
use std::hash::DefaultHasher;
use std::sync::OnceLock;

use super::markers::DIRECT;
use super::placeholders::{decode, encode};
use super::pool_protocol::pairs;
use super::{is_listed, send_parameter};
use crate::postgres::settings::{self, Context, Setting, Variable};
use crate::postgres::{Text, errors, hooks, transactions};

/// Postgres does not report it.
pub(super) const FLOAT_DIGITS: &CStr = c"extra_float_digits";
/// Carried whatever their source is. The first two never follow the configuration.
const COMMON: [&CStr; 7] = [
    c"application_name",
    c"client_encoding",
    c"DateStyle",
    c"TimeZone",
    c"standard_conforming_strings",
    c"IntervalStyle",
    FLOAT_DIGITS,
];
/// Carried if the client has sent them, as are custom settings. Any role may change them at any time.
const OPTIONAL: &[u8] =
    b"search_path statement_timeout lock_timeout idle_in_transaction_session_timeout work_mem";

/// Ends with a zero byte.
static PROFILE: OnceLock<Vec<u8>> = OnceLock::new();

pub(super) fn is_common(name: &[u8]) -> bool {
    COMMON.iter().any(|own| own.to_bytes() == name)
}

fn is_optional(setting: &Setting) -> bool {
    let is_custom = setting.is_placeholder() && !setting.name().starts_with(b"lakebed.");
    setting.is_from_client() && (is_custom || is_listed(setting.name(), OPTIONAL))
}

/// For each of [`COMMON`], `1` if this session has it from the server's configuration, and otherwise `0`.
pub(super) fn configured(all: &[Setting]) -> String {
    let is_configured = |name: &CStr| {
        all.iter()
            .any(|setting| setting.name() == name.to_bytes() && setting.is_configured())
    };
    COMMON
        .iter()
        .map(|name| if is_configured(name) { '1' } else { '0' })
        .collect()
}

pub(super) fn begin() {
    static UNUSED: Variable = Variable::new();
    let all = settings::all();
    PROFILE.get_or_init(|| describe(all));
    settings::define(c"lakebed.pool", &UNUSED, Context::Nobody, None, Some(show));
}

fn describe(all: &[Setting]) -> Vec<u8> {
    let (mut fixed, mut carried) = (DefaultHasher::new(), Vec::new());
    transactions::login().hash(&mut fixed);
    // Before 17, a backend that a superuser started allows `SET SESSION AUTHORIZATION` even after the role's demotion.
    settings::value(c"is_superuser").hash(&mut fixed);
    for setting in all {
        if is_common(setting.name()) || is_optional(setting) {
            setting.name().hash(&mut fixed);
            for part in [setting.name(), setting.value()] {
                carried.extend(encode(part).chain([b',']));
            }
        } else if setting.is_from_catalog() || setting.is_from_client() {
            (b'=', setting.name(), setting.value()).hash(&mut fixed);
        }
    }
    let words = format!(
        "{:x} 00{} {:x} ",
        fixed.finish(),
        &configured(all)[2..],
        settings::reload_time()
    );
    [words.as_bytes(), &carried, b"\0"].concat()
}

fn profile() -> &'static [u8] {
    PROFILE.get().expect("set when the session begins")
}

extern "C" fn show() -> Text {
    match hooks::has_login_triggers() {
        true => DIRECT.as_ptr(),
        false => profile().as_ptr().cast(),
    }
}

fn words(text: &[u8]) -> [&[u8]; 5] {
    let mut words = text.split(|&byte| byte == b' ');
    [(); 5].map(|()| words.next().unwrap_or_default())
}

/// Applies the description of a client's login, and returns the word that follows it. Needs a transaction.
/// `assigned` is what the client has set since.
pub(super) fn adopt<'a>(text: &'a [u8], assigned: &[u8]) -> &'a [u8] {
    let [fixed, configured, reload_time, carried, rest] = words(text);
    let [own_fixed, own_configured, own_reload_time, ..] = words(profile());
    let has_reloaded = reload_time != own_reload_time;
    if fixed != own_fixed {
        errors::raise(c"a default of the database or role has changed");
    }
    let mut parts = carried.split(|&byte| byte == b',').map(decode);
    while let (Some(name), Some(value)) = (parts.next(), parts.next()) {
        match COMMON.iter().position(|own| *own == name) {
            Some(index) if [configured, own_configured].map(|flags| flags.get(index)) == [Some(&b'1'); 2] => {
                // Another client's request may have received the report of the new value.
                if has_reloaded
                    && name != FLOAT_DIGITS
                    && pairs(assigned).all(|[own, _]| own != name.to_bytes())
                {
                    send_parameter(name.to_bytes(), settings::value(name));
                }
            }
            None if settings::value(name) == value.to_bytes() => {}
            _ => settings::set_default(name, value),
        }
    }
    rest
}
