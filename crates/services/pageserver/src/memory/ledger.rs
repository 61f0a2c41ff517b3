//! Decides which timelines flush to free memory, and which may ingest. It has no I/O and no clock.
//!
//! | Write buffers, of their limit | Effect |
//! |---|---|
//! | Over a half | The largest are flushed. |
//! | Over three quarters | Only timelines that need little, or have nothing to flush, ingest. |
//! | Over seven eighths | Only timelines that need little ingest. |

use std::collections::{BTreeSet, HashMap};

/// Bytes in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    /// A flush frees these.
    pub buffered: usize,
    pub metadata: usize,
}

/// What a timeline wants to ingest.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand {
    /// Committed WAL that it lacks.
    pub backlog: usize,
    /// A read is waiting for it.
    pub awaited: bool,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    capacity: usize,
    accounts: HashMap<u64, Usage>,
    total: Usage,
    /// The accounts that are not selected for a flush, by their buffered bytes.
    candidates: BTreeSet<(usize, u64)>,
    /// Buffered bytes of the others.
    selected: usize,
}

impl Ledger {
    pub fn new(capacity: usize) -> Ledger {
        Ledger {
            capacity,
            ..Ledger::default()
        }
    }

    pub fn total(&self) -> Usage {
        self.total
    }

    /// The limit on write buffers. Metadata cannot be evicted, so it must not be able to stop ingest.
    fn limit(&self) -> usize {
        self.capacity
            .saturating_sub(self.total.metadata)
            .max(self.capacity / 4)
    }

    pub fn set(&mut self, id: u64, usage: Usage) {
        let known = self.accounts.insert(id, usage);
        let old = known.unwrap_or_default();
        self.total.buffered = self.total.buffered - old.buffered + usage.buffered;
        self.total.metadata = self.total.metadata - old.metadata + usage.metadata;
        if known.is_none() || self.candidates.remove(&(old.buffered, id)) {
            self.candidates.insert((usage.buffered, id));
        } else {
            self.selected = self.selected - old.buffered + usage.buffered;
        }
    }

    pub fn remove(&mut self, id: u64) {
        self.set(id, Usage::default());
        self.accounts.remove(&id);
        self.candidates.remove(&(0, id));
    }

    /// The next timeline that must flush. Earlier ones may never succeed, so the others get half of what those leave.
    pub fn select_for_flush(&mut self) -> Option<u64> {
        if self.total.buffered - self.selected <= self.limit().saturating_sub(self.selected) / 2 {
            return None;
        }
        let (bytes, id) = self.candidates.pop_last()?;
        self.selected += bytes;
        Some(id)
    }

    pub fn deselect(&mut self, id: u64) {
        if let Some(usage) = self.accounts.get(&id)
            && self.candidates.insert((usage.buffered, id))
        {
            self.selected -= usage.buffered;
        }
    }

    pub fn has_spare_room(&self) -> bool {
        self.total.buffered < self.limit() / 4 * 3
    }

    /// Whether a timeline may ingest one batch, of any size: a record cannot be divided.
    pub fn admits(&self, id: u64, demand: Demand) -> bool {
        let own = self.accounts.get(&id).map_or(0, |usage| usage.buffered);
        let free = self.limit().saturating_sub(self.total.buffered);
        let allowance = free / if demand.awaited { 2 } else { 16 };
        self.has_spare_room()
            || (own == 0 && free > self.limit() / 8)
            || own.saturating_add(demand.backlog) < allowance
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MIB;

    const CAPACITY: usize = 256 * MIB;

    fn ingest(ledger: &mut Ledger, id: u64, backlog: usize, awaited: bool) -> bool {
        let mut usage = ledger.accounts.get(&id).copied().unwrap_or_default();
        usage.buffered += backlog.min(MIB);
        let admitted = ledger.admits(id, Demand { backlog, awaited });
        if admitted {
            ledger.set(id, usage);
        }
        admitted
    }

    #[test]
    fn heavy_writers_leave_room_for_a_quiet_one_during_an_outage() {
        for writers in [1, 30, 3000] {
            let mut ledger = Ledger::new(CAPACITY);
            for id in (1..=writers).cycle().take(10_000) {
                ingest(&mut ledger, id, 100 * MIB, true);
            }
            assert!((0..100).all(|_| ingest(&mut ledger, 0, 8192, false)));
            assert!(!ingest(&mut ledger, 0, 8 * MIB, false) && ingest(&mut ledger, 0, 8 * MIB, true));
            assert!(ledger.total().buffered <= CAPACITY);
        }
    }

    #[test]
    fn ingest_continues_beside_excess_metadata_and_a_timeline_that_cannot_flush() {
        for (seed, buffered, metadata) in [(1_u64, 0, 0), (2, 0, 9 * CAPACITY), (3, CAPACITY / 3, 0)] {
            let (mut ledger, mut random) = (Ledger::new(CAPACITY), seed);
            ledger.set(0, Usage { buffered, metadata });
            for _ in 0..5000 {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                assert!(
                    ingest(&mut ledger, 1 + (random >> 59), CAPACITY, false),
                    "seed {seed}"
                );
                while let Some(id) = ledger.select_for_flush().filter(|id| *id != 0) {
                    let size = ledger.accounts[&id].buffered;
                    assert!(ledger.candidates.iter().all(|(other, _)| *other <= size));
                    ledger.set(id, Usage::default());
                    ledger.deselect(id);
                }
                assert!(ledger.total().buffered <= if metadata > 0 { CAPACITY / 4 } else { CAPACITY });
            }
            (0..=32).for_each(|id| ledger.remove(id));
            assert_eq!((ledger.total(), ledger.selected), (Usage::default(), 0));
            assert!(ledger.candidates.is_empty());
        }
    }
}
