//! Decides how much of its host a compute with a range of sizes reserves.
//!
//! Its limits stay at the top of the range, so no burst waits for this. Time is counted in samples, so a lost one changes nothing.
#![forbid(unsafe_code)]

use std::cmp::Ordering;
use std::collections::VecDeque;

/// Thousandths of a processor, and bytes of memory.
pub type Amounts = [u64; 2];

/// Sizes are multiples of these.
const STEPS: Amounts = [250, 256 << 20];
/// The percentage of a size that demand may fill.
const FILL: Amounts = [90, 75];
/// A size falls to the peak of so many samples: five minutes.
const WINDOW: usize = 60;
/// The samples for which growth is refused before a compute has outgrown its host.
const PATIENCE: u32 = 6;
/// On a full host, a compute gives up the part of its size that it has not needed for so many samples.
const RECENT: usize = 4;
/// Shared buffers are due for a change once they have been off by this factor for so many samples: 15 minutes.
const BUFFER_FACTOR: u64 = 4;
const BUFFER_SAMPLES: u32 = 180;
/// The samples from one maintenance window to the next.
const DAY: u32 = 17_280;

/// One sample of a compute.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Demand {
    /// Thousandths of a processor that it has used or waited for.
    pub cpu_millis: u64,
    /// The memory of its processes.
    pub private_bytes: u64,
    /// Its shared memory, which is mostly buffers.
    pub shared_bytes: u64,
    /// The pages that it reads repeatedly from its files.
    pub working_set_bytes: u64,
}

/// The largest need that has called for a handover, for as long as it counts.
#[derive(Clone, Copy, Debug, Default)]
struct Due(Option<(Amounts, u32)>);

impl Due {
    /// Takes a sample. A need counts for `horizon` samples after it has ended.
    fn advance(&mut self, need: Option<Amounts>, horizon: u32) {
        let aged = self.0.map(|(known, age)| (known, age + 1));
        let kept = aged.filter(|(_, age)| *age <= horizon);
        let known = kept.map_or([0; 2], |(known, _)| known);
        self.0 = need.map(|need| (larger(known, need), 0)).or(kept);
    }

    fn need(self) -> Option<Amounts> {
        self.0.map(|(need, _)| need)
    }
}

fn larger(one: Amounts, other: Amounts) -> Amounts {
    [0, 1].map(|part| one[part].max(other[part]))
}

/// The size of one compute.
#[derive(Clone, Debug, Default)]
pub struct Sizer {
    bottom: Amounts,
    top: Amounts,
    /// The sizes that the last samples call for, newest first.
    needs: VecDeque<Amounts>,
    wanted: Amounts,
    granted: Amounts,
    refusals: u32,
    /// The samples for which a handover may have to wait.
    horizon: u32,
    may_move: bool,
    more_room: Due,
    more_buffers: Due,
    /// The memory for which its buffers were derived, if they were.
    buffers_for: Option<u64>,
    /// The memory that the last two samples call for without the buffers.
    unbuffered: [u64; 2],
    /// In which direction the buffers are off, and for how many samples.
    misfit: Option<(Ordering, u32)>,
}

impl Sizer {
    /// For a compute whose shared buffers were derived from this much memory, or are none of our business.
    pub fn new(buffers_for: Option<u64>) -> Sizer {
        Sizer {
            buffers_for,
            ..Sizer::default()
        }
    }

    /// Keeps the size for the compute that has taken over on the same host.
    pub fn restart(&mut self, buffers_for: Option<u64>) {
        (self.buffers_for, self.misfit, self.more_buffers) = (buffers_for, None, Due::default());
    }

    /// A maintenance window is usually in a lull. So with one, the peak of the last day decides on handovers.
    pub fn set_window(&mut self, has_window: bool, may_move: bool) {
        (self.horizon, self.may_move) = (if has_window { DAY } else { 0 }, may_move);
    }

    /// Takes effect at once.
    pub fn set_range(&mut self, bottom: Amounts, top: Amounts) {
        (self.bottom, self.top) = (bottom, larger(bottom, top));
        self.wanted = [0, 1].map(|part| self.within(part, self.wanted[part]));
        self.granted = [0, 1].map(|part| self.within(part, self.granted[part]));
    }

    fn within(&self, part: usize, amount: u64) -> u64 {
        amount.clamp(self.bottom[part], self.top[part])
    }

    fn size_for(&self, part: usize, demand: u64) -> u64 {
        let exact = demand.saturating_mul(100) / FILL[part];
        match exact <= self.bottom[part] {
            true => self.bottom[part],
            false => self.within(part, exact.next_multiple_of(STEPS[part])),
        }
    }

    /// A size rises to what two samples in a row call for. A single one can only keep it from falling.
    pub fn observe(&mut self, demand: Demand) {
        let unbuffered = demand.private_bytes.saturating_add(demand.working_set_bytes);
        let need = [
            self.size_for(0, demand.cpu_millis),
            self.size_for(1, unbuffered.saturating_add(demand.shared_bytes)),
        ];
        let before = self.needs.front().copied().unwrap_or_default();
        self.needs.push_front(need);
        self.needs.truncate(WINDOW);
        self.wanted = [0, 1].map(|part| {
            let confirmed = need[part].min(before[part]);
            self.within(part, self.needed(part, WINDOW).max(confirmed))
        });
        self.unbuffered = [self.size_for(1, unbuffered), self.unbuffered[0]];
        let [last, _] = self.unbuffered;
        self.misfit = self.buffers_for.and_then(|present| {
            let direction = last.cmp(&present);
            let lasted = self.misfit.filter(|(known, _)| *known == direction);
            let is_off = last.max(present) / BUFFER_FACTOR >= last.min(present);
            is_off.then(|| (direction, lasted.map_or(0, |(_, count)| count).saturating_add(1)))
        });
        let is_due = self.has_been(Ordering::Greater, BUFFER_SAMPLES);
        let need = is_due.then(|| [0, self.confirmed_unbuffered()]);
        self.more_buffers.advance(need, self.horizon);
    }

    /// As much of the wanted size as one of the last samples has called for.
    fn needed(&self, part: usize, samples: usize) -> u64 {
        let needs = self.needs.iter().take(samples).map(|need| need[part]);
        needs.fold(0, u64::max).min(self.wanted[part])
    }

    fn confirmed_unbuffered(&self) -> u64 {
        self.unbuffered[0].min(self.unbuffered[1])
    }

    /// Whether the demand has differed much from the buffers, in this direction and for so many samples.
    fn has_been(&self, direction: Ordering, samples: u32) -> bool {
        self.misfit
            .is_some_and(|(known, count)| known == direction && count >= samples)
    }

    /// The size that its demand calls for.
    pub fn wanted(&self) -> Amounts {
        self.wanted
    }

    /// The part of that for which its host has room.
    pub fn granted(&self) -> Amounts {
        self.granted
    }

    /// The size for which it should move to a host with more room.
    pub fn outgrown(&self) -> Option<Amounts> {
        let need = larger(self.more_room.need()?, self.wanted);
        let need = [0, 1].map(|part| self.within(part, need[part]));
        (need != self.granted).then_some(need)
    }

    /// Whether other shared buffers are worth a handover.
    pub fn needs_buffers(&self) -> bool {
        self.more_buffers.need().is_some() || self.has_been(Ordering::Less, BUFFER_SAMPLES.max(self.horizon))
    }

    /// The memory from which its next start derives the buffers. Their hits are invisible, so only a long lull shrinks them.
    pub fn next_buffers_for(&self) -> u64 {
        let present = self.buffers_for.filter(|_| !self.needs_buffers());
        let least = self.more_buffers.need().map(|need| need[1]).or(present);
        self.within(1, self.confirmed_unbuffered().max(least.unwrap_or(0)))
    }
}

/// Divides the `room` that a host's other computes leave. Each gets the bottom of its range, for which the controllers have made room.
///
/// The rest goes first to those that have and use it, so that one compute's growth does not make another move. What is left of
/// a past burst comes last.
pub fn grant(room: Amounts, computes: &mut [&mut Sizer]) {
    for (part, room) in room.into_iter().enumerate() {
        let bottoms = computes.iter().map(|it| it.bottom[part]);
        let mut left = bottoms.fold(room, u64::saturating_sub);
        let mut give = |has: &mut u64, wanted: u64| {
            let more = wanted.saturating_sub(*has).min(left);
            (*has, left) = (*has + more, left - more);
        };
        for it in computes.iter_mut() {
            let needed = it.needed(part, RECENT);
            let had = std::mem::replace(&mut it.granted[part], it.bottom[part]);
            give(&mut it.granted[part], had.min(needed));
        }
        for it in computes.iter_mut() {
            let needed = it.needed(part, RECENT);
            give(&mut it.granted[part], needed);
        }
        for it in computes.iter_mut() {
            give(&mut it.granted[part], it.wanted[part]);
        }
    }
    for it in computes {
        // A size outlasts its burst, which is no reason to move.
        let is_short = (0..2).any(|part| it.granted[part] < it.needed(part, 1));
        it.refusals = u32::from(is_short) * it.refusals.saturating_add(1);
        let need = (it.refusals > PATIENCE).then_some(it.wanted);
        it.more_room.advance(need, u32::from(it.may_move) * it.horizon);
    }
}

#[cfg(test)]
mod tests;
