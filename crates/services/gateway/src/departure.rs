//! The stages in which a process gives up its sessions, after a reload or before a stop.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The range of the default notice. Cloud load balancers need from half a minute to two minutes.
const MIN_NOTICE: Duration = Duration::from_secs(10);
const MAX_NOTICE: Duration = Duration::from_secs(150);
/// Time for open transactions after `drain_timeout_s`.
const TRANSACTION_TIME: Duration = Duration::from_secs(300);
/// Time for the admin requests that a replaced process has accepted.
const LINGER: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Departure {
    /// Another process accepts the connections.
    pub replaced: CancellationToken,
    /// A stop was requested, so `/readyz` fails.
    pub announced: CancellationToken,
    /// Logins are refused, and each session ends between two transactions.
    pub closing: CancellationToken,
    /// Time for load balancers to notice that `/readyz` fails. It is at most half of a drain.
    pub notice: Option<Duration>,
}

impl Departure {
    /// Returns when the process should exit. An `after_reload` of zero is no limit.
    pub async fn run(&self, connections: &TaskTracker, after_reload: Duration, on_stop: Duration) {
        let close = async |limit| {
            tracing::info!(
                connections = connections.len(),
                "closing sessions between transactions"
            );
            self.closing.cancel();
            let _ = timeout(limit, connections.wait()).await;
        };
        let reload = async {
            self.replaced.cancelled().await;
            tracing::info!(
                connections = connections.len(),
                "another process accepts new connections"
            );
            sleep(LINGER).await;
            tokio::select! {
                () = connections.wait() => {}
                () = sleep(after_reload), if !after_reload.is_zero() => close(TRANSACTION_TIME).await,
            }
        };
        let stop = async {
            self.announced.cancelled().await;
            if !on_stop.is_zero() {
                let default = (on_stop / 6).clamp(MIN_NOTICE, MAX_NOTICE);
                let notice = self.notice.unwrap_or(default).min(on_stop / 2);
                self.replaced.run_until_cancelled(sleep(notice)).await;
                close(on_stop - notice).await;
            }
        };
        // A closed tracker still takes tasks.
        connections.close();
        tokio::select! {
            () = reload => {}
            () = stop => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stopping_gateway_accepts_logins_during_its_notice() {
        for (drain, notice, expected) in [
            (30, None, 10),
            (300, None, 50),
            (3600, None, 150),
            (300, Some(0), 0),
            (300, Some(120), 120),
            (300, Some(999), 150),
        ] {
            let departure = Departure {
                notice: notice.map(Duration::from_secs),
                ..Departure::default()
            };
            let (connections, drain, began) =
                (TaskTracker::new(), Duration::from_secs(drain), Instant::now());
            departure.announced.cancel();
            tokio::join!(departure.run(&connections, Duration::ZERO, drain), async {
                departure.closing.cancelled().await;
                assert_eq!(began.elapsed().as_secs(), expected);
            });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_process_exits_with_its_last_session_or_at_its_limit() {
        // The session lasts a day, unless it is asked to close and finishes its transaction.
        for (is_reload, limit, transaction, exit) in [
            (true, 0, 0, 86_400),
            (true, 3600, 5, 3606),
            (true, 3600, 9999, 3901),
            (false, 0, 5, 0),
            (false, 60, 5, 15),
            (false, 4, 0, 2),
            (false, 60, 9999, 60),
        ] {
            let [limit, transaction, day] = [limit, transaction, 86_400].map(Duration::from_secs);
            let (departure, connections, began) = (Departure::default(), TaskTracker::new(), Instant::now());
            let closing = departure.closing.clone();
            connections.spawn(timeout(day, async move {
                closing.cancelled().await;
                sleep(transaction).await;
            }));
            match is_reload {
                true => departure.replaced.cancel(),
                false => departure.announced.cancel(),
            }
            departure.run(&connections, limit, limit).await;
            assert_eq!(began.elapsed().as_secs(), exit);
        }
    }
}
