//! Where the server's log is in a compute's directory.

use std::ffi::OsString;
use std::fs::Metadata;
use std::io;

use lakebed_fs::beneath::{Beneath, is_unavailable};

/// The standard error of Postgres.
pub const STANDARD_ERROR: &str = "postgres.log";
/// The directory with the files of `logging_collector`.
pub const COLLECTED: &str = "log";
/// Limit on a listing. A compute keeps far fewer files.
const MAX_LISTED: usize = 4096;

/// The regular files in [`COLLECTED`], least recently written first.
///
/// # Errors
/// The directory exists and cannot be read.
pub fn collected(home: &Beneath) -> io::Result<Vec<(OsString, Metadata)>> {
    let directory = match home.directory(COLLECTED) {
        Err(error) if is_unavailable(&error) => return Ok(Vec::new()),
        directory => directory?,
    };
    let mut files = Vec::new();
    for name in directory.names()?.take(MAX_LISTED) {
        let name = name?;
        match directory.status(&name) {
            Ok(status) if status.is_file() => files.push((name, status)),
            Err(error) if !is_unavailable(&error) => return Err(error),
            _ => {}
        }
    }
    files.sort_by_cached_key(|(name, status)| (status.modified().ok(), name.clone()));
    Ok(files)
}
