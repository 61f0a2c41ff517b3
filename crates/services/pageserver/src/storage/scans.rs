//! Recognises scans among the page reads of one timeline of a shard, so that they can fetch large ranges.
//!
//! It follows block numbers, not file offsets, so a scan keeps its length from one layer to the next. A shard sees only
//! some stripes of a relation. Within one, a page extends a run if it is read for the first time, close to a page just
//! before. Direction does not matter, and retries do not count.

use std::collections::VecDeque;

use lakebed_types::shard::STRIPE_BLOCKS;
use lakebed_types::{PageKey, RelTag};

/// Stripes that are remembered.
const STRIPES: usize = 64;
/// A stripe is forgotten after this many ticks, so that later point reads of it fetch little.
const LIFETIME_TICKS: u64 = 30;
/// Random reads of a whole stripe make a run of about 14 pages by chance.
const SHORTEST_RUN: u64 = 32;
/// A scan may advance by this many blocks at a time.
const STRIDE: u32 = 4;
/// Parallel workers that can take turns within one stripe.
const WORKERS: usize = 4;
/// A scan may pass this many stripes of other shards.
const GAP_STRIPES: u32 = 256;

/// The stripes that were read last, newest first.
#[derive(Debug, Default)]
pub(crate) struct Scans(VecDeque<Stripe>);

#[derive(Debug)]
struct Stripe {
    rel: RelTag,
    number: u32,
    expires: u64,
    read: [bool; STRIPE_BLOCKS as usize],
    /// The last blocks that were read for the first time, newest first.
    latest: [u32; WORKERS],
    run: u64,
    /// The length of the scan that entered it.
    before: u64,
}

impl Scans {
    /// Records a read. Returns how many pages its scan has read, or 0 for a point read.
    pub fn note(&mut self, key: &PageKey, tick: u64) -> u64 {
        let PageKey::Rel { rel, block } = *key else {
            return 0;
        };
        let is_its = |stripe: &Stripe| {
            stripe.number == block / STRIPE_BLOCKS && stripe.rel == rel && tick < stripe.expires
        };
        match self.0.iter().position(is_its) {
            Some(0) => {}
            found => {
                let stripe = found.and_then(|at| self.0.remove(at));
                let stripe = stripe.unwrap_or_else(|| self.enter(rel, block, tick));
                self.0.truncate(STRIPES - 1);
                self.0.push_front(stripe);
            }
        }
        self.0[0].note(block)
    }

    fn enter(&self, rel: RelTag, block: u32, tick: u64) -> Stripe {
        let number = block / STRIPE_BLOCKS;
        let scanned = self.0.iter().filter(|other| {
            other.run >= SHORTEST_RUN
                && other.rel == rel
                && other.number.abs_diff(number) <= GAP_STRIPES
                && tick < other.expires
        });
        Stripe {
            rel,
            number,
            expires: tick + LIFETIME_TICKS,
            read: [false; STRIPE_BLOCKS as usize],
            latest: [block; WORKERS],
            run: 0,
            before: scanned.map(|other| other.before + other.run).max().unwrap_or(0),
        }
    }
}

impl Stripe {
    fn note(&mut self, block: u32) -> u64 {
        let offset = block % STRIPE_BLOCKS;
        if !std::mem::replace(&mut self.read[offset as usize], true) {
            let is_near = self.latest[0].abs_diff(block) <= STRIDE
                || self.latest.iter().any(|other| other.abs_diff(block) == 1);
            self.run += u64::from(is_near);
            self.latest.rotate_right(1);
            self.latest[0] = block;
        }
        // A run from the stripe's edge continues a scan from its first page on.
        let is_from_edge = u64::from(offset.min(STRIPE_BLOCKS - 1 - offset)) < self.run;
        match self.run >= SHORTEST_RUN || is_from_edge && self.before > 0 {
            true => self.before + self.run,
            false => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use lakebed_types::{ForkNumber, ShardCount, ShardIdentity};

    use super::*;

    const BLOCKS: u32 = 1 << 15;

    /// The percentage of one of four shards' reads that belong to a scan of at least `pages`.
    fn recognised(scans: &mut Scans, tick: u64, pages: u64, block: impl Fn(u32) -> u32) -> usize {
        let rel = RelTag {
            spcnode: 1663,
            dbnode: 5,
            relnode: 16_384,
            fork: ForkNumber::Main,
        };
        let shard = ShardIdentity::new(1, ShardCount::new(4).unwrap()).unwrap();
        let keys = (0..BLOCKS).map(|n| PageKey::Rel { rel, block: block(n) });
        let runs: Vec<u64> = keys
            .filter(|key| shard.owns(key))
            .map(|key| scans.note(&key, tick))
            .collect();
        runs.iter().filter(|run| **run >= pages).count() * 100 / runs.len()
    }

    #[test]
    fn scans_of_any_shape_are_told_from_point_reads() {
        let (mut scans, mut tick) = (Scans::default(), 0);
        let shapes: [fn(u32) -> u32; 4] = [
            |n| n,
            |n| BLOCKS - 1 - n,
            // Four workers, with long and with short ranges.
            |n| n % 4 * (BLOCKS / 4) + n / 4,
            |n| n / 64 * 64 + n % 4 * 16 + n % 64 / 4,
        ];
        for (number, shape) in shapes.into_iter().enumerate() {
            let percent = recognised(&mut scans, tick, 256, shape);
            assert!(percent >= 80, "shape {number}: {percent} %");
            tick += LIFETIME_TICKS;
        }
        let random = |n: u32| crc32c::crc32c(&n.wrapping_mul(0x9e37_79b9).to_le_bytes()) % BLOCKS;
        assert_eq!(recognised(&mut scans, tick, 1, random), 0);
    }
}
