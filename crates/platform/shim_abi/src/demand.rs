//! Decides which blocks to fetch before Postgres reads them.
//!
//! One rule serves every plan: **when the blocks used in the region on one side of a read have cost as much as fetching that
//! region would, fetch as large a region on the other side.** The region doubles for as long as that holds.
//!
//! The [words](crate::word) are the only state, so all processes count together, and eviction forgets. The rule runs when a block is
//! first used. After a miss, each used block counts at the [cost of a miss](MissCost). After a hit on a block that was fetched ahead,
//! it counts at the lowest cost, so a scan stays ahead of itself and sparse reads do not spread.

use core::ops::Range;
use core::time::Duration;

use crate::word::{State, Word};

/// Sizes of a region, in blocks.
const REGIONS: [u32; 6] = [32, 64, 128, 256, 512, 1024];
/// Most blocks fetched on one side of a read, 4 MiB. Point reads of other sessions may queue behind them.
const MOST_AHEAD: u32 = 512;
/// Fewer used blocks in a region may be chance.
const FEWEST_USED: u32 = 4;
/// A hit applies the rule only at multiples of this block number, which saves most of the counting.
const HIT_INTERVAL: u32 = 16;
/// Estimates of what a miss and a page of a batch cost beyond the pageserver's best response time. On one host, the totals
/// are about 400 and 25 microseconds.
const LOCAL_REQUEST: Duration = Duration::from_micros(360);
const LOCAL_PAGE: Duration = Duration::from_micros(10);

/// The cost of a miss, in pages of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissCost(u32);

impl MissCost {
    /// Half of a region must be in use, and only one block is fetched for two used ones. This applies when an unneeded page
    /// would displace a needed one.
    pub const LOWEST: MissCost = MissCost(2);
    /// With pageservers on the same host.
    pub const NEARBY: MissCost = MissCost(16);
    const HIGHEST: MissCost = MissCost(64);

    /// The nearest valid cost.
    pub fn new(pages: u32) -> MissCost {
        MissCost(pages.clamp(MissCost::LOWEST.0, MissCost::HIGHEST.0))
    }

    /// From the pageservers' response times. Distance raises it, and a slow link lowers it.
    pub fn measured(request: Duration, page_in_batch: Duration) -> MissCost {
        let miss = request.saturating_add(LOCAL_REQUEST);
        MissCost::new(miss.div_duration_f64(page_in_batch.saturating_add(LOCAL_PAGE)) as u32)
    }

    /// As a number.
    pub fn pages(self) -> u32 {
        self.0
    }
}

/// The blocks to fetch after and before a `read` that is about to happen. Either range may be empty or include local blocks.
///
/// `word` is called only for blocks below `blocks`.
pub fn around(
    read: Range<u32>,
    blocks: u32,
    word: impl Fn(u32) -> Word,
    miss_cost: impl FnOnce() -> MissCost,
) -> Option<[Range<u32>; 2]> {
    let (first, end) = (read.start, read.end.min(blocks));
    let is_first_hit = |block: u32| {
        block.is_multiple_of(HIT_INTERVAL) && (word(block).is_unread() || word(block).state() == State::Busy)
    };
    let is_miss = (first..end).any(|block| word(block).state() == State::Absent);
    if !is_miss && !(first..end).any(is_first_hit) {
        return None;
    }
    let (used, cost) = (|block| read.contains(&block) || is_used(word(block)), miss_cost());
    // Both counts start at the read's last block, because a read of several blocks ascends.
    let after = paid_blocks((0..end).rev().map(used), cost, is_miss);
    let before = paid_blocks((end - 1..blocks).map(used), cost, is_miss);
    // The far ends advance in steps, so that requests are few and large.
    let step = |ahead: u32| (ahead / 3).next_power_of_two().min(MOST_AHEAD / 4);
    Some([
        end..((end + after) / step(after) * step(after)).min(blocks),
        first.saturating_sub(before).next_multiple_of(step(before))..first,
    ])
}

/// Whether [`around`] would count for nothing, as in a kept file. A gap between two samples causes a miss, which applies the rule.
pub fn seems_local(read: Range<u32>, blocks: u32, word: impl Fn(u32) -> Word) -> bool {
    let reach = read.start.saturating_sub(MOST_AHEAD)..(read.end + MOST_AHEAD).min(blocks);
    let samples = reach.clone().step_by(HIT_INTERVAL as usize).chain(reach.last());
    read.start.next_multiple_of(HIT_INTERVAL) < read.end
        && (read.start..read.end.min(blocks))
            .chain(samples)
            .all(|block| word(block).state() != State::Absent)
}

/// A word of zero may lie beyond the end of the file.
#[inline]
fn is_used(word: Word) -> bool {
    word.state() == State::Present && !word.is_unread() && word.bits() != 0
}

/// How many blocks the used ones pay for. `used` leads away from the read.
fn paid_blocks(mut used: impl Iterator<Item = bool>, cost: MissCost, is_miss: bool) -> u32 {
    let weight = if is_miss { cost } else { MissCost::LOWEST };
    let (mut paid, mut seen, mut count) = (0, 0, 0);
    for region in REGIONS {
        let further = used.by_ref().take((region - seen) as usize);
        count += further.map(u32::from).sum::<u32>();
        seen = region;
        if count * weight.0 < region {
            break;
        }
        if count >= FEWEST_USED {
            paid = if cost == MissCost::LOWEST {
                count / 2
            } else {
                region
            };
        }
    }
    paid.min(MOST_AHEAD)
}

#[cfg(test)]
pub(crate) mod tests;
