//! Where the server's log is in a compute's directory.

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::FileExt;

use lakebed_fs::beneath::{Beneath, is_unavailable};

/// The standard error of Postgres.
pub const STANDARD_ERROR: &str = "postgres.log";
/// The directory with the files of `logging_collector`.
pub const COLLECTED: &str = "log";
/// Has the id of a timeline whose last stop here could not store its files. It is kept with the logs, for the next start.
pub const FAILED_STORE: &str = "failed-store";
/// Limit on a listing. A compute keeps far fewer files.
const MAX_LISTED: usize = 4096;

/// Whether a file is the output of gzip, bzip2, xz, zstd, lz4 or zip, and so has no lines.
pub fn is_compressed(file: &File) -> bool {
    const SIGNATURES: [&[u8]; 6] = [
        b"\x1f\x8b",
        b"BZh",
        b"\xfd7zX",
        b"\x28\xb5\x2f\xfd",
        b"\x04\x22\x4d\x18",
        b"PK\x03\x04",
    ];
    let mut start = [0; 4];
    file.read_exact_at(&mut start, 0).is_ok()
        && SIGNATURES.iter().any(|signature| start.starts_with(signature))
}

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
