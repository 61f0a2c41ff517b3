//! Writes the cause of waiting requests to Postgres's log. The shim cannot: a backend may be waiting for a prefetch.

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::watch;

/// The least time between two lines, however many requests wait.
const PAUSE: Duration = Duration::from_secs(5);

pub(super) async fn run(mut delays: watch::Receiver<String>, log: PathBuf) {
    while delays.changed().await.is_ok() {
        let (delay, log) = (delays.borrow_and_update().clone(), log.clone());
        tracing::warn!("{delay}");
        let line = format!("lakebed: {delay}\n");
        let append = move || super::server_log::open(&log, None)?.write_all(line.as_bytes());
        // If this fails, the sidecar's own log has the line.
        let _ = tokio::task::spawn_blocking(append).await;
        tokio::time::sleep(PAUSE).await;
        // Those requests may have completed meanwhile.
        delays.mark_unchanged();
    }
}
