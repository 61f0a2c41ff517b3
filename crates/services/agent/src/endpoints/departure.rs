//! Before a stop, the agent has the controllers hand its running endpoints over to other agents.

use std::time::Duration;

use lakebed_proto::v1;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

const INTERVAL: Duration = Duration::from_millis(250);
/// How long it waits while nothing can move. This covers an election, and an agent that has just started.
const STALL_TIME: Duration = Duration::from_secs(10);
/// After this long without progress, moves end the sessions that block them, as the stop would. That keeps the other sessions.
/// A long drain waits a tenth of its limit instead.
const BLOCKED_TIME: Duration = Duration::from_secs(30);

/// Returns whether the agent has become empty. `announce` is told whether to force the moves.
pub(super) async fn drain<F>(
    limit: Duration,
    running: impl Fn() -> usize,
    announce: impl Fn(bool) -> F,
) -> bool
where
    F: Future<Output = Result<v1::DepartureProgress, Status>>,
{
    let began = Instant::now();
    let draining = async {
        let (mut moving_at, mut shrunk_at, mut fewest, mut force) = (began, began, usize::MAX, false);
        let mut leaving = 0;
        // After its compute has stopped, a move still needs this agent for a rollback.
        while (running() > 0 || leaving > 0) && moving_at.elapsed() < STALL_TIME {
            if running() < fewest {
                (shrunk_at, fewest) = (Instant::now(), running());
            }
            force |= shrunk_at.elapsed() >= BLOCKED_TIME.max(limit / 10) || began.elapsed() >= limit / 2;
            match announce(force).await {
                Ok(progress) if progress.leaving > 0 => {
                    (leaving, moving_at) = (progress.leaving, Instant::now())
                }
                Ok(_) => leaving = 0,
                Err(status) => tracing::warn!(error = status.message(), "cannot request a drain"),
            }
            sleep(INTERVAL).await;
        }
    };
    let _ = timeout(limit, draining).await;
    running() == 0
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_drain_forces_blocked_moves_and_never_waits_in_vain() {
        for (case, limit, expected) in [
            ("free", 300, (true, 0)),
            ("blocked", 300, (true, 30)),
            ("blocked", 3600, (true, 360)),
            ("no room", 300, (false, 10)),
            ("no leader", 300, (false, 10)),
            ("endless", 300, (false, 300)),
        ] {
            let (running, began) = (Cell::new(1), Instant::now());
            let announce = |force| {
                let mut progress = v1::DepartureProgress::default();
                match (case, force) {
                    ("free", _) | ("blocked", true) => running.set(0),
                    ("no room", _) => progress.staying = 1,
                    ("no leader", _) => return std::future::ready(Err(Status::unavailable(case))),
                    _ => progress.leaving = 1,
                }
                std::future::ready(Ok(progress))
            };
            let is_empty = drain(Duration::from_secs(limit), || running.get(), announce).await;
            assert_eq!((is_empty, began.elapsed().as_secs()), expected, "{case}");
        }
    }
}
