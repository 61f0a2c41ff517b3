//! Classifies what Postgres and the dynamic linker print when a start fails. No later step interprets that text.

use std::collections::BTreeMap;

const SYSTEM_ERRORS: [&str; 5] = [
    "No space left on device",
    "Disk quota exceeded",
    "Read-only file system",
    "Too many open files",
    "Too many open files in system",
];
/// Another host may have the library, file, memory or socket.
const LACKS: [&str; 13] = [
    "error while loading shared libraries",
    "incomplete PostgreSQL installation",
    "could not access file",
    "could not load library",
    "incompatible library",
    "could not load server certificate file",
    "could not access private key file",
    "could not load root certificate file",
    "could not map anonymous shared memory",
    "could not create shared memory segment",
    "could not create semaphores",
    "could not create any",
    "huge pages not supported",
];
/// Their values name a locale or a time zone of the host.
const LOCAL_SETTINGS: [&str; 6] = [
    "lc_messages",
    "lc_monetary",
    "lc_numeric",
    "lc_time",
    "TimeZone",
    "log_timezone",
];

/// Whether the host may lack something that Postgres needs. A value that a message quotes does not count.
pub(super) fn blames_host(log: &str) -> bool {
    log.lines().any(|line| {
        let mut parts = line.split('"');
        let (unquoted, first_quoted) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        // The system's error ends the message, which in a CSV or JSON log is a quoted field.
        let ends_message =
            |error: &&str| line.ends_with(&format!(": {error}")) || line.contains(&format!(": {error}\","));
        SYSTEM_ERRORS.iter().any(ends_message)
            || LACKS.iter().any(|sign| unquoted.contains(sign))
            || unquoted.ends_with("invalid value for parameter ") && LOCAL_SETTINGS.contains(&first_quoted)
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
                r#"FATAL:  invalid value for parameter "DateStyle": "a: No space left on device""#,
                false,
            ),
            (
                r#"FATAL:  invalid value for parameter "work_mem": "incomplete PostgreSQL installation""#,
                false,
            ),
            (
                r#"LOG:  invalid value for parameter "lc_time": "de_DE.UTF-8""#,
                true,
            ),
            (
                r#"FATAL:  could not access file "pgaudit": No such file or directory"#,
                true,
            ),
            (
                "FATAL:  could not map anonymous shared memory: Cannot allocate memory",
                true,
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
