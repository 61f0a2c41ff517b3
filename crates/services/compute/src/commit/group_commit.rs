//! How long the first of several commits waits for the others, found out while Postgres runs.
//!
//! Postgres flushes WAL under a lock, so one flush is on its way to the quorum at a time. Who comes to commit meanwhile
//! waits for the next one, and whom a flush releases comes back while the next is on its way already: so many sessions
//! become two groups that take turns, and a commit takes two flushes. `commit_delay` makes who begins a flush wait until
//! others have come. How long that pays depends on the flush and on how soon sessions come back, and both are known here:
//! a commit's record tells when it was logged ([`lakebed_wal::commit_time`]).
//!
//! * [`meter`]: what happened in the last seconds. Pure.
//! * [`policy`]: the delay to try next, and whether the last one stays. Pure.
//! * [`GroupCommit`] is the task: it writes the delay into the file that the sidecar owns, and has Postgres read it.
//!
//! A delay that is too long costs time and nothing else; safety does not depend on it.

pub mod policy;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use lakebed_control_client::ticks::next_tick;
use lakebed_proposer::spans::Spans;
use tokio_util::sync::CancellationToken;

use crate::configuration::own_config::OwnConfig;
pub use lakebed_proposer::meter;

/// How long a window is under load: each change has all processes of Postgres read their configuration.
const SHORTEST: Duration = Duration::from_secs(2);
/// How long it waits for enough commits to tell something.
const LONGEST: Duration = Duration::from_secs(10);

/// The task.
#[derive(Debug)]
pub struct GroupCommit {
    /// What is measured.
    pub spans: Arc<Spans>,
    /// Where the delay is written.
    pub own: Arc<OwnConfig>,
    /// The delay as it was set last, in microseconds, for status.
    pub delay_us: Arc<AtomicU32>,
}

impl GroupCommit {
    /// Follows the load until told to stop.
    pub async fn run(self, stop: CancellationToken) {
        let mut tuner = policy::Tuner::default();
        let mut since = Instant::now();
        while stop.run_until_cancelled(next_tick(SHORTEST)).await.is_some() {
            let few = self.spans.commits_in_window() < policy::MIN_COMMITS;
            if since.elapsed() < if few { LONGEST } else { SHORTEST / 2 } {
                continue;
            }
            let present = self.delay_us.load(Ordering::Relaxed);
            let window = self.spans.take_window();
            since = Instant::now();
            let wanted = tuner.next(&window);
            tracing::debug!(
                commits = window.commits,
                flushes = window.flushes,
                rate = window.rate(),
                wanted,
                "what commits did"
            );
            if wanted == present {
                continue;
            }
            match self.own.change(|settings| settings.commit_delay_us = wanted) {
                Ok(()) => {
                    tracing::info!(
                        commit_delay_us = wanted,
                        before_us = present,
                        commits = window.commits,
                        flushes = window.flushes,
                        flush_us = window.mean_flush_us(),
                        rate = window.rate(),
                        "adjusted commit_delay for group commit"
                    );
                    self.delay_us.store(wanted, Ordering::Relaxed);
                }
                Err(error) => tracing::warn!(%error, "could not change commit_delay"),
            }
            // What was measured until now had the old delay.
            self.spans.take_window();
            since = Instant::now();
        }
    }
}
