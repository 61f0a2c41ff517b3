//! Relations that the tier did not have at the start, whose files exist only if they exist locally.
//!
//! To create and drop a table, Postgres probes dozens of forks and segments that do not exist. Each process remembers the last
//! range of relfilenodes that the sidecar named, and answers those probes without a round trip. The sidecar describes the tier
//! as of the start, so a range stays true. This serves the names that have no room in the shared file table.

use core::sync::atomic::AtomicU32;
use core::sync::atomic::Ordering::Relaxed;

use lakebed_shim_abi::path::base_relation;

static DATABASE: AtomicU32 = AtomicU32::new(0);
static FIRST: AtomicU32 = AtomicU32::new(1);
static LAST: AtomicU32 = AtomicU32::new(0);

/// The tier has no relation from `first` to `last` in the directory of `path`.
pub(crate) fn remember(path: &[u8], first: u32, last: u32) {
    if let Some((database, _)) = base_relation(path) {
        DATABASE.store(database, Relaxed);
        FIRST.store(first, Relaxed);
        LAST.store(last, Relaxed);
    }
}

/// Whether the file is known not to be in the tier.
pub(crate) fn contains(path: &[u8]) -> bool {
    base_relation(path).is_some_and(|(database, relfilenode)| {
        database == DATABASE.load(Relaxed)
            && (FIRST.load(Relaxed)..=LAST.load(Relaxed)).contains(&relfilenode)
    })
}
