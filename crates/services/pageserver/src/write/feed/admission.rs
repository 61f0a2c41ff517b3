//! Keeps a feed within the node's memory budget.
//!
//! A batch is ingested only when the write buffers have room. The buffers of a busy connection take megabytes too, so it
//! needs a reservation, and busy feeds take turns when there are too few. A quiet feed needs none: it has a small window,
//! and ends at its first large batch.

use std::time::Duration;

use lakebed_types::Lsn;
use tokio::time::Instant;

use crate::memory::{Demand, MIB, Memory, Reservation};
use crate::timeline::Timeline;

/// Flow-control windows with and without a reservation.
const BUSY_WINDOW: u32 = 4 << 20;
pub(super) const QUIET_WINDOW: u32 = 64 << 10;
/// The window, and a batch of a megabyte as it is received, decoded and ingested.
const BUSY_BYTES: usize = BUSY_WINDOW as usize + 4 * MIB;
/// A larger batch or backlog makes a feed busy.
const QUIET_BYTES: usize = 128 << 10;
/// How long a busy feed keeps a reservation that another one wants.
const TURN: Duration = Duration::from_secs(1);
/// The same for a feed that has caught up and receives nothing.
const UNUSED_TURN: Duration = Duration::from_millis(100);
/// How long a connection waits for room before it frees its buffers.
const CONNECTED_WAIT: Duration = Duration::from_secs(2);
/// One timeline's write buffers are limited to this many full memtables.
const MAX_TABLES: usize = 4;

/// The state of a feed between two dormant periods.
pub(super) struct Admission<'a> {
    timeline: &'a Timeline,
    max_bytes: usize,
    /// The highest known commit LSN.
    commit: Lsn,
    /// A read is waiting for WAL, at most up to here.
    awaited: Lsn,
    last_batch_bytes: usize,
    reservation: Option<(Reservation, Instant)>,
}

impl<'a> Admission<'a> {
    pub fn new(timeline: &'a Timeline, flush_bytes: usize, commit: Lsn) -> Self {
        Admission {
            timeline,
            max_bytes: flush_bytes.saturating_mul(MAX_TABLES),
            commit,
            awaited: Lsn::INVALID,
            last_batch_bytes: 0,
            reservation: None,
        }
    }

    fn memory(&self) -> &'a Memory {
        self.timeline.account().memory()
    }

    fn demand(&self) -> Demand {
        let last = self.timeline.last_record();
        Demand {
            backlog: usize::try_from(self.commit.0.saturating_sub(last.0)).unwrap_or(usize::MAX),
            awaited: self.awaited > last,
        }
    }

    fn has_room(&self) -> bool {
        self.timeline.memory_bytes() <= self.max_bytes && self.timeline.account().admits(self.demand())
    }

    async fn room(&mut self) {
        let mut overdue = Instant::now() + CONNECTED_WAIT;
        loop {
            let freed = self.memory().freed();
            if self.has_room() {
                return;
            }
            tokio::select! {
                () = freed => {}
                () = self.timeline.complaint() => {
                    // The commit LSN may be unknown.
                    self.awaited = self.commit.max(Lsn(self.timeline.last_record().0 + 1));
                }
                () = tokio::time::sleep_until(overdue) => {
                    // The larger timelines may be unable to flush.
                    self.timeline.account().select();
                    overdue = Instant::now() + CONNECTED_WAIT;
                }
            }
        }
    }

    /// Waits until the feed may connect, and returns its window.
    pub async fn connect(&mut self) -> u32 {
        let _waiting = self.memory().feeds_waiting.enter();
        self.room().await;
        let (pool, owner) = (&self.memory().feeds, self.timeline.identity.owner());
        let mut reservation = pool.try_reserve(owner, BUSY_BYTES);
        if reservation.is_none() && self.demand().backlog.max(self.last_batch_bytes) > QUIET_BYTES {
            // A waiting read skips the queue if one batch can serve it.
            tokio::select! {
                reserved = pool.reserve(owner, BUSY_BYTES) => reservation = Some(reserved),
                () = self.timeline.complaint(), if self.demand().backlog <= MIB => {}
            }
        }
        self.reservation = reservation.map(|reserved| (reserved, Instant::now()));
        self.reservation.as_ref().map_or(QUIET_WINDOW, |_| BUSY_WINDOW)
    }

    pub fn disconnected(&mut self) {
        self.reservation = None;
    }

    /// Whether a batch may be ingested now. If not, the connection must end.
    pub async fn admit(&mut self, batch_bytes: usize, commit: Lsn) -> bool {
        (self.last_batch_bytes, self.commit) = (batch_bytes, self.commit.max(commit));
        if batch_bytes == 0 || self.has_room() {
            return true;
        }
        let _waiting = self.memory().feeds_waiting.enter();
        !self.must_disconnect() && tokio::time::timeout(CONNECTED_WAIT, self.room()).await.is_ok()
    }

    /// Returns when a connection that is waiting for new WAL must end, because another feed needs its reservation.
    pub async fn preempted(&mut self) {
        if self.reservation.is_none() || self.demand().backlog > 0 {
            return std::future::pending().await;
        }
        self.memory().feeds.contended().await;
        tokio::time::sleep(UNUSED_TURN).await;
        self.last_batch_bytes = 0;
    }

    /// Whether the connection must end to free its buffers.
    pub fn must_disconnect(&self) -> bool {
        match &self.reservation {
            None => self.last_batch_bytes > QUIET_BYTES,
            // One long record has enlarged the buffers.
            Some(_) if self.last_batch_bytes > BUSY_BYTES => true,
            Some((_, since)) => {
                let is_quiet = self.demand().backlog == 0 && self.last_batch_bytes <= QUIET_BYTES;
                self.memory().feeds.is_contended() && (is_quiet || since.elapsed() >= TURN)
            }
        }
    }
}
