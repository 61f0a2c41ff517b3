//! `pg_hba.conf`, and whose address it judges.

/// The rules.
pub const HBA_FILE: &str = "pg_hba.conf";
/// If this setting is on, the rules apply to a gateway's client, and not to Lakebed's own logins.
pub const SEES_CLIENTS: &str = "lakebed.hba_sees_clients";
/// The first line of rules that were read through SQL.
pub const REPORTED_RULES: &str = "# The source's rules, from pg_hba_file_rules.\n";
/// The first line of the rules that stand in for missing ones.
pub const MISSING_RULES: &str = "# The imported cluster's pg_hba.conf was not found.\n";
/// Begins a line that named a file which the import did not have.
pub const NOT_FOUND: &str = "# Not found on import: ";
/// What a copy through SQL cannot know, and what to do about it.
pub const HIDDEN_QUOTES: [&str; 2] = [
    "pg_hba.conf is read through SQL, which hides quotes: a rule for a name such as \"all\" matches nobody on the source, but everybody on the copy",
    "remove such rules from the source",
];
/// Ends the comment on a line that the user has changed, which a follower's next copy keeps.
pub const EDITED: &str = "by lakebed config";
