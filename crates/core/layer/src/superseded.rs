//! Until which LSN the values of a history layer can be read.
//!
//! A version is read from its own LSN until the next self-contained version, or until its page is dropped. If compaction kept it
//! only for a branch point or lease, it is read up to that LSN. Few steps are stored: the later of two small neighbours stands for
//! both, so no value counts as superseded too early. Reads and expiry rely on that.

use lakebed_types::Lsn;
use serde::{Deserialize, Serialize};

use crate::ReadPoints;

/// Steps that are kept.
const MOST: usize = 16;

/// See the module header. Bytes are those of the values, before compression.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub struct Superseded {
    /// Bytes that were superseded at this LSN or after the step before; ascending.
    steps: Vec<(Lsn, u64)>,
    /// Bytes that an earlier release kept for single LSNs, without noting for which.
    pinned: u64,
    /// The steps may omit images of zeros, so they are only an estimate.
    is_open: bool,
}

/// A complete list ends with a step of no bytes at its last LSN. That changes nothing for earlier releases, which never
/// write one, and which drop it when they combine lists.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Stored {
    steps: Vec<(Lsn, u64)>,
    pinned: u64,
}

impl From<Stored> for Superseded {
    fn from(Stored { mut steps, pinned }: Stored) -> Superseded {
        let is_closed = matches!(steps[..], [.., (last, _), (end, 0)] if last == end);
        let is_open = !is_closed && !steps.is_empty();
        steps.pop_if(|_| is_closed);
        Superseded {
            steps,
            pinned,
            is_open,
        }
    }
}

impl From<Superseded> for Stored {
    fn from(
        Superseded {
            mut steps,
            pinned,
            is_open,
        }: Superseded,
    ) -> Stored {
        steps.extend(steps.last().filter(|_| !is_open).map(|(lsn, _)| (*lsn, 0)));
        Stored { steps, pinned }
    }
}

impl Superseded {
    /// So many bytes more, superseded at `lsn`.
    pub fn add(&mut self, lsn: Lsn, bytes: u64) {
        match self.steps.binary_search_by_key(&lsn, |(lsn, _)| *lsn) {
            Ok(at) => self.steps[at].1 = self.steps[at].1.saturating_add(bytes),
            Err(at) => self.steps.insert(at, (lsn, bytes)),
        }
        if self.steps.len() > MOST {
            let sizes = self
                .steps
                .windows(2)
                .map(|pair| pair[0].1.saturating_add(pair[1].1));
            let least = (0..).zip(sizes).min_by_key(|(_, bytes)| *bytes);
            if let Some((at, bytes)) = least {
                self.steps.remove(at);
                self.steps[at].1 = bytes;
            }
        }
    }

    /// So many bytes more that only single LSNs need.
    pub(crate) fn add_pinned(&mut self, bytes: u64) {
        self.pinned = self.pinned.saturating_add(bytes);
    }

    /// The LSN from which on no read needs any of the values, if that is known.
    pub fn until(&self) -> Option<Lsn> {
        self.steps
            .last()
            .filter(|_| self.pinned == 0 && !self.is_open)
            .map(|(lsn, _)| *lsn)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open
    }

    /// Completes the steps with an LSN by which every value was superseded.
    pub(crate) fn close(&mut self, bound: Lsn) {
        if std::mem::take(&mut self.is_open) {
            self.add(bound, 1);
        }
    }

    /// Bytes, with the LSN from which on no read needs them; ascending.
    pub fn steps(&self) -> &[(Lsn, u64)] {
        &self.steps
    }

    /// The earliest step.
    pub(crate) fn first(&self) -> Option<Lsn> {
        self.steps.first().map(|(lsn, _)| *lsn)
    }

    /// Whether one read point needs every value of a layer whose newest value is at `last`. Merged steps cannot show that.
    pub(crate) fn is_all_read(&self, last: Lsn, points: &ReadPoints) -> bool {
        let first = self.first().filter(|_| self.steps.len() < MOST);
        first.is_some_and(|first| points.newest_in(last, first).is_some())
    }

    /// The bytes of each step, with the last LSN that reads them.
    pub(crate) fn last_readers(&self) -> impl Iterator<Item = (Lsn, u64)> {
        self.steps
            .iter()
            .map(|(lsn, bytes)| (Lsn(lsn.0.saturating_sub(1)), *bytes))
    }

    /// Both.
    pub(crate) fn add_all(&mut self, other: &Superseded) {
        other.steps.iter().for_each(|(lsn, bytes)| self.add(*lsn, *bytes));
        self.add_pinned(other.pinned);
        self.is_open |= other.is_open;
    }

    /// Of `bytes`, the part that was superseded after one LSN and up to another.
    pub(crate) fn part(&self, bytes: u64, (after, upto): (Lsn, Lsn)) -> u64 {
        self.part_where(bytes, |lsn| lsn > after && lsn <= upto)
    }

    /// Of `bytes`, the part whose last reader is gone. An older branch point may still need some of it.
    pub(crate) fn expired(&self, bytes: u64, points: &ReadPoints) -> u64 {
        self.part_where(bytes, |lsn| !points.contains(Lsn(lsn.0.saturating_sub(1))))
    }

    fn part_where(&self, bytes: u64, counts: impl Fn(Lsn) -> bool) -> u64 {
        let inside = self.steps.iter().filter(|(lsn, _)| counts(*lsn));
        let part: u128 = inside.map(|(_, bytes)| u128::from(*bytes)).sum();
        let all = self.steps.iter().map(|(_, bytes)| u128::from(*bytes));
        let all = all.sum::<u128>() + u128::from(self.pinned);
        let part = (u128::from(bytes) * part).checked_div(all).unwrap_or_default();
        u64::try_from(part).unwrap_or(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_steps_tell_most_of_it_and_nothing_too_early() {
        let mut superseded = Superseded::default();
        assert_eq!(superseded.part(100, (Lsn(0), Lsn::MAX)), 0);
        // Nearly all of it at once, and a little now and then.
        let given: Vec<(u64, u64)> = (1..=1000)
            .map(|at| (at * 10, if at == 500 { 90_000 } else { 10 }))
            .collect();
        for (lsn, bytes) in &given {
            superseded.add(Lsn(*lsn), *bytes);
        }
        superseded.add_pinned(10_000);
        assert_eq!(superseded.steps.len(), MOST);
        for upto in (0..=1100).map(|at| at * 10 + 5) {
            let exact = given
                .iter()
                .filter(|(lsn, _)| *lsn <= upto)
                .map(|(_, bytes)| bytes)
                .sum::<u64>();
            let exact = exact as f64 / 109_990.0;
            let found = superseded.part(1_000_000, (Lsn(0), Lsn(upto))) as f64 / 1_000_000.0;
            assert!(
                found <= exact + 1e-5 && found > exact - 0.02,
                "{upto}: {found} for {exact}"
            );
        }
        assert_eq!(superseded.part(100, (Lsn(5000), Lsn(5001))), 0);
        assert!(superseded.part(100, (Lsn(4999), Lsn(5000))) >= 81);
        // Together with another one it is the same as if all had been added to one.
        let mut both = Superseded::default();
        both.add(Lsn(1), 5);
        both.add_all(&superseded);
        assert_eq!(both.part(109_995, (Lsn(0), Lsn(20_000))), 99_995);
    }
}
