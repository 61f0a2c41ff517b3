//! Requests checkpoints on a disk that is too small for `max_wal_size` or `shared_buffers`.
//!
//! A checkpoint removes WAL segments. It also writes the pages by which tables were extended, which cannot be evicted before.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Instant;

use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::session::Session;
use super::space::needs_checkpoint;
use super::{LOOK, LocalCache, REST};
use crate::files::evict::Pass;

/// A segment that Postgres has created ahead of use is sparse, and takes no more than this.
const UNUSED_SEGMENT_BYTES: u64 = 64 << 10;

/// Never returns.
pub(super) async fn run(
    cache: &LocalCache,
    postgres: &tokio_postgres::Config,
    mut passes: watch::Receiver<Pass>,
) {
    // What outlasts a checkpoint, such as the WAL of a slot, is no reason for another, unless it makes statements fail.
    let (mut first_segment, mut unwritten_before) = (OsString::new(), 0);
    let mut next_retry = Instant::now();
    loop {
        passes.mark_unchanged();
        cache.pause(LOOK).await;
        if cache.is_idle.load(Ordering::Relaxed) {
            let _ = passes.changed().await;
        }
        let (current, removable) = measure(cache, &first_segment).await;
        let unwritten = passes.borrow().unwritten;
        let frees = removable
            + if unwritten == unwritten_before {
                0
            } else {
                unwritten
            };
        if Instant::now() >= next_retry && cache.retries_wal.swap(false, Ordering::Relaxed) {
            next_retry = Instant::now() + REST;
        } else if !needs_checkpoint(frees, cache.free.load(Ordering::Relaxed)) {
            continue;
        }
        let mut checkpoint = pin!(async { Session::open(postgres).await?.checkpoint().await });
        // WAL that is written meanwhile counts towards the backpressure.
        let done = loop {
            tokio::select! {
                done = &mut checkpoint => break done,
                () = cache.pause(LOOK) => drop(measure(cache, &first_segment).await),
            }
        };
        cache.removable_wal.store(0, Ordering::Relaxed);
        match done {
            Ok(()) => (first_segment, unwritten_before) = (current, unwritten),
            Err(error) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot checkpoint to free disk space"
                );
                tokio::time::sleep(REST).await;
            }
        }
    }
}

/// Returns the current segment and the size of the finished ones from `first` on.
async fn measure(cache: &LocalCache, first: &OsStr) -> (OsString, u64) {
    let pg_wal = cache.data.join("pg_wal");
    let mut segments = spawn_blocking(move || segments(&pg_wal))
        .await
        .unwrap_or_default();
    let (current, _) = segments.pop_last().unwrap_or_default();
    let removable: u64 = segments.split_off(first).values().sum();
    cache.removable_wal.store(removable, Ordering::Relaxed);
    cache
        .retained_wal
        .store(segments.values().sum(), Ordering::Relaxed);
    (current, removable)
}

/// The disk space of each segment in use, by name. Blocks.
fn segments(pg_wal: &Path) -> BTreeMap<OsString, u64> {
    let entries = pg_wal.read_dir().into_iter().flatten().flatten();
    entries
        .filter_map(|entry| Some((entry.file_name(), entry.metadata().ok()?.blocks() * 512)))
        .filter(|(name, bytes)| name.len() == 24 && *bytes > UNUSED_SEGMENT_BYTES)
        .collect()
}
