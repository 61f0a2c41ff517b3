//! Archives of the audit log: `audit/<cluster>/<first>-<last>.v1.jsonl`, with one JSON record on each line.
//!
//! `first` and `last` are the times of its records, in microseconds since 1970 and 20 digits. Archives may overlap after a change
//! of leader or a recovery; a time identifies a record.

/// Directory of the archives of all clusters.
pub const DIRECTORY: &str = "audit";
const SUFFIX: &str = ".v1.jsonl";

/// Directory of a cluster's archives.
pub fn directory(cluster: &str) -> String {
    format!("{DIRECTORY}/{cluster}")
}

/// Path of an archive.
pub fn path(cluster: &str, first: i64, last: i64) -> String {
    format!("{}/{first:020}-{last:020}{SUFFIX}", directory(cluster))
}

/// The times in an archive's path.
pub fn parse_path(path: &str) -> Option<(i64, i64)> {
    let (first, last) = path.rsplit('/').next()?.strip_suffix(SUFFIX)?.split_once('-')?;
    Some((first.parse().ok()?, last.parse().ok()?))
}
