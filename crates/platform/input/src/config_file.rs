//! Units in configuration files: a key whose name states a unit also accepts a string such as `"1GiB"` or `"7 days"`.

use anyhow::Context;
use toml::{Table, Value};

use super::{bytes, milliseconds, seconds};

/// Stands for `"none"` where an unset limit has a default. It is the largest integer of TOML.
pub const UNLIMITED_BYTES: u64 = i64::MAX as u64;

/// Replaces such strings, also in nested tables, by integers in the unit of their key.
pub fn resolve_units(table: &mut Table) -> anyhow::Result<()> {
    let mut unset = Vec::new();
    for (key, value) in table.iter_mut() {
        let text = match value {
            Value::String(text) => text,
            Value::Table(inner) => {
                resolve_units(inner).with_context(|| format!("table [{key}]"))?;
                continue;
            }
            _ => continue,
        };
        let none = text.trim().eq_ignore_ascii_case("none");
        let number = match key.as_str() {
            "local_cache_bytes" if none => Ok(UNLIMITED_BYTES),
            "local_cache_bytes" if text.trim().eq_ignore_ascii_case("auto") => {
                unset.push(key.clone());
                continue;
            }
            "disk_budget_bytes" if none => {
                unset.push(key.clone());
                continue;
            }
            "pageserver_lag_bytes" if none => Ok(0),
            "bytes_per_second" => bytes(text.trim_end_matches("/s")),
            key if key.ends_with("_bytes") => bytes(text),
            key if key.ends_with("_ms") => milliseconds(text),
            key if key.ends_with("_s") => seconds(text),
            _ => continue,
        };
        let number = number.and_then(|number| i64::try_from(number).ok().context("it is too large"));
        *value = Value::Integer(number.with_context(|| format!("invalid value for `{key}`"))?);
    }
    for key in unset {
        table.remove(&key);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_become_numbers_in_the_unit_of_their_key() {
        let resolve = |text: &str| {
            let mut table: Table = text.parse().unwrap();
            resolve_units(&mut table).map(|()| table)
        };
        for (text, expected) in [
            ("flush_bytes = '1 KiB'", "flush_bytes = 1024"),
            ("flush_bytes = 7", "flush_bytes = 7"),
            ("lease_ms = '1.5s'", "lease_ms = 1500"),
            ("a.b.retention_s = '7 days'", "a.b.retention_s = 604800"),
            ("bytes_per_second = '1kB/s'", "bytes_per_second = 1000"),
            ("local_cache_bytes = 'auto'", ""),
            (
                "local_cache_bytes = 'none'",
                "local_cache_bytes = 9223372036854775807",
            ),
            ("disk_budget_bytes = 'none'", ""),
            ("pageserver_lag_bytes = 'none'", "pageserver_lag_bytes = 0"),
            ("run_as = '1s'", "run_as = '1s'"),
        ] {
            assert_eq!(
                resolve(text).unwrap(),
                expected.parse::<Table>().unwrap(),
                "{text}"
            );
        }
        for (key, value) in [
            ("lease_s", "500ms"),
            ("lease_s", "1GB"),
            ("flush_bytes", "none"),
            ("flush_bytes", "9EiB"),
        ] {
            assert!(
                resolve(&format!("{key} = '{value}'"))
                    .unwrap_err()
                    .to_string()
                    .contains(key)
            );
        }
    }
}
