//! Which endpoint a client asks for.
//!
//! It may be named by the TLS server name, by the setting `lakebed.endpoint`, or by a database name `DB@NAME`. The first two
//! must agree, and a suffix that differs from them is part of the database's name. The last two are removed from the startup
//! packet, because Postgres does not know them. A user name `ROLE@NAME` is the last resort: see [`take_from_user`].

use std::ops::Range;

use crate::startup::{MAX_NAME_BYTES, Startup};

const SETTING: &[u8] = b"lakebed.endpoint";
const POOLER_SUFFIX: &str = "-pooler";

/// Why a connection cannot be routed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    /// Nothing names an endpoint.
    #[error("the connection does not name an endpoint")]
    Missing,
    /// The name is not a DNS label.
    #[error("invalid endpoint name \"{0}\": use up to 63 letters, digits and hyphens")]
    Invalid(String),
    /// Two sources disagree.
    #[error("the connection names two endpoints: {0} and {1}")]
    Conflict(String, String),
}

/// An endpoint, or its pooler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// In lower case.
    pub endpoint: String,
    /// Whether the name ended in `-pooler`.
    pub pooler: bool,
}

impl Route {
    /// From `NAME` or `NAME-pooler`.
    ///
    /// # Errors
    /// `NAME` is not a DNS label.
    pub fn parse(name: &[u8]) -> Result<Route, RouteError> {
        let lower = String::from_utf8_lossy(name).to_ascii_lowercase();
        let endpoint = lower.strip_suffix(POOLER_SUFFIX).unwrap_or(&lower);
        let is_label = (1..=63).contains(&endpoint.len())
            && endpoint
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        if !is_label {
            return Err(RouteError::Invalid(
                name[..name.len().min(80)].escape_ascii().to_string(),
            ));
        }
        Ok(Route {
            endpoint: endpoint.to_owned(),
            pooler: endpoint.len() < lower.len(),
        })
    }

    fn named_by(&self, source: &str) -> String {
        let suffix = if self.pooler { POOLER_SUFFIX } else { "" };
        format!("\"{}{suffix}\" in {source}", self.endpoint)
    }
}

/// Finds the route, and removes it from `startup`. `server_name` counts only if it is one label under `domain`.
///
/// # Errors
/// See [`RouteError`].
pub fn take(
    startup: &mut Startup,
    server_name: Option<&str>,
    domain: Option<&str>,
) -> Result<Route, RouteError> {
    let mut found = Vec::new();
    if let Some((label, rest)) = server_name.and_then(|name| name.trim_end_matches('.').split_once('.'))
        && domain.is_some_and(|domain| domain.eq_ignore_ascii_case(rest))
    {
        found.push((Route::parse(label.as_bytes())?, "the host name"));
    }
    let mut kept = Vec::new();
    for (name, mut value) in std::mem::take(&mut startup.parameters) {
        if name.eq_ignore_ascii_case(SETTING) {
            found.push((Route::parse(&value)?, "the startup parameters"));
            continue;
        }
        if name == b"options" {
            let names = take_options(&mut value);
            for name in names {
                found.push((Route::parse(&name)?, "the options"));
            }
        }
        kept.push((name, value));
    }
    if let Some((_, database)) = kept.iter_mut().find(|(name, _)| name == b"database") {
        if let Some(at) = database.iter().rposition(|&byte| byte == b'@')
            // Otherwise it is part of the database's name, as in me@example.com.
            && let Ok(route) = Route::parse(&database[at + 1..])
            && found.first().is_none_or(|(named, _)| named.endpoint == route.endpoint)
        {
            found.push((route, "the database name"));
            database.truncate(at);
        }
        database.truncate(MAX_NAME_BYTES);
    }
    // PgBouncer refuses even empty options.
    kept.retain(|(name, value)| !(value.is_empty() && matches!(&name[..], b"options" | b"database")));
    startup.parameters = kept;
    let (first, source) = found.first().ok_or(RouteError::Missing)?;
    match found.iter().find(|(route, _)| route != first) {
        Some((other, its)) => Err(RouteError::Conflict(first.named_by(source), other.named_by(its))),
        None => Ok(first.clone()),
    }
}

/// Finds the route in a user name `ROLE@NAME`, and leaves the role in `startup`. Only for a connection that has no other
/// route, because a role's own name may contain `@`.
pub fn take_from_user(startup: &mut Startup) -> Option<Route> {
    let sent = startup.qualified_user.take()?;
    let at = sent.iter().rposition(|&byte| byte == b'@').filter(|at| *at > 0)?;
    let route = Route::parse(&sent[at + 1..]).ok()?;
    let (_, user) = startup.parameters.iter_mut().find(|(name, _)| name == b"user")?;
    user.truncate(at);
    Some(route)
}

/// Removes our setting from `options`, in each spelling that Postgres accepts, and returns its values.
fn take_options(options: &mut Vec<u8>) -> Vec<Vec<u8>> {
    let value = |assignment: &[u8]| {
        let (name, rest) = assignment.split_at_checked(SETTING.len())?;
        let value = rest
            .strip_prefix(b"=")
            .filter(|_| name.eq_ignore_ascii_case(SETTING));
        value.map(<[u8]>::to_vec)
    };
    let (mut kept, mut names) = (Vec::new(), Vec::new());
    let mut words = words(options).into_iter().map(|range| &options[range]);
    while let Some(word) = words.next() {
        let argument = if word == b"-c" { words.next() } else { None };
        let assignment = argument.or(word.strip_prefix(b"-c")).or(word.strip_prefix(b"--"));
        match assignment.and_then(value) {
            Some(name) => names.push(name),
            None => kept.extend([word].into_iter().chain(argument)),
        }
    }
    if !names.is_empty() {
        *options = kept.join(&b' ');
    }
    names
}

/// Words are separated by white space that no backslash precedes.
pub(crate) fn words(options: &[u8]) -> Vec<Range<usize>> {
    let (mut words, mut start, mut escaped) = (Vec::new(), 0, false);
    for (at, &byte) in options.iter().enumerate() {
        if !escaped && (byte.is_ascii_whitespace() || byte == 0x0b) {
            words.push(start..at);
            start = at + 1;
        }
        escaped = !escaped && byte == b'\\';
    }
    words.push(start..options.len());
    words.retain(|word| !word.is_empty());
    words
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::frontend;
    use crate::startup::Request;

    /// The route and what remains of database and options, or the error.
    fn routed(host: &str, database: &str, options: &str) -> String {
        let mut packet = BytesMut::new();
        frontend::startup(
            &mut packet,
            &[("user", "me"), ("database", database), ("options", options)],
        );
        let Ok(Some(Request::Session(mut startup))) = Request::split(&mut packet, 1000) else {
            panic!("not a session");
        };
        let route = match take(&mut startup, Some(host), Some("db.test")) {
            Ok(route) => route,
            Err(error) => return error.to_string(),
        };
        let rest = |name| String::from_utf8_lossy(startup.get(name).unwrap_or(b"none")).into_owned();
        format!(
            "{} {}|{}|{}",
            route.endpoint,
            route.pooler,
            rest("database"),
            rest("options")
        )
    }

    #[test]
    fn a_user_name_is_split_before_it_is_truncated() {
        let long = "r".repeat(70);
        for (user, role, endpoint) in [
            ("me@dev", "me", Some("dev")),
            ("me@example.com@Dev-pooler", "me@example.com", Some("dev")),
            ("me@example.com", "me@example.com", None),
            ("@dev", "@dev", None),
            ("me@", "me@", None),
            (
                &format!("{}@main-copy", &long[..58]),
                &long[..58],
                Some("main-copy"),
            ),
            (&format!("{long}@dev"), &long[..63], Some("dev")),
        ] {
            let mut packet = BytesMut::new();
            frontend::startup(&mut packet, &[("user", user)]);
            let Ok(Some(Request::Session(mut startup))) = Request::split(&mut packet, 1000) else {
                panic!("not a session");
            };
            let found = take_from_user(&mut startup).map(|route| route.endpoint);
            assert_eq!((startup.user(), found.as_deref()), (role.as_bytes(), endpoint));
        }
    }

    #[test]
    fn every_source_routes_and_is_removed() {
        for (host, database, options, expected) in [
            ("Dev.DB.test.", "d", "", "dev false|d|none"),
            (
                "dev-pooler.db.test",
                "me@example.com",
                "",
                "dev true|me@example.com|none",
            ),
            ("other.test", "a@b@dev", "-c  x=1", "dev false|a@b|-c  x=1"),
            ("dev.db.test", "a@b", "", "dev false|a@b|none"),
            ("", "a@b", "-c lakebed.endpoint=dev", "dev false|a@b|none"),
            ("a.b.db.test", "@dev", "", "dev false|none|none"),
            ("", "d", "-c lakebed.endpoint=dev", "dev false|d|none"),
            (
                "",
                "d",
                r"-c a=b\ c -clakebed.endpoint=dev -e",
                r"dev false|d|-c a=b\ c -e",
            ),
            (
                "dev.db.test",
                "d@dev",
                "--Lakebed.Endpoint=dev",
                "dev false|d|none",
            ),
            (
                "",
                "d",
                r"-c a=\ --lakebed.endpoint=dev",
                "the connection does not name an endpoint",
            ),
            (
                "dev.db.test",
                "d@dev-pooler",
                "",
                "the connection names two endpoints: \"dev\" in the host name and \"dev-pooler\" in the database name",
            ),
            (
                "",
                "d",
                "-c lakebed.endpoint=a/b",
                "invalid endpoint name \"a/b\": use up to 63 letters, digits and hyphens",
            ),
        ] {
            assert_eq!(routed(host, database, options), expected);
        }
    }
}
