//! Tells the controllers how long a timeline's writer has been silent, so that they can replace it early.
//!
//! A safekeeper must not report its own fault as the writer's. It therefore reads what has arrived before it responds, gives no
//! verdict if it cannot, and counts no time before its process last stalled.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use lakebed_proto::{convert, v1};
use prometheus_client::metrics::gauge::Gauge;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};

use crate::server::Safekeeper;
use crate::timeline::Timeline;
use crate::wire;

/// A writer that has sent no WAL for this long may signal only at this interval. That pause is not silence.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// A thread that runs this late is stalled.
const STALL: Duration = Duration::from_millis(200);
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What the streams of one timeline have received.
#[derive(Debug, Default)]
pub(crate) struct WriterSignals {
    /// When the last signal arrived, and the last WAL.
    last: Mutex<(Option<Instant>, Option<Instant>)>,
    /// Of the streams' thread. A strong reference would keep its descriptors open.
    runtime: Mutex<Weak<Handle>>,
    /// Streams that wait for the owner instead of reading.
    pub(crate) blocked: Gauge,
}

impl WriterSignals {
    /// Registers the current runtime. A stream keeps the result until it ends.
    pub(crate) fn listen(&self) -> Arc<Handle> {
        let mut known = lock(&self.runtime);
        let runtime = known.upgrade().unwrap_or_else(|| Arc::new(Handle::current()));
        *known = Arc::downgrade(&runtime);
        runtime
    }

    pub(crate) fn record(&self, has_wal: bool) {
        let (now, mut last) = (Some(Instant::now()), lock(&self.last));
        *last = (now, if has_wal { now } else { last.1 });
    }

    async fn silence(&self) -> Option<Duration> {
        let (asked, runtime) = (Instant::now(), lock(&self.runtime).upgrade());
        if let Some(runtime) = runtime {
            // A runtime polls its sockets before it fires a timer.
            let polled = runtime.spawn(async { sleep(Duration::from_millis(2)).await });
            timeout(STALL, polled).await.ok()?.ok()?;
        }
        if self.blocked.get() > 0 {
            return None;
        }
        let (signal, wal) = *lock(&self.last);
        let signal = signal?;
        let is_idle = wal.is_none_or(|wal| signal - wal >= IDLE_INTERVAL);
        Some(asked.saturating_duration_since(if is_idle { signal + IDLE_INTERVAL } else { signal }))
    }
}

/// Notices that the whole process was paused. Signals may have been lost meanwhile, or the writer paused too.
struct Uptime {
    since: Instant,
    checked: Instant,
}

impl Uptime {
    fn new() -> Uptime {
        let now = Instant::now();
        Uptime {
            since: now,
            checked: now,
        }
    }

    /// The time since the last stall.
    fn check(&mut self) -> Duration {
        let now = Instant::now();
        if now - std::mem::replace(&mut self.checked, now) > STALL_CHECK_INTERVAL + STALL {
            self.since = now;
        }
        now - self.since
    }
}

pub(crate) struct Witness {
    safekeeper: Arc<Safekeeper>,
    uptime: Arc<Mutex<Uptime>>,
}

impl Witness {
    pub(crate) fn start(safekeeper: Arc<Safekeeper>) -> Witness {
        let uptime = Arc::new(Mutex::new(Uptime::new()));
        let (checked, ending) = (uptime.clone(), safekeeper.ending().clone());
        safekeeper.serve_stream(async move {
            while timeout(STALL_CHECK_INTERVAL, ending.cancelled()).await.is_err() {
                lock(&checked).check();
            }
        });
        Witness { safekeeper, uptime }
    }

    async fn silence(&self, timeline: &Timeline) -> Option<Duration> {
        let streams = &timeline.working.as_ref()?.streams;
        // The timeline has stopped, or a new stream waits for its owner.
        if streams.is_closed() || streams.capacity() < streams.max_capacity() {
            return None;
        }
        let silence = timeline.signals.silence().await?;
        Some(silence.min(lock(&self.uptime).check()))
    }
}

#[tonic::async_trait]
impl v1::witness_server::Witness for Witness {
    async fn get_writer_silence(
        &self,
        request: Request<v1::TimelineRef>,
    ) -> Result<Response<v1::WriterSilence>, Status> {
        let name = convert::timeline(Some(request.get_ref())).map_err(wire::refused)?;
        let timeline = self.safekeeper.timeline(name)?;
        let mut response = v1::WriterSilence::default();
        response.millis = self
            .silence(&timeline)
            .await
            .map(|silence| silence.as_millis() as u64);
        Ok(Response::new(response))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn the_pause_of_an_idle_writer_is_not_silence() {
        let signals = WriterSignals::default();
        let _stream = signals.listen();
        assert_eq!(signals.silence().await, None);
        for (has_wal, seconds) in [(true, 3), (false, 2), (true, 3)] {
            signals.record(has_wal);
            advance(3 * SECOND).await;
            assert_eq!(signals.silence().await, Some(SECOND * seconds));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_timeline_that_does_not_read_is_no_witness() {
        let signals = WriterSignals::default();
        signals.record(true);
        signals.blocked.inc();
        assert_eq!(signals.silence().await, None);
        signals.blocked.dec();
        assert!(signals.silence().await.is_some());

        let stuck = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let _stream = {
            let _entered = stuck.enter();
            signals.listen()
        };
        let silence = signals.silence().await;
        stuck.shutdown_background();
        assert_eq!(silence, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_paused_process_counts_from_its_resumption() {
        let mut uptime = Uptime::new();
        for (pause, seconds) in [(1, 1), (1, 2), (2, 0), (1, 1)] {
            advance(SECOND * pause).await;
            assert_eq!(uptime.check(), SECOND * seconds);
        }
    }
}
