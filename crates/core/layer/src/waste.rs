//! How much of a partition nobody reads any more, as far as its layers' LSNs tell.
//!
//! An estimate that decides when a merge is worth its work, and nothing else: what is dropped then is decided value by value.
//! Three things make waste:
//! - the horizon has moved on since history was last rewritten: of a layer of history, the part that was superseded at LSNs that
//!   fell out of the window since; of one of level 0, the part whose own LSNs did;
//! - a single LSN is not read any more, because a branch was deleted or a lease has ended: what was kept below the horizon is
//!   shared out evenly among the LSNs that it was kept for;
//! - pages are gone, and with them their current versions: nothing takes their place, so somebody has to say how much that is
//!   ([`DeadBytes`]).
//!
//! After a rewrite the estimate of what it dropped is zero, so each byte of waste causes at most one.

use std::collections::BTreeMap;

use lakebed_types::Lsn;

use crate::level0::{Level0, shares};
use crate::{LayerDesc, LayerId, LayerMap, Partition, ReadPoints};

/// Of current layers and those of level 0, the bytes of pages that were dropped or truncated after everything in the layer that is
/// theirs, and that the window does not need any more.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadBytes {
    of: BTreeMap<LayerId, u64>,
}

impl DeadBytes {
    /// So many more.
    pub fn add(&mut self, layer: LayerId, bytes: u64) {
        let dead = self.of.entry(layer).or_default();
        *dead = dead.saturating_add(bytes);
    }

    /// Forgets layers that are not there any more.
    pub fn forget_all_but(&mut self, map: &LayerMap) {
        self.of.retain(|layer, _| map.get(*layer).is_some());
    }

    /// All of them.
    pub fn total(&self) -> u64 {
        self.of.values().fold(0, |sum, bytes| sum.saturating_add(*bytes))
    }

    fn of(&self, layer: LayerId) -> u64 {
        self.of.get(&layer).copied().unwrap_or_default()
    }
}

/// Estimates for the partitions of one map.
pub(crate) struct Waste<'a> {
    map: &'a LayerMap,
    points: &'a ReadPoints,
    level0: &'a Level0<'a>,
    dead: &'a DeadBytes,
    /// Each partition's share of level 0 that is older than the horizon, and that belongs to dropped pages.
    level0_expired: Vec<(usize, u64)>,
    level0_dead: Vec<(usize, u64)>,
}

impl<'a> Waste<'a> {
    pub fn new(
        map: &'a LayerMap,
        points: &'a ReadPoints,
        level0: &'a Level0<'a>,
        dead: &'a DeadBytes,
    ) -> Waste<'a> {
        let horizon = points.horizon().unwrap_or(Lsn::MAX);
        Waste {
            map,
            points,
            level0,
            dead,
            level0_expired: shares(map, |desc| between(desc, Lsn(0), horizon)),
            level0_dead: shares(map, |desc| dead.of(desc.id).min(desc.bytes)),
        }
    }

    /// Whether a compaction of the partition with index `at` and these layers of its history drops at least one byte in `one_in`.
    pub fn is_worth_a_merge(&self, at: usize, history: &[LayerId], one_in: u64) -> bool {
        let (_, partition) = self.map.partition(at);
        let mut bytes = self
            .map
            .current_bytes(partition)
            .saturating_add(self.level0.bytes(at));
        let mut waste = self.level0_expired[at].1;
        for desc in history.iter().filter_map(|id| self.map.get(*id)) {
            bytes = bytes.saturating_add(desc.bytes);
            waste = waste.saturating_add(self.of_history(desc, partition));
        }
        waste > 0 && waste.saturating_mul(one_in.max(1)) >= bytes
    }

    /// Whether dropped pages justify a compaction without history: they are one byte in `one_in`, or the current layer has any.
    /// The latter rewrites a partition at most once in a retention period.
    pub fn has_dead(&self, at: usize, one_in: u64) -> bool {
        let (_, partition) = self.map.partition(at);
        let current = partition.current.map_or(0, |id| self.dead.of(id));
        if current > 0 && Some(partition.through) < self.points.horizon() {
            return true;
        }
        let dead = current.saturating_add(self.level0_dead[at].1);
        let bytes = || {
            self.map
                .current_bytes(partition)
                .saturating_add(self.level0.bytes(at))
        };
        dead > 0 && dead.saturating_mul(one_in.max(1)) >= bytes()
    }

    /// Whether a third of a history layer is waste, however small it is beside its partition.
    pub fn is_stale(&self, id: LayerId, partition: &Partition) -> bool {
        self.map
            .get(id)
            .is_some_and(|desc| self.of_history(desc, partition) > desc.bytes / 3)
    }

    fn of_history(&self, desc: &LayerDesc, partition: &Partition) -> u64 {
        let horizon = self.points.horizon().unwrap_or(Lsn::MAX);
        let bytes = desc.bytes;
        let by_horizon = match self.map.superseded(desc.id) {
            Some(superseded) if superseded.until().is_some() => {
                return superseded.expired(bytes, self.points);
            }
            Some(superseded) => superseded.part(bytes, (partition.reclaimed, horizon)),
            // Images of one LSN, which is the branch point of a branch that was detached: once the window is past it, what
            // is still read of them belongs into the current layer.
            None if desc.first == desc.last && desc.last < horizon => bytes,
            None => between(desc, partition.reclaimed, horizon),
        };
        let held = |lsn: &&Lsn| **lsn >= desc.first;
        let pinned = partition.pinned.iter().filter(held);
        let ended = pinned.clone().filter(|lsn| !self.points.contains(**lsn)).count();
        // The last one stands for the window: what is read at its beginning.
        let by_points = u128::from(bytes) * ended as u128 / (pinned.count() as u128 + 1);
        u64::try_from((u128::from(by_horizon) + by_points).min(u128::from(bytes))).unwrap_or(bytes)
    }
}

/// A layer's bytes between two LSNs, if its values are spread evenly.
fn between(desc: &LayerDesc, from: Lsn, to: Lsn) -> u64 {
    let inside = desc.last.min(to).0.saturating_sub(desc.first.max(from).0);
    let span = desc.last.0.saturating_sub(desc.first.0);
    let part = (u128::from(desc.bytes) * u128::from(inside)).checked_div(u128::from(span));
    u64::try_from(part.unwrap_or_default()).unwrap_or(desc.bytes)
}
