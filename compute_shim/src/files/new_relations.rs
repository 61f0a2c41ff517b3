//! Relations that the tier did not have at the start, whose files exist only if they exist locally.
//!
//! To create and drop a table, Postgres probes dozens of forks and segments that do not exist. Each process remembers the last
//! range of relfilenodes that the sidecar named, and answers those probes without a round trip. The sidecar describes the tier
//! as of the start, so a range stays true. This serves the names that have no room in the shared file table.

use std::sync::Mutex;

use lakebed_shim_abi::path::base_relation;

/// The database, and the first and last relfilenode. Nothing waits for the lock, so forks and signal handlers are safe.
static RANGE: Mutex<(u32, u32, u32)> = Mutex::new((0, 1, 0));

/// The tier has no relation from `first` to `last` in the directory of `path`.
pub(crate) fn remember(path: &[u8], first: u32, last: u32) {
    if let (Some((database, _)), Ok(mut range)) = (base_relation(path), RANGE.try_lock()) {
        *range = (database, first, last);
    }
}

/// Whether the file is known not to be in the tier.
pub(crate) fn contains(path: &[u8]) -> bool {
    let Ok((known, first, last)) = RANGE.try_lock().map(|range| *range) else {
        return false;
    };
    base_relation(path)
        .is_some_and(|(database, relfilenode)| database == known && (first..=last).contains(&relfilenode))
}
