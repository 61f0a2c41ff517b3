//! Estimates how many pages Postgres has read twice within ten minutes. A single scan adds nothing.
//!
//! Each level follows a hashed fraction of all pages, a quarter of the previous level's. The first that has room gives the estimate.
//! A race can lose or repeat an entry, which costs only accuracy.

use core::ops::Range;
use core::sync::atomic::{AtomicU32, Ordering::Relaxed};
use core::time::Duration;

use crate::PAGE_SIZE;

/// The unit in which entries age.
pub const TICK: Duration = Duration::from_secs(40);

/// An entry has its page's tag, whether that was read again, and the ticks that it has left. 0 is free.
const LIFE: u32 = 15;
const REUSED: u32 = 16;
const TAG: u32 = !(LIFE | REUSED);

/// The first level has one page in 32. The last is half full with 512 GiB.
const FIRST_BITS: u32 = 5;
const LEVELS: usize = 6;
const BUCKETS: usize = 512;
const WAYS: usize = 8;

/// The sample of one compute.
#[repr(C, align(64))]
#[derive(Debug)]
pub struct WorkingSet([[[AtomicU32; WAYS]; BUCKETS]; LEVELS]);

fn bits(level: usize) -> u32 {
    FIRST_BITS + 2 * level as u32
}

fn hash(slot: u32, block: u32) -> u64 {
    let key = (u64::from(slot) << 32 | u64::from(block)).wrapping_add(1);
    let mixed = key.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ mixed >> 32).wrapping_mul(0xd6e8_feb8_6659_fd93)
}

impl WorkingSet {
    /// Notes a read of the file that has this slot.
    #[inline]
    pub fn note(&self, slot: u32, blocks: Range<u32>) {
        for block in blocks {
            let hash = hash(slot, block);
            if hash.leading_zeros() >= FIRST_BITS {
                self.sample(hash);
            }
        }
    }

    #[cold]
    fn sample(&self, hash: u64) {
        let tag = hash as u32 & TAG;
        for level in (0..LEVELS).take_while(|level| hash.leading_zeros() >= bits(*level)) {
            let bucket = &self.0[level][(hash >> 32) as usize % BUCKETS];
            let has_it = |entry: u32| entry != 0 && entry & TAG == tag;
            if let Some(own) = bucket.iter().find(|entry| has_it(entry.load(Relaxed))) {
                // A needless write would take the cache line from other processes.
                if own.load(Relaxed) != tag | REUSED | LIFE {
                    own.store(tag | REUSED | LIFE, Relaxed);
                }
            } else if let Some(free) = bucket.iter().find(|entry| entry.load(Relaxed) == 0) {
                free.store(tag | LIFE, Relaxed);
            }
        }
    }

    /// Lets so many [ticks](TICK) pass.
    pub fn age(&self, ticks: u32) {
        let older = |entry: u32| (entry != 0).then(|| if entry & LIFE > ticks { entry - ticks } else { 0 });
        for entry in self.0.as_flattened().as_flattened() {
            let _ = entry.fetch_update(Relaxed, Relaxed, older);
        }
    }

    /// The estimate. A crowded level has missed pages, so it gives only a lower bound.
    pub fn bytes(&self) -> u64 {
        let mut pages = 0;
        for (level, buckets) in self.0.iter().enumerate() {
            let entries = buckets.as_flattened().iter().map(|entry| entry.load(Relaxed));
            let reused = entries.clone().filter(|entry| entry & REUSED != 0).count();
            pages = pages.max((reused as u64) << bits(level));
            if entries.filter(|entry| *entry != 0).count() <= BUCKETS * WAYS / 2 {
                break;
            }
        }
        pages * PAGE_SIZE as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_that_are_read_again_count_for_ten_minutes_and_a_scan_does_not() {
        // In MiB: the working set, and the scans before and after it.
        for (hot, before, after) in [(64, 0, 0), (512, 2048, 0), (1024, 0, 8192), (20_000, 0, 20_000)] {
            let region = crate::region::tests::region(1, 8);
            let sample = region.working_set();
            let read = |first_slot: u32, mib: u32| {
                (0..mib / 32).for_each(|file| sample.note(first_slot + file, 0..4096));
            };
            read(10_000, before);
            read(0, hot);
            assert_eq!(sample.bytes(), 0);
            sample.age(LIFE - 1);
            read(0, hot);
            read(20_000, after);
            let ratio = sample.bytes() as f64 / (u64::from(hot) << 20) as f64;
            assert!((0.8..1.2).contains(&ratio), "{hot} MiB: {ratio}");
            sample.age(LIFE - 1);
            assert!(sample.bytes() > 0);
            sample.age(1);
            assert_eq!(sample.bytes(), 0);
        }
    }
}
