//! The startup packet of a pooled connection, whose backends have started without it.

use crate::route::words;
use crate::startup::Startup;

/// The settings that PgBouncer applies to each backend that it assigns; the last one since 1.20.
pub(crate) const CARRIED: [&str; 6] = [
    "application_name",
    "client_encoding",
    "DateStyle",
    "TimeZone",
    "standard_conforming_strings",
    "IntervalStyle",
];

/// A startup setting or option that the pool would refuse or ignore.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a pooled connection cannot have the startup setting \"{0}\", because it shares its backends")]
pub struct UnsupportedSetting(String);

impl UnsupportedSetting {
    fn new(name: &[u8]) -> UnsupportedSetting {
        UnsupportedSetting(name[..name.len().min(80)].escape_ascii().to_string())
    }
}

/// Turns `options` into parameters, which every PgBouncer reads.
///
/// # Errors
/// A setting would not take effect.
pub fn adapt(startup: &mut Startup) -> Result<(), UnsupportedSetting> {
    // A PgBouncer that accepts replication gives it a backend of its own.
    if startup.is_replication() {
        return Ok(());
    }
    let options = startup.get("options").unwrap_or_default();
    let mut words = words(options).into_iter().map(|range| unescape(&options[range]));
    // Options come first, because parameters override them.
    let mut adapted = Vec::new();
    while let Some(word) = words.next() {
        let assignment = match &word[..] {
            b"-c" => words.next().unwrap_or_default(),
            [b'-', b'c' | b'-', rest @ ..] => rest.to_vec(),
            _ => Vec::new(),
        };
        let equals = assignment
            .iter()
            .position(|&byte| byte == b'=')
            .ok_or_else(|| UnsupportedSetting::new(&word))?;
        let name: Vec<u8> = assignment[..equals]
            .iter()
            .map(|&byte| if byte == b'-' { b'_' } else { byte })
            .collect();
        let value = &assignment[equals + 1..];
        adapted.push((carried(&name, value)?, value.to_vec()));
    }
    for (name, value) in &startup.parameters {
        let name = match &name[..] {
            b"user" | b"database" => Some(name.clone()),
            b"options" | b"replication" | [b'_', b'p', b'q', b'_', b'.', ..] => None,
            _ => Some(carried(name, value)?),
        };
        adapted.extend(name.map(|name| (name, value.clone())));
    }
    startup.parameters = adapted;
    Ok(())
}

/// The name under which PgBouncer accepts a setting.
fn carried(name: &[u8], value: &[u8]) -> Result<Vec<u8>, UnsupportedSetting> {
    match CARRIED
        .iter()
        .find(|carried| name.eq_ignore_ascii_case(carried.as_bytes()))
    {
        Some(carried) => Ok(carried.as_bytes().to_vec()),
        // Many drivers send it. Only claims apply it, so a pool without them needs a value that means Postgres's default.
        None if name.eq_ignore_ascii_case(b"extra_float_digits") && matches!(value, [b'1'..=b'3']) => {
            Ok(name.to_ascii_lowercase())
        }
        None => Err(UnsupportedSetting::new(name)),
    }
}

/// Whether a query that begins with these bytes could pass for the one in which PgBouncer applies startup settings.
pub(crate) fn resembles_assignment(query: &[u8]) -> bool {
    query.starts_with(b"S")
        && CARRIED.iter().any(|name| {
            let prefix = b"SET ".iter().chain(name.as_bytes()).chain(b"=");
            prefix
                .zip(query)
                .all(|(own, sent)| own.eq_ignore_ascii_case(sent))
        })
}

fn unescape(word: &[u8]) -> Vec<u8> {
    let mut escapes = false;
    let kept = word.iter().filter(|&&byte| {
        escapes = !escapes && byte == b'\\';
        !escapes
    });
    kept.copied().collect()
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::frontend;
    use crate::startup::Request;

    #[test]
    fn a_setting_takes_effect_or_is_named() {
        for (name, value, expected) in [
            (
                "options",
                r"-c timezone=UTC --application-name=a\ b\\",
                Ok(r"TimeZone|UTC|application_name|a b\|user|me||"),
            ),
            ("extra_float_digits", "3", Ok("user|me|extra_float_digits|3||")),
            ("extra_float_digits", "0", Err("extra_float_digits")),
            ("search_path", "app", Err("search_path")),
            ("options", "-cuser=root", Err("user")),
            ("options", "-e", Err("-e")),
            ("options", "-c", Err("-c")),
        ] {
            let mut packet = BytesMut::new();
            frontend::startup(&mut packet, &[("user", "me"), (name, value)]);
            let Ok(Some(Request::Session(mut startup))) = Request::split(&mut packet, 1000) else {
                panic!("not a session");
            };
            let adapted = adapt(&mut startup).map(|()| {
                startup.encode(&mut packet);
                String::from_utf8_lossy(&packet[8..]).replace('\0', "|")
            });
            assert_eq!(adapted.as_deref().map_err(|error| &error.0[..]), expected);
        }
    }
}
