//! Finds failed writes to the computes' disk, as the checkpoints of stock Postgres would. Computes sync nothing themselves.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use lakebed_proto::reason::Reason;
use rustix::io::Errno;
use tokio::task::spawn_blocking;

use super::Computes;

/// Longer than the kernel leaves pages dirty, so that syncing adds few writes.
const INTERVAL: Duration = Duration::from_secs(60);

/// Never returns. After a failure, every local page is fetched again, because the kernel does not say which are wrong.
pub(crate) async fn watch(computes: &Computes) {
    // A descriptor reports each failure on its file system since it was opened, and any earlier one that nobody has seen.
    let mut directories = computes.common.directory.ancestors();
    let disk = directories.find_map(|path| File::open(path).ok()).map(Arc::new);
    loop {
        if computes.kept.take_needs_sync() || !computes.running().is_empty() {
            let disk = disk.clone();
            let sync = spawn_blocking(move || disk.map_or(Err(Errno::BADF), rustix::fs::syncfs));
            if let Ok(Err(error)) = sync.await {
                discard_local_pages(computes, error).await;
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn discard_local_pages(computes: &Computes, error: Errno) {
    // A sandbox may refuse the call, which says nothing about the disk.
    let is_lost = !matches!(error, Errno::BADF | Errno::NOSYS | Errno::PERM);
    let message = match is_lost {
        true => format!("the computes' disk has lost a write: {error}"),
        false => format!("the computes' disk cannot be checked for lost writes: {error}"),
    };
    tracing::error!("{message}; no files are kept until the agent restarts");
    if is_lost {
        let _ = computes.lost_write.set(message.clone());
    }
    let kill = || {
        for process in computes.running().iter().filter(|_| is_lost) {
            process.exit.kill(Reason::HostFailure.error(message.clone()));
        }
    };
    // Before, because discarding may block on that disk, and after, because a compute may have taken its files meanwhile.
    kill();
    let (kept, reason) = (computes.kept.clone(), message.clone());
    let _ = spawn_blocking(move || kept.turn_off(&reason)).await;
    kill();
}
