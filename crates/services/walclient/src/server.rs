//! What has to be known of the server.

use anyhow::Context;
use lakebed_pgtls::connection::Connection;
use lakebed_types::{Lsn, PgVersion};
use lakebed_wal::page::WalFormat;

use crate::wal_timeline::History;

/// SQLSTATE of a missing file, such as WAL that was removed.
pub const UNDEFINED_FILE: &str = "58P01";
/// SQLSTATE of a missing slot or setting.
pub const UNDEFINED_OBJECT: &str = "42704";

/// A server that can be protected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Server {
    /// The form of its WAL, with its identity.
    pub format: WalFormat,
    /// End of what it has flushed.
    pub flush: Lsn,
    /// Whether it is in recovery.
    pub is_standby: bool,
}

/// Why a server is not the right one: trying again does not help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct WrongServer(pub String);

impl Server {
    /// Asks the server.
    ///
    /// # Errors
    /// It does not answer, or is one that cannot be protected ([`WrongServer`]).
    pub async fn look(connection: &mut Connection) -> anyhow::Result<Server> {
        let version = connection.parameter("server_version").unwrap_or_default();
        let major = version
            .split(|c: char| !c.is_ascii_digit())
            .next()
            .unwrap_or_default();
        let version = PgVersion::try_from(major.parse().unwrap_or(0u32));
        let version = version.map_err(|error| WrongServer(format!("the server's version: {error}")))?;
        let is_standby = connection.parameter("in_hot_standby") == Some("on");
        let rows = connection.query("IDENTIFY_SYSTEM").await?;
        let system_identifier = rows.text("systemid").and_then(|text| text.parse().ok());
        let timeline = rows.text("timeline").and_then(|text| text.parse().ok());
        let flush = rows.text("xlogpos").and_then(|text| text.parse().ok());
        let segment = connection.show("wal_segment_size").await?;
        let format = WalFormat {
            version,
            timeline: timeline.context("IDENTIFY_SYSTEM returned no timeline")?,
            system_identifier: system_identifier.context("IDENTIFY_SYSTEM returned no system identifier")?,
            segment_bytes: bytes(&segment).with_context(|| format!("wal_segment_size is `{segment}`"))?,
        };
        let flush = flush.context("IDENTIFY_SYSTEM returned no WAL position")?;
        Ok(Server {
            format,
            flush,
            is_standby,
        })
    }

    /// The server's WAL timelines.
    ///
    /// # Errors
    /// The server does not respond, or its history file is malformed.
    pub async fn history(&self, connection: &mut Connection) -> anyhow::Result<History> {
        let current = self.format.timeline;
        if current == 1 {
            return Ok(History::of(current));
        }
        let rows = match connection.query(&format!("TIMELINE_HISTORY {current}")).await {
            // Postgres, too, treats a timeline without a history file as having no ancestors.
            Err(error) if error.code() == Some(UNDEFINED_FILE) => return Ok(History::of(current)),
            rows => rows?,
        };
        let content = rows.rows.first().and_then(|row| row.get(1)?.as_ref());
        content
            .and_then(|content| History::parse(&String::from_utf8_lossy(content), current))
            .with_context(|| format!("the server's history file of timeline {current} is malformed"))
    }
}

/// Whether the server is a compute of Lakebed.
pub async fn is_lakebed(connection: &mut Connection) -> anyhow::Result<bool> {
    match connection.query("SHOW lakebed.session_holds").await {
        Err(error) if error.code() == Some(UNDEFINED_OBJECT) => Ok(false),
        Err(error) if error.code().is_none() => Err(error.into()),
        _ => Ok(true),
    }
}

/// `16MB`, `1GB`: how Postgres shows a number of bytes.
fn bytes(text: &str) -> Option<u32> {
    size(text)?.try_into().ok()
}

/// The bytes of a setting such as `2TB`. `None` for -1.
pub fn size(text: &str) -> Option<u64> {
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let unit = match unit {
        "" | "B" => 1,
        "kB" => 1 << 10,
        "MB" => 1 << 20,
        "GB" => 1 << 30,
        "TB" => 1 << 40,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(unit)
}

/// Quotes a name for a replication command.
pub fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// A name of a slot made of the branch's: lower-case letters, digits and underscores, at most 63.
pub fn slot_name(tenant: &str, branch: &str) -> String {
    let plain = |c: char| match c.to_ascii_lowercase() {
        c @ ('a'..='z' | '0'..='9') => c,
        _ => '_',
    };
    format!("lakebed_{tenant}_{branch}")
        .chars()
        .map(plain)
        .take(63)
        .collect()
}

/// Whether a value of `synchronous_standby_names` names this standby, or all.
pub fn is_named(synchronous_standby_names: &str, name: &str) -> bool {
    let separators = |c: char| c == ',' || c == '(' || c == ')' || c.is_whitespace();
    let names = synchronous_standby_names.split(separators);
    names
        .map(|word| word.trim_matches('"'))
        .any(|word| word == "*" || word.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_slots_and_names_are_understood() {
        for (text, expected) in [
            ("16MB", Some(16 << 20)),
            ("1GB", Some(1 << 30)),
            ("8GB", None),
            ("x", None),
            ("1TB", None),
        ] {
            assert_eq!(bytes(text), expected, "{text}");
        }
        assert_eq!(slot_name("Acme-1", "main"), "lakebed_acme_1_main");
        assert_eq!(slot_name(&"x".repeat(80), "main").len(), 63);
        for (names, named) in [
            ("lakebed", true),
            ("*", true),
            ("ANY 1 (other, \"lakebed\")", true),
            ("FIRST 2 (a,Lakebed)", true),
            ("", false),
            ("lakebed2", false),
        ] {
            assert_eq!(is_named(names, "lakebed"), named, "{names}");
        }
    }
}
