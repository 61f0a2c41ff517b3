//! Points in a branch's history, as `--at` gives them.

use lakebed_input::{duration, unix_micros};
use lakebed_proto::v1::create_branch_request::At;
use lakebed_types::Lsn;

use crate::output::invalid;

/// Whether the text is meant as an LSN. No time has exactly one slash and no colon.
pub fn is_lsn(text: &str) -> bool {
    text.matches('/').count() == 1 && !text.contains(':')
}

/// Parses an LSN or a time, and converts it with the matching constructor.
pub fn parse<T>(text: &str, at_lsn: fn(u64) -> T, at_unix_micros: fn(i64) -> T) -> anyhow::Result<T> {
    let parsed = match is_lsn(text) {
        true => text
            .parse::<Lsn>()
            .map(|lsn| at_lsn(lsn.0))
            .map_err(anyhow::Error::from),
        false => unix_micros(text).map(at_unix_micros),
    };
    parsed.map_err(|error| invalid(format!("--at is neither an LSN nor a time: {error:#}")))
}

/// The branch point that an optional `--at` selects.
pub fn optional(text: Option<&str>) -> anyhow::Result<Option<At>> {
    text.map(|text| parse(text, At::AtLsn, At::AtUnixMicros))
        .transpose()
}

/// The time that `--since` selects. A bare duration counts back from now.
pub fn since(text: &str) -> anyhow::Result<i64> {
    match duration(text) {
        Ok(_) => unix_micros(&format!("{text} ago")),
        Err(_) => unix_micros(text),
    }
    .map_err(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_is_an_lsn_or_a_time() {
        assert_eq!(optional(Some("1/A")).unwrap(), Some(At::AtLsn((1 << 32) + 10)));
        assert_eq!(
            optional(Some("1970-01-01 01:00:01+01")).unwrap(),
            Some(At::AtUnixMicros(1_000_000))
        );
        // An unset shell variable must not mean the present.
        for bad in ["", "0/G", "12345", "2026-11-21 10:30"] {
            assert!(optional(Some(bad)).is_err(), "{bad}");
        }
    }

    #[test]
    fn since_takes_a_bare_duration() {
        let times = ["5 hours ago", "4h", "3 hours ago"].map(|text| since(text).unwrap());
        assert!(times.is_sorted(), "{times:?}");
        assert!(since("5").is_err());
    }
}
