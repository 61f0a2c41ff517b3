//! Uploads a backlog of segments at one round trip each.
//!
//! Objects must appear in order: readers take a gap for lost WAL, and a restore starts after the last one. So a timeline has one
//! upload at a time. Meanwhile the next segments are read, checked and compressed, and the archive is listed only between batches.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use lakebed_types::Lsn;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;

use super::BackupError;
use super::objects::WalObject;
use super::plan::{self, Segment, Stretch};

/// Uploads between two listings.
pub(super) const BATCH_SEGMENTS: usize = 32;
/// WAL that all timelines together may pack before its turn.
pub(super) const READ_AHEAD_BYTES: usize = 64 << 20;
/// The same for one timeline. Each segment takes a thread.
const READ_AHEAD_SEGMENTS: usize = 3;

/// What to upload next of the committed `wal`: up to `limit` consecutive whole segments that `archived` lacks, or one part.
pub(super) fn batch(
    wal: Range<Lsn>,
    archived: &[WalObject],
    limit: usize,
    segment_at: impl Fn(Lsn) -> Result<Segment, BackupError>,
) -> Result<Vec<Stretch>, BackupError> {
    let mut batch = Vec::from_iter(plan::next_upload(segment_at(wal.start)?, archived, wal.end));
    while let Some(&Stretch { end: at, whole: true, .. }) = batch.last()
        && batch.len() < limit
        && !archived.iter().any(|object| object.whole && (object.begin..object.end).contains(&at))
        // Corrupt WAL must not block the segments before it. The next batch reports the error.
        && let Ok(Segment { begin, end: Some(end) }) = segment_at(at)
    {
        batch.push(Stretch {
            begin,
            end,
            whole: true,
        });
    }
    Ok(batch)
}

/// The task owns its share of the budget, because it continues if the upload is cancelled.
type Packing<T> = JoinHandle<(Result<T, BackupError>, Option<OwnedSemaphorePermit>)>;

/// Packs a batch concurrently, and returns the results in order.
pub(super) struct Packer<T> {
    waiting: VecDeque<Stretch>,
    started: VecDeque<Packing<T>>,
    budget: Arc<Semaphore>,
}

impl<T: Send + 'static> Packer<T> {
    pub fn new(batch: Vec<Stretch>, budget: Arc<Semaphore>) -> Packer<T> {
        Packer {
            waiting: batch.into(),
            started: VecDeque::new(),
            budget,
        }
    }

    /// The next result. That one needs no budget, so a timeline never waits for another.
    pub async fn next<F>(&mut self, pack: impl Fn(Stretch) -> F) -> Result<Option<T>, BackupError>
    where
        F: Future<Output = Result<T, BackupError>> + Send + 'static,
    {
        while self.started.len() <= READ_AHEAD_SEGMENTS
            && let Some(&stretch) = self.waiting.front()
        {
            let bytes = u32::try_from(stretch.end.0 - stretch.begin.0).unwrap_or(u32::MAX);
            let reserve = || self.budget.clone().try_acquire_many_owned(bytes);
            let Ok(permit) = (!self.started.is_empty()).then(reserve).transpose() else {
                break;
            };
            let packing = pack(stretch);
            self.started
                .push_back(tokio::spawn(async move { (packing.await, permit) }));
            self.waiting.pop_front();
        }
        match self.started.pop_front() {
            Some(first) => first.await?.0.map(Some),
            None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;

    const SEGMENT: u64 = 16 << 20;
    const ROUND_TRIP: Duration = Duration::from_millis(30);

    /// The first batch of `whole` segments and a part.
    fn first_batch(whole: u64, archived: &[WalObject], corrupt: u64) -> Result<Vec<Stretch>, BackupError> {
        let commit = Lsn(whole * SEGMENT + 8);
        batch(Lsn(0)..commit, archived, BATCH_SEGMENTS, |begin| {
            let end = Some(Lsn(begin.0 + SEGMENT)).filter(|end| *end <= commit);
            match begin.0 == corrupt * SEGMENT {
                true => Err(BackupError::NotWal(String::new())),
                false => Ok(Segment { begin, end }),
            }
        })
    }

    #[test]
    fn a_batch_ends_before_a_part_an_archived_segment_or_corrupt_wal() {
        let third = WalObject {
            begin: Lsn(2 * SEGMENT),
            end: Lsn(3 * SEGMENT),
            term: Default::default(),
            node: Default::default(),
            whole: true,
        };
        assert_eq!(first_batch(90, &[], 99).unwrap().len(), BATCH_SEGMENTS);
        assert_eq!(first_batch(5, &[], 99).unwrap().len(), 5);
        assert_eq!(first_batch(5, &[third], 99).unwrap().len(), 2);
        assert_eq!(first_batch(5, &[], 3).unwrap().len(), 3);
        assert!(!first_batch(0, &[], 99).unwrap()[0].whole);
        first_batch(5, &[], 0).unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn a_segment_costs_one_round_trip_in_order_and_within_the_budget() {
        // Packing takes three round trips and one in turn, so later segments finish first.
        for (bytes, most_ahead, round_trips) in
            [(0, 0, 96), (SEGMENT as usize, 1, 80), (READ_AHEAD_BYTES, 3, 35)]
        {
            let budget = Arc::new(Semaphore::new(bytes));
            let mut packer = Packer::new(first_batch(32, &[], 99).unwrap(), budget.clone());
            let (began, started, mut uploaded) = (Instant::now(), Cell::new(0), 0);
            let pack = |stretch: Stretch| {
                started.set(started.get() + 1);
                let number = stretch.begin.0 / SEGMENT;
                async move {
                    sleep(ROUND_TRIP * [3, 1][number as usize % 2]).await;
                    Ok(number)
                }
            };
            while let Some(number) = packer.next(pack).await.unwrap() {
                assert_eq!(number, uploaded);
                sleep(ROUND_TRIP).await;
                uploaded += 1;
                assert!(started.get() - uploaded <= most_ahead);
            }
            assert_eq!((uploaded, began.elapsed()), (32, ROUND_TRIP * round_trips));
            assert_eq!(budget.available_permits(), bytes);
        }
    }
}
