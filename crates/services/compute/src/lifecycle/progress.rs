//! What an agent polls each second to tell a hang from a wait. Unlike the status page, it rarely reads a file.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use lakebed_pgconf::syntax::boolean;
use lakebed_pghost::supervision::Progress;

use super::running::Running;
use crate::commit::acks::Acks;

const SETTINGS_INTERVAL: Duration = Duration::from_secs(30);

/// A replica has no `acks`.
pub(crate) fn source(running: Running, acks: Option<Arc<Acks>>) -> impl Fn() -> Progress + Clone {
    let logging = Arc::new(Mutex::new(None::<(Instant, bool)>));
    move || {
        let mut logging = logging.lock().unwrap_or_else(PoisonError::into_inner);
        logging.take_if(|(read, _)| read.elapsed() >= SETTINGS_INTERVAL);
        let (_, logs_connections) = *logging.get_or_insert_with(|| {
            // Since Postgres 18 it may be a list.
            let value = running.settings.applied("log_connections").unwrap_or_default();
            (Instant::now(), boolean(&value).unwrap_or(!value.is_empty()))
        });
        let (region, mut progress) = (running.storage.region, Progress::default());
        progress.postmaster = running.postgres.pid().unsigned_abs();
        progress.logs_connections = logs_connections;
        progress.wal_writes = acks.as_ref().map(|_| region.wal_reserved());
        progress.durable_lsn = region.wal_durable();
        progress.awaits_quorum = acks.as_ref().is_some_and(|acks| acks.waiting() > 0);
        (progress.requests, progress.responses) =
            crate::files::server::begun_and_ended(&running.storage.files);
        progress.throttled_ms = region.control().backpressure.waited_ms();
        progress.differing_pages = running
            .storage
            .files
            .kept
            .sample
            .differing
            .load(Ordering::Relaxed);
        progress
    }
}
