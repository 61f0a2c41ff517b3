//! Whose turn it is to compact: few merges work at a time on a node, so that reads and ingest have most of the processors, and
//! none while an operator has it pause.

use lakebed_fair::{FairQueue, Owner, Permit, Request};
use tokio::sync::{Semaphore, SemaphorePermit, watch};

/// Merges have at most one of so many processors.
const PROCESSORS_FOR_ONE: usize = 4;

/// See the module header.
#[derive(Debug)]
pub struct Turns {
    free: Semaphore,
    /// Orders the waiters for `free`.
    queue: FairQueue,
    paused: watch::Sender<bool>,
}

impl Turns {
    /// For a node with so many processors.
    pub fn new(processors: usize) -> Turns {
        let turns = (processors / PROCESSORS_FOR_ONE).max(1);
        Turns {
            free: Semaphore::new(turns),
            queue: FairQueue::new(turns as u64),
            paused: watch::Sender::new(false),
        }
    }

    /// Waits for a turn; it is over when what is returned is dropped.
    pub async fn next(&self) -> Option<SemaphorePermit<'_>> {
        let mut paused = self.paused.subscribe();
        loop {
            // Neither is ever closed.
            paused.wait_for(|paused| !*paused).await.ok()?;
            let turn = self.free.acquire().await.ok()?;
            if !self.is_paused() {
                return Some(turn);
            }
        }
    }

    /// As [`Turns::next`], shared fairly among tenants and branches.
    pub(crate) async fn next_for(&self, owner: Owner) -> (Option<SemaphorePermit<'_>>, Permit) {
        let permit = self.queue.acquire(Request::new(owner)).await;
        (self.next().await, permit)
    }

    /// From now on, until this process ends or it is told otherwise: nobody gets a turn, or again somebody does.
    pub fn pause(&self, pause: bool) {
        self.paused.send_replace(pause);
    }

    /// Whether nobody gets a turn.
    pub fn is_paused(&self) -> bool {
        *self.paused.borrow()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn one_at_a_time_and_none_while_it_pauses() {
        let turns = Turns::new(2);
        let turn = turns.next().now_or_never().flatten().expect("nobody else has it");
        assert!(turns.next().now_or_never().is_none(), "it is taken");
        let mut waiting = Box::pin(turns.next());
        assert!(waiting.as_mut().now_or_never().is_none());
        turns.pause(true);
        drop(turn);
        assert!(
            waiting.as_mut().now_or_never().is_none(),
            "it was told to pause meanwhile"
        );
        turns.pause(false);
        assert!(waiting.now_or_never().flatten().is_some());
    }

    #[test]
    fn more_processors_have_more_turns() {
        for (processors, expected) in [(1, 1), (4, 1), (7, 1), (8, 2), (64, 16)] {
            let turns = Turns::new(processors);
            let taken = std::iter::from_fn(|| turns.next().now_or_never().flatten());
            let taken: Vec<_> = taken.take(processors + 1).collect();
            assert_eq!(taken.len(), expected, "{processors} processors");
        }
    }
}
