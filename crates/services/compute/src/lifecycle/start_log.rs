//! Classifies what Postgres and the dynamic linker print when a start fails. No later step interprets that text.

use std::collections::BTreeMap;

const SYSTEM_ERRORS: [&str; 5] = [
    "No space left on device",
    "Disk quota exceeded",
    "Read-only file system",
    "Too many open files",
    "Too many open files in system",
];
const BROKEN_INSTALLATION: [&str; 2] = [
    "error while loading shared libraries",
    "incomplete PostgreSQL installation",
];

/// Whether the host lacks a resource or a part of Postgres. A value that a message quotes does not count.
pub(super) fn blames_host(log: &str) -> bool {
    log.lines().any(|line| {
        let unquoted = line.split('"').next().unwrap_or_default();
        // The system's error ends the message, which in a CSV or JSON log is a quoted field.
        let ends_message =
            |error: &&str| line.ends_with(&format!(": {error}")) || line.contains(&format!(": {error}\","));
        SYSTEM_ERRORS.iter().any(ends_message)
            || BROKEN_INSTALLATION.iter().any(|sign| unquoted.contains(sign))
    })
}

/// Whether the cause is in the compute's options rather than in the branch's files.
pub(super) fn blames_options(log: &str, options: &BTreeMap<String, String>) -> bool {
    let blames_option = options.keys().any(|name| log.contains(name)) && !log.contains("configuration file");
    // Postgres names the library, not the setting.
    let blames_library = options.get("shared_preload_libraries").is_some_and(|list| {
        list.split(',')
            .any(|name| log.contains(&format!("could not access file \"{}\"", name.trim())))
    });
    blames_option || blames_library || log.contains("could not create any")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_value_does_not_blame_the_host() {
        for (line, expected) in [
            (
                r#"FATAL:  could not write lock file "postmaster.pid": No space left on device"#,
                true,
            ),
            (
                r#"{"message":"could not open file \"a\": Too many open files","query_id":0}"#,
                true,
            ),
            (
                "postgres: error while loading shared libraries: libicuuc.so.72",
                true,
            ),
            (
                r#"FATAL:  invalid value for parameter "TimeZone": "a: No space left on device""#,
                false,
            ),
            (
                r#"FATAL:  could not access file "incomplete PostgreSQL installation""#,
                false,
            ),
            (
                "FATAL:  could not map anonymous shared memory: Cannot allocate memory",
                false,
            ),
        ] {
            assert_eq!(
                blames_host(&format!("{line}\nLOG:  database system is shut down")),
                expected,
                "{line}"
            );
        }
    }
}
