//! Limits how many jobs of a worker do something that takes much memory.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// A poll that takes this long is slow.
const SLOW: Duration = Duration::from_secs(5);

/// The permits that the jobs of a worker share.
#[derive(Debug)]
pub struct Slots {
    work: Semaphore,
    polls: Semaphore,
    slow_polls: Semaphore,
    audits: Arc<Semaphore>,
}

impl Slots {
    /// For a worker on which `max_jobs` jobs may work at once.
    pub fn new(max_jobs: usize) -> Slots {
        let few = (max_jobs / 4).max(2);
        Slots {
            work: Semaphore::new(max_jobs),
            polls: Semaphore::new(max_jobs),
            slow_polls: Semaphore::new(few),
            audits: Arc::new(Semaphore::new(few)),
        }
    }

    /// Each permit stands for the memory of one job. A synced table holds one while it works in Postgres.
    pub fn work(&self) -> &Semaphore {
        &self.work
    }

    /// Runs a `read` of a source's metadata in its turn. Sources that were slow last time wait only for each other.
    ///
    /// The deadlines of its requests end a read. A timeout here would free the permit, but not the memory of Delta Kernel's thread.
    pub async fn poll<T>(&self, is_slow: &mut bool, read: impl Future<Output = T>) -> T {
        let was_slow = *is_slow;
        let queue = if was_slow { &self.slow_polls } else { &self.polls };
        let permit = queue.acquire().await;
        let slow_at = Instant::now() + SLOW;
        let hold = async {
            let _permit = if was_slow {
                permit
            } else {
                tokio::time::sleep_until(slow_at).await;
                let slow = self.slow_polls.acquire().await;
                drop(permit);
                slow
            };
            std::future::pending::<Infallible>().await
        };
        let result = tokio::select! {
            result = read => result,
            never = hold => match never {},
        };
        *is_slow = Instant::now() >= slow_at;
        result
    }

    pub(crate) fn try_audit(&self) -> Option<OwnedSemaphorePermit> {
        self.audits.clone().try_acquire_owned().ok()
    }
}
