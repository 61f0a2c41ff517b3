//! Chooses the next compaction. In order of priority:
//!
//! 1. History layers that no read needs leave the map ([`history`]).
//! 2. A partition takes over level 0 once it has [`PlanPolicy::level0`] layers there, and enough bytes to justify a new current
//!    layer. Otherwise level 0 is compacted with itself (`level0`), until that has cost as much as the new layer.
//! 3. Layers of timeline metadata are compacted.
//! 4. A partition is compacted to free space (`waste`), to drop other shards' pages after a split, or because it is
//!    [read often](Replayed). Its history layers are concatenated or thinned.
//! 5. Nearly empty partitions are joined ([`joins`]).
//!
//! A compaction's outputs are cut at [`PlanPolicy::layer_bytes`], and each cut is committed separately.

mod history;
mod joins;

use lakebed_types::Lsn;
use serde::{Deserialize, Serialize};

use crate::level0::{Level0, shares};
use crate::waste::{DeadBytes, Waste};
use crate::{LayerId, LayerMap, Level0Job, PageRange, Partition, ReadPoints, Replayed, Revision};

pub use history::{RewriteJob, RewriteKind};

/// Merges are late when there is so many times what one waits for.
const LATE: usize = 2;
/// A catalogue layer is written again with those after it when they have one byte for so many of its own.
const CATALOGUE_RATIO: u64 = 4;
/// Partitions that [`PartitionJob::skip_unchanged`] examines at a time.
const MOST_SKIPPED: usize = 1024;

/// When to merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlanPolicy {
    /// Level-0 layers that one partition has to take over before it is merged; at least 1.
    pub level0: usize,
    /// A merge writes at most so many bytes of a partition's current layer again for each that level 0 adds. Until there is so much,
    /// level 0 is merged with itself; with 0 always, once there is a current layer.
    pub rewrite: u64,
    /// Size of a current layer at which a merge begins the next partition. One of three quarters of this is halved.
    pub layer_bytes: u64,
    /// Layers of history that a partition may have before small ones are concatenated.
    pub history: usize,
    /// A partition is rewritten when one byte in so many is probably read by nobody any more; at least 1.
    pub waste: u64,
    /// Deltas that reads replay, for each page of a partition, before it is merged with an image of every page; 0 for never.
    pub replayed: u64,
    /// Catalogue layers that there may be; then the newest of them become one.
    pub catalogue: usize,
}

impl Default for PlanPolicy {
    fn default() -> PlanPolicy {
        PlanPolicy {
            level0: 4,
            rewrite: 8,
            layer_bytes: 256 << 20,
            history: 8,
            waste: 8,
            replayed: 200,
            catalogue: 16,
        }
    }
}

/// What a partition's history was rewritten for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reclaimed {
    /// The horizon of the read points.
    pub horizon: Lsn,
    /// Read points below it that something may have been kept for.
    pub pinned: Vec<Lsn>,
}

/// A merge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Job {
    /// Of one partition.
    Partition(Box<PartitionJob>),
    /// Of level 0 with itself.
    Level0(Level0Job),
}

impl Job {
    /// Layers to read, from the oldest values to the newest.
    pub fn inputs(&self) -> &[LayerId] {
        match self {
            Job::Partition(job) => &job.inputs,
            Job::Level0(job) => &job.inputs,
        }
    }
}

/// A merge of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionJob {
    /// Its pages.
    pub pages: PageRange,
    /// The partition as it is.
    pub of: Partition,
    /// What will be in the new layers.
    pub through: Lsn,
    /// Layers to read, from the oldest values to the newest.
    pub inputs: Vec<LayerId>,
    /// Whether all history is among them, and what of it is still read.
    pub reclaims: Option<Reclaimed>,
    /// Whether every page gets an image of its newest version, because [reads have paid for it](Replayed).
    pub read_often: bool,
}

impl PartitionJob {
    /// The compaction of the first partition that may have values after `keep_until`, for [`Merge::trim`](crate::Merge::trim).
    pub fn trim(map: &LayerMap, points: &ReadPoints, keep_until: Lsn) -> Option<PartitionJob> {
        map.partitions().find_map(|(range, partition)| {
            // Then a page's last remaining version may be in any history layer.
            let mut compacted = partition.history.iter().chain(&partition.current);
            let needs_history = compacted.any(|id| map.get(*id).is_some_and(|desc| desc.last > keep_until));
            (needs_history || map.level0_of(range, partition).any(|desc| desc.last > keep_until)).then(|| {
                let reclaims = needs_history.then(|| reclaimed(map, range, partition, points));
                job(map, range, partition, reclaims, false)
            })
        })
    }

    /// The size at which the first new current layer is cut. A partition that is nearly full is cut in the middle. Cut at the limit,
    /// it would be full again, and every later compaction would split off a tiny partition with just its growth.
    pub fn first_cut(current_bytes: u64, layer_bytes: u64) -> u64 {
        match current_bytes > 0 && current_bytes >= layer_bytes / 4 * 3 {
            true => layer_bytes.min(current_bytes / 2),
            false => layer_bytes,
        }
    }

    /// Replaces a [`Compaction::Absorb`] if level 0 has nothing for its partition, and covers the following partitions as long as
    /// the same holds for them. A layer's description has only its first and last page, so the caller must look into its index.
    ///
    /// `is_changed` says whether [`LayerMap::level0_of`] has a page of a partition, or one was dropped after its `through`.
    ///
    /// # Errors
    /// What `is_changed` returned.
    pub fn skip_unchanged<E>(
        &self,
        map: &LayerMap,
        mut is_changed: impl FnMut(PageRange, &Partition) -> Result<bool, E>,
    ) -> Result<Option<Revision>, E> {
        let mut revision = Revision::default();
        let partitions = map
            .partitions()
            .skip_while(|(range, _)| range.from < self.pages.from);
        for (range, partition) in partitions.take(MOST_SKIPPED) {
            // After an interrupted compaction, the current layer has stale pages of a neighbour.
            let current = partition.current.and_then(|id| map.get(id));
            let is_stale = current.is_some_and(|desc| !range.covers(desc));
            if partition.through >= self.through || is_stale || is_changed(range, partition)? {
                break;
            }
            let through = self.through;
            revision.replace(
                [partition],
                Partition {
                    through,
                    ..partition.clone()
                },
            );
        }
        Ok(revision.if_any())
    }
}

/// The next thing to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Plan {
    /// A merge.
    Merge(Job),
    /// Making one of these catalogue layers, which follow each other.
    Catalogue(Vec<LayerId>),
}

/// The next step of a timeline's compaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Compaction {
    /// Run this plan.
    Run(Plan),
    /// Move level 0 into a partition, unless [`PartitionJob::skip_unchanged`] finds nothing to move.
    Absorb(Box<PartitionJob>),
    /// Write one layer from others, without redo.
    Rewrite(Box<RewriteJob>),
    /// Change the map without reading or writing a layer.
    Revise(Revision),
}

/// What to do next, if anything.
pub fn next_compaction(
    map: &LayerMap,
    points: &ReadPoints,
    policy: &PlanPolicy,
    (dead, replayed): (&DeadBytes, &Replayed),
) -> Option<Compaction> {
    if let Some(revision) = history::expire(map, points) {
        return Some(Compaction::Revise(revision));
    }
    let level0 = Level0::new(map);
    let waste = Waste::new(map, points, &level0, dead);
    let copies = shares(map, |desc| u64::from(map.is_copy(desc.id)));
    let of_partition = |at: usize, is_ripe: bool| {
        let (range, partition) = map.partition(at);
        // Only a compaction with all history can tell what is still read of these. Its output is dated, so it happens once.
        let history = partition.history.iter().copied();
        let undated: Vec<LayerId> = history.filter(|id| map.read_until(*id).is_none()).collect();
        let is_wasteful = waste.is_worth_a_merge(at, &undated, policy.waste);
        let reclaims = undated
            .iter()
            .any(|id| is_wasteful || waste.is_stale(*id, partition) || map.is_copy(*id));
        let read_often = replayed.pays_for_images(map, partition, policy);
        let rewrites = reclaims
            || read_often
            || waste.has_dead(at, policy.waste)
            || partition.current.is_some_and(|id| map.is_copy(id));
        (rewrites || is_ripe || is_wasteful || copies[at].0 > 0).then(|| {
            let reclaims = reclaims.then(|| reclaimed(map, range, partition, points));
            let job = Box::new(job(map, range, partition, reclaims, read_often));
            match rewrites {
                true => Compaction::Run(Plan::Merge(Job::Partition(job))),
                false => Compaction::Absorb(job),
            }
        })
    };
    let window = history::Window::new(map, points);
    let of_history = |at| {
        Some(Compaction::Rewrite(Box::new(history::rewrite(
            map, at, &window, policy,
        )?)))
    };
    let of_level0 = |job| Compaction::Run(Plan::Merge(Job::Level0(job)));
    let many = policy.level0.max(1);
    if let Some(at) = level0.ripest(many, policy.rewrite) {
        // The partitions of a large shard are due together, and take hours. Flushes must not pile up meanwhile.
        let overdue = level0.job(LATE * many).filter(|job| is_small(map, job, policy));
        // History comes before its partition, or a shard that is always behind would never reclaim any.
        return overdue
            .map(of_level0)
            .or_else(|| of_history(at))
            .or_else(|| of_partition(at, true));
    }
    let of_any = |at| of_partition(at, false).or_else(|| of_history(at));
    if let Some(job) = level0.job(many) {
        return match level0.left_behind().filter(|_| policy.rewrite > 0) {
            Some(at) => of_partition(at, true),
            None => Some(of_level0(job)),
        };
    }
    (of_catalogue(map, policy).map(Compaction::Run))
        .or_else(|| (0..map.partitions().count()).find_map(of_any))
        .or_else(|| joins::next(map, points, policy))
}

/// Whether a compaction of level 0 writes far less than those of the partitions would.
fn is_small(map: &LayerMap, job: &Level0Job, policy: &PlanPolicy) -> bool {
    let inputs: u64 = job
        .inputs
        .iter()
        .filter_map(|id| map.get(*id))
        .map(|desc| desc.bytes)
        .sum();
    let current: u64 = map
        .partitions()
        .map(|(_, partition)| map.current_bytes(partition))
        .sum();
    inputs.saturating_mul(policy.rewrite).saturating_mul(LATE as u64) < current
}

pub(crate) fn of_catalogue(map: &LayerMap, policy: &PlanPolicy) -> Option<Plan> {
    (map.catalogue().len() >= policy.catalogue.max(2)).then(|| Plan::Catalogue(catalogue_run(map)))
}

/// How many times the level-0 layers that a merge takes the partition has that waits for one most.
pub fn debt(map: &LayerMap, policy: &PlanPolicy) -> usize {
    waiting(map, policy) / policy.level0.max(1)
}

/// Level-0 layers that wait for one merge, where there are most.
fn waiting(map: &LayerMap, policy: &PlanPolicy) -> usize {
    let level0 = Level0::new(map);
    let waiting = map
        .partitions()
        .enumerate()
        .map(|(at, (_, partition))| level0.waiting(at, partition, policy.rewrite).0);
    waiting.max().unwrap_or(0)
}

/// How many more level-0 layers there may be before merges are late: then reads suffer for what was not merged, which they do
/// not for anything else that a merge can wait for.
pub fn until_late(map: &LayerMap, policy: &PlanPolicy) -> usize {
    let many = LATE * policy.level0.max(1);
    many.saturating_sub(waiting(map, policy))
}

/// The newest catalogue layers, from the first on that those after it are worth writing again for: so that each byte is
/// written a few times, however large the catalogue is.
fn catalogue_run(map: &LayerMap) -> Vec<LayerId> {
    let layers = map.catalogue();
    let bytes = |id: &LayerId| map.get(*id).map_or(0, |desc| desc.bytes);
    let (mut after, mut from) = (0u64, layers.len().saturating_sub(2));
    for (at, id) in layers.iter().enumerate().rev() {
        if bytes(id) <= after.saturating_mul(CATALOGUE_RATIO) {
            from = from.min(at);
        }
        after = after.saturating_add(bytes(id));
    }
    layers.get(from..).unwrap_or_default().to_vec()
}

pub(crate) fn reclaimed(
    map: &LayerMap,
    range: PageRange,
    partition: &Partition,
    points: &ReadPoints,
) -> Reclaimed {
    let horizon = points.horizon().unwrap_or(Lsn::MAX);
    let level0 = map.level0_of(range, partition).map(|desc| desc.first);
    let history = partition.history.iter().filter_map(|id| map.get(*id));
    let oldest = history.map(|desc| desc.first).chain(level0).min();
    let pinned = points.below(horizon).filter(|lsn| Some(*lsn) >= oldest);
    Reclaimed {
        horizon,
        pinned: pinned.collect(),
    }
}

/// Merges a partition's level 0, and with `reclaims` its history.
pub(crate) fn job(
    map: &LayerMap,
    pages: PageRange,
    partition: &Partition,
    reclaims: Option<Reclaimed>,
    read_often: bool,
) -> PartitionJob {
    // A flush of nothing but drops makes a layer of the catalogue only; it says that there is nothing of pages up to then.
    let newest = map.level0_layers().next_back().map(|desc| desc.last);
    let catalogue = map.catalogue().last().and_then(|id| map.get(*id));
    let newest = newest.max(catalogue.map(|desc| desc.last));
    let history = partition.history.iter().filter(|_| reclaims.is_some());
    let level0 = map.level0_of(pages, partition).map(|desc| desc.id);
    PartitionJob {
        pages,
        of: partition.clone(),
        through: newest.unwrap_or_default().max(partition.through),
        inputs: history.chain(&partition.current).copied().chain(level0).collect(),
        reclaims,
        read_often,
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
