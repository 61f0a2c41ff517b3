//! Turns the output of a failed `pg_upgrade` into an error. Its report files are deleted, so the error quotes them.

use std::path::Path;

use crate::workspace::files_below;

/// Limits on what is read from the end of a file, and on what is quoted of it.
const TAIL_BYTES: u64 = 64 << 10;
const MAX_LINES: usize = 20;

/// Text in a failure, and what to do. `pg_upgrade` itself explains unsupported types and functions.
const REMEDIES: [(&str, &str); 7] = [
    (
        "could not access file",
        "install the extension for the new version on every agent's host, or drop it and remove it from the preloaded libraries",
    ),
    (
        "prepared transactions",
        "commit or roll back the transactions in pg_prepared_xacts",
    ),
    (
        "unrecognized configuration parameter",
        "RESET that setting in the role, database or function that has it; see `\\drds` in psql, and pg_proc.proconfig",
    ),
    (
        "non-standard string literals",
        "RESET standard_conforming_strings in the role, database or function that has it; see `\\drds` in psql, and pg_proc.proconfig",
    ),
    (
        "using outdated tuple descriptor",
        "install a minor release of November 2026 or later of the new version, with its pg_dump",
    ),
    ("out of shared memory", "raise max_locks_per_transaction"),
    (
        "could not execute query",
        "change or drop that object, or install the latest minor release of the new version",
    ),
];

/// The end of a file; empty if it is unreadable.
pub(crate) fn tail(path: &Path) -> String {
    lakebed_fs::log_files::tail(path, 0, TAIL_BYTES)
}

/// `reports` is `pg_upgrade_output.d`.
pub(crate) fn explain(output: &str, reports: &Path) -> String {
    let failed = output.rsplit_once(" ok\n").map_or(output, |(_, rest)| rest);
    let noise = [
        "pg_upgrade_output.d",
        "Failure, exiting",
        "the probable cause",
        "*failure*",
        "-----",
    ];
    let is_useful = |line: &&str| !line.trim().is_empty() && !noise.iter().any(|text| line.contains(text));
    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut lines: Vec<String> = failed
        .lines()
        .filter(is_useful)
        .take(MAX_LINES)
        .map(words)
        .collect();
    for path in files_below(reports).unwrap_or_default() {
        // Statements are left out: those for roles and subscriptions have passwords.
        let marks = ["ERROR:", "FATAL:", "PANIC:", "from TOC entry"];
        let is_quoted = |line: &&str| path.ends_with(".txt") || marks.iter().any(|mark| line.contains(mark));
        if path.ends_with(".txt") || (path.ends_with(".log") && failed.contains(&path)) {
            lines.extend(
                tail(&reports.join(&path))
                    .lines()
                    .filter(is_quoted)
                    .take(MAX_LINES)
                    .map(words),
            );
        }
    }
    let text = lines.join("\n").replace("is in the file:", "follows:");
    match REMEDIES.iter().find(|(symptom, _)| text.contains(symptom)) {
        // First, because a long error is cut short.
        Some((_, remedy)) => format!("{remedy}:\n{text}"),
        None => text,
    }
}
