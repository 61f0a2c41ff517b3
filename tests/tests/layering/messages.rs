//! Decisions use `lakebed_proto::reason`, and metadata keys are declared in `lakebed_proto::metadata`.
//!
//! The checks read the source as text. They catch the usual spellings, not every possible one.

use std::fs;
use std::path::Path;

const SEARCHES: [&str; 7] = [
    ".contains(",
    ".starts_with(",
    ".ends_with(",
    ".strip_prefix(",
    ".strip_suffix(",
    ".split_once(",
    " == \"",
];
/// How expressions for messages end.
const MESSAGES: [&str; 12] = [
    "message()",
    "message",
    "error",
    "reason",
    "failure",
    "notice",
    "status",
    "problem",
    ".what",
    ".action",
    "error.to_string()",
    ":#}\")",
];
/// Released constants with parts of messages.
const PHRASES: [&str; 5] = [
    "KEY_REVOKED",
    "BRANCH_NOT_READY",
    "NOT_STARTED",
    "REPAIR_HINT",
    "PASSWORDS_HINT",
];
/// Files that classify another program's text where it enters, and that program.
const FOREIGN_TEXT: [(&str, &str); 6] = [
    ("control_client/src/controller.rs", "tonic"),
    ("keys/src/kms.rs", "AWS KMS"),
    ("keys/src/vault.rs", "Vault"),
    ("pghost/src/settings.rs", "Postgres"),
    ("store/src/metadata_json.rs", "serde"),
    ("agent/src/cgroup/hierarchy.rs", "Linux"),
];

/// Production code by path, without comment lines, indentation and line breaks.
fn production_code(path: &Path) -> Vec<(String, String)> {
    let stem = path.file_stem().unwrap().to_string_lossy();
    if stem.ends_with("tests") || ["testing", "simulation", "reference", "console"].contains(&&*stem) {
        return Vec::new();
    }
    if let Ok(entries) = fs::read_dir(path) {
        return entries
            .flat_map(|entry| production_code(&entry.unwrap().path()))
            .collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return Vec::new();
    }
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().take_while(|line| !line.ends_with("mod tests {"));
    let code = lines.map(str::trim_ascii).filter(|line| !line.starts_with("//"));
    vec![(path.display().to_string(), code.collect())]
}

fn files_with(pattern: fn(&str) -> bool) -> Vec<String> {
    let files = production_code(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates"));
    files
        .into_iter()
        .filter(|(_, code)| pattern(code))
        .map(|(path, _)| path)
        .collect()
}

fn searches_message(code: &str) -> bool {
    let mut searches = SEARCHES
        .iter()
        .filter(|search| code.contains(**search))
        .flat_map(|search| code.match_indices(search));
    searches.any(|(at, search)| {
        MESSAGES.iter().any(|message| code[..at].ends_with(message))
            || PHRASES
                .iter()
                .any(|phrase| code[at + search.len()..].starts_with(phrase))
    })
}

/// Names of files and programs have the same prefix, so only code that handles metadata or headers counts.
fn declares_key(code: &str) -> bool {
    let signs = ["tonic::", "metadata_mut()", "headers"];
    let uses = [
        "&str = ",
        "] = [",
        ".get(",
        ".insert(",
        ".append(",
        ".contains_key(",
        "_bin(",
        "from_static(",
    ];
    code.contains("\"lakebed-")
        && signs.iter().any(|sign| code.contains(sign))
        && uses
            .iter()
            .any(|before| code.contains(&format!("{before}\"lakebed-")))
}

#[test]
fn no_decision_depends_on_the_text_of_a_message() {
    let mut found = files_with(searches_message);
    for (file, program) in FOREIGN_TEXT {
        let allowed = found.extract_if(.., |path| path.ends_with(file)).count();
        assert_eq!(allowed, 1, "{file} no longer reads the text of {program}");
    }
    assert!(found.is_empty(), "match on a `Reason` instead in {found:#?}");
}

#[test]
fn one_module_declares_all_metadata_keys() {
    let found = files_with(declares_key);
    assert!(
        matches!(&found[..], [only] if only.ends_with("proto/src/metadata.rs")),
        "{found:#?}"
    );
}
