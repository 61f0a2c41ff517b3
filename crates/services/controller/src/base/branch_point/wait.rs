//! Waits until the safekeepers know that a branch point is committed.

use std::time::Duration;

use lakebed_placement::branch_point::{Awaited, Head};
use lakebed_types::{Lsn, TimelineId};
use tokio::time::Instant;

use super::{BranchPointError, Reports};
use crate::base::nodes::OVERLOAD_TIMEOUT;

/// How long flushed WAL may take to be known as committed, which the proposer's next message says. The time that the
/// safekeepers take to respond is not counted: if they are overloaded, that message is late too.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a requested LSN may take to be flushed. Postgres flushes asynchronous commits within 600 ms by default.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

const FIRST_PAUSE: Duration = Duration::from_millis(2);

const LONGEST_PAUSE: Duration = Duration::from_millis(50);

/// Polls the head until `needed` is known as committed, or without it everything that may have been acknowledged by now.
/// The head is before `needed` if that was not flushed in time.
pub(super) async fn committed_head<F: Future<Output = Result<(Head, Reports), BranchPointError>>>(
    poll: impl Fn() -> F,
    timeline: TimelineId,
    needed: Option<Lsn>,
) -> Result<(Head, Reports), BranchPointError> {
    let (began, mut pause, mut acknowledged) = (Instant::now(), FIRST_PAUSE, Awaited::all());
    let mut paused = Duration::ZERO;
    loop {
        let (head, reports) = poll().await?;
        let is_over = match needed {
            Some(needed) if needed > head.possible => began.elapsed() >= FLUSH_TIMEOUT,
            Some(needed) => needed <= head.known,
            None => acknowledged.is_known(&head),
        };
        if is_over {
            return Ok((head, reports));
        }
        if paused >= COMMIT_TIMEOUT || began.elapsed() >= OVERLOAD_TIMEOUT {
            return Err(BranchPointError::CommitNotTold {
                timeline,
                known: head.known,
                possible: head.possible,
            });
        }
        tokio::time::sleep(pause).await;
        paused += pause;
        pause = LONGEST_PAUSE.min(2 * pause);
    }
}

#[cfg(test)]
mod tests;
