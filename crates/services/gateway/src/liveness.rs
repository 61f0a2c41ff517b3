//! Notices that the host of open sessions has fallen silent.
//!
//! A slow query looks the same to a session, so the gateway pings the agent, and asks the controllers only if that is silent too.
//! All sessions of a link share one ping, and a link without traffic sends none.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use crate::lock;

const PING_INTERVAL: Duration = Duration::from_millis(500);
const SILENT_AFTER: Duration = Duration::from_millis(400);

#[derive(Default)]
pub struct Liveness {
    has_traffic: AtomicBool,
    traffic: Notify,
    unanswered_since: Mutex<Option<Instant>>,
}

impl Liveness {
    /// Takes each wake-up of `relaying` for traffic.
    pub fn observe<F: Future + Unpin>(&self, mut relaying: F) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| {
            // Reading first keeps the cache line shared between threads.
            if !self.has_traffic.load(Ordering::Relaxed) && !self.has_traffic.swap(true, Ordering::Relaxed) {
                self.traffic.notify_one();
            }
            Pin::new(&mut relaying).poll(cx)
        })
    }

    pub fn is_silent(&self) -> bool {
        lock(&self.unanswered_since).is_some_and(|since| since.elapsed() >= SILENT_AFTER)
    }

    /// Calls `check` after traffic, which returns whether the agent has responded. Never returns.
    pub async fn watch<F: Future<Output = bool>>(&self, check: impl Fn() -> F) {
        loop {
            self.traffic.notified().await;
            self.has_traffic.store(false, Ordering::Relaxed);
            lock(&self.unanswered_since).get_or_insert_with(Instant::now);
            if check().await {
                *lock(&self.unanswered_since) = None;
            }
            sleep(PING_INTERVAL).await;
        }
    }
}

/// Waits for any response or error.
pub async fn ping(agent: Channel) {
    let _ = lakebed_proto::health::ping(agent, tonic::Request::new(())).await;
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sessions_share_a_ping_and_idle_ones_cause_none() {
        let (liveness, pings, responds) = (Liveness::default(), Cell::new(0), Cell::new(true));
        let check = || {
            pings.set(pings.get() + 1);
            ready(responds.get())
        };
        let sessions = async {
            for (requests, is_up, total) in [(0, true, 0), (1000, true, 1), (1, false, 2), (1, true, 3)] {
                responds.set(is_up);
                for _ in 0..requests {
                    liveness.observe(ready(())).await;
                }
                sleep(Duration::from_secs(60)).await;
                assert_eq!((pings.get(), liveness.is_silent()), (total, !is_up));
            }
        };
        tokio::select! {
            () = liveness.watch(check) => unreachable!(),
            () = sessions => {}
        }
    }
}
