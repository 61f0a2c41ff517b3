//! The life of a history layer, whose cost must not depend on how much history there is.
//!
//! A layer is written once, and usually *expires* whole, without being read. Two things rewrite it:
//! - Small neighbours are *concatenated*, but only into a layer of a higher size class. There are four classes, so a byte is written
//!   at most four times within the retention period.
//! - A layer that branch points keep beyond the retention period is *thinned* to what they read, unless they read all of it.
//!   It is thinned again when its newest branch point is deleted, or when older ones have freed most of it.

use lakebed_types::Lsn;

use crate::{
    LayerDesc, LayerId, LayerMap, PageRange, Partition, PlanPolicy, ReadPoints, Revision, Superseded,
};

/// For each size class but the last: its limit as a fraction of [`PlanPolicy::layer_bytes`], and the multiple of
/// [`PlanPolicy::history`] that a partition must exceed. Large layers are left alone until reads of the past would suffer.
const CLASSES: [(u64, usize); 3] = [(512, 1), (32, 1), (2, 8)];
/// The same multiple for the layers of one branch point, in any class. Thinning has already rewritten those.
const POINT_CROWD: usize = 8;
/// A layer is thinned at the latest when deleted branch points have freed so many bytes for each that remains.
const MOST_FREED: u64 = 3;
/// The least and the most inputs of a concatenation.
const INPUTS: (usize, usize) = (3, 256);
/// A layer expires with its newest value, so a concatenation spans at most this fraction of the retained WAL.
const SPAN_DIVISOR: u64 = 4;

/// What a [`RewriteJob`] does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RewriteKind {
    /// Copies history layers into one.
    Concatenate,
    /// Drops the values of history layers that no read needs.
    Thin,
    /// Copies the current layers of two partitions into one.
    Join,
}

/// A job that replaces layers by at most one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RewriteJob {
    /// What it does.
    pub kind: RewriteKind,
    /// The pages that it copies.
    pub pages: PageRange,
    /// The layers to read, from the oldest values to the newest.
    pub inputs: Vec<LayerId>,
    /// The partitions that it replaces, and their replacement before the inputs are exchanged for the output.
    pub(crate) partitions: (Vec<Partition>, Partition),
    /// Of all inputs.
    pub(crate) superseded: Superseded,
    /// The partition's layers after the inputs, oldest first.
    pub(crate) newer: Vec<LayerDesc>,
}

impl RewriteJob {
    /// The change that puts `output` in the place of the inputs. Its [`Superseded`] is used only after thinning.
    pub fn revision(&self, output: Option<(LayerDesc, Superseded)>) -> Revision {
        let (mut revision, mut new) = (Revision::default(), self.partitions.1.clone());
        let (layer, thinned) = output.unzip();
        let id = layer.map(|desc| desc.id);
        revision.layer = layer;
        revision.superseded = match self.kind {
            RewriteKind::Concatenate => Some(self.superseded.clone()),
            RewriteKind::Thin => thinned,
            RewriteKind::Join => None,
        };
        if self.kind == RewriteKind::Join {
            new.current = id;
        } else {
            let at = new
                .history
                .windows(self.inputs.len())
                .position(|run| run == self.inputs);
            let at = at.expect("the inputs are neighbours in the partition's history");
            new.history.splice(at..at + self.inputs.len(), id);
        }
        revision.replace(&self.partitions.0, new);
        revision
    }
}

/// Removes the history layers in whose LSNs there is no read point.
pub(super) fn expire(map: &LayerMap, points: &ReadPoints) -> Option<Revision> {
    let horizon = points.horizon().unwrap_or(Lsn::MAX);
    let is_read = |id, until| {
        map.get(id)
            .is_none_or(|desc| points.newest_in(desc.first, until).is_some())
    };
    let expired = map
        .dated()
        .filter(|(id, until)| *until <= horizon && !is_read(*id, *until));
    // Ascending.
    let expired: Vec<LayerId> = expired.map(|(id, _)| id).collect();
    let stays = |id: &LayerId| expired.binary_search(id).is_err();
    let mut revision = Revision::default();
    for (_, partition) in map.partitions().take_while(|_| !expired.is_empty()) {
        if !partition.history.iter().all(stays) {
            let mut new = partition.clone();
            new.history.retain(stays);
            revision.replace([partition], new);
        }
    }
    revision.if_any()
}

/// The retention period in LSNs.
pub(super) struct Window<'a> {
    points: &'a ReadPoints,
    horizon: Lsn,
    /// See [`SPAN_DIVISOR`].
    span: u64,
}

impl<'a> Window<'a> {
    pub(super) fn new(map: &LayerMap, points: &'a ReadPoints) -> Self {
        let horizon = points.horizon().unwrap_or(Lsn::MAX);
        let merged = map.partitions().map(|(_, partition)| partition.through);
        let newest = merged.chain(map.level0_layers().map(|desc| desc.last)).max();
        let span = newest.unwrap_or_default().0.saturating_sub(horizon.0) / SPAN_DIVISOR;
        Window {
            points,
            horizon,
            span,
        }
    }

    /// Whether enough of a layer has expired, and the rest will not follow soon.
    fn wants_thinning(&self, desc: &LayerDesc, superseded: &Superseded) -> bool {
        let quarters = || superseded.expired(4, self.points);
        match superseded.until() {
            _ if superseded.first() > Some(self.horizon) => false,
            _ if superseded.is_all_read(desc.last, self.points) => false,
            // After thinning, the last step is that of a branch point.
            Some(until) if until <= self.horizon => {
                !self.points.contains(Lsn(until.0.saturating_sub(1)))
                    || self.is_mostly_freed(desc, superseded)
            }
            Some(until) if until.0 - self.horizon.0 > self.span => quarters() >= 3,
            // On an idle branch the horizon stays at the last commit, so the few versions after it never expire.
            Some(_) => self.span < desc.bytes / SPAN_DIVISOR && superseded.expired(16, self.points) >= 15,
            None => false,
        }
    }

    /// Whether deleted branch points have freed enough of a layer. Each remaining point can cause another rewrite, so the more
    /// there are, the more must be freed.
    fn is_mostly_freed(&self, desc: &LayerDesc, superseded: &Superseded) -> bool {
        let (mut points, mut kept, mut freed, mut inherited) = (0, 0u64, 0u64, 0);
        for (reader, bytes) in superseded.last_readers() {
            if self.points.contains(reader) {
                (points, kept) = (points + 1, kept.saturating_add(bytes));
                continue;
            }
            freed = freed.saturating_add(bytes);
            // An older point may read the same versions. Assume that it needs as much as one deleted point did.
            if self.points.newest_in(desc.first, reader).is_some() {
                inherited = inherited.max(bytes);
            }
        }
        let kept = kept.saturating_add(inherited).max(1);
        (freed - inherited) / kept >= points.clamp(1, MOST_FREED)
    }

    /// Whether layers that are read until these LSNs expire at about the same time, or with the same branch point.
    fn expire_together(&self, earliest: Lsn, latest: Lsn) -> bool {
        earliest == latest || earliest > self.horizon && latest.0 - earliest.0 <= self.span
    }
}

/// The next rewrite of the history of the partition with this index.
pub(super) fn rewrite(
    map: &LayerMap,
    at: usize,
    window: &Window<'_>,
    policy: &PlanPolicy,
) -> Option<RewriteJob> {
    let (pages, partition) = map.partition(at);
    let history = &partition.history;
    let single = history.iter().enumerate().find_map(|(at, id)| {
        let superseded = map
            .superseded(*id)
            .filter(|superseded| superseded.until().is_some())?;
        match window.wants_thinning(map.get(*id)?, superseded) {
            true => Some((
                RewriteKind::Thin,
                at..at + thinned_together(map, &history[at..], window, policy),
            )),
            // Any rewrite leaves out the pages of other shards.
            false => map.is_copy(*id).then_some((RewriteKind::Concatenate, at..at + 1)),
        }
    });
    let (kind, run) =
        single.or_else(|| Some((RewriteKind::Concatenate, small_run(map, at, window, policy)?)))?;
    let inputs = history[run.clone()].to_vec();
    let mut superseded = Superseded::default();
    for id in &inputs {
        superseded.add_all(map.superseded(*id)?);
    }
    let newer = history[run.end..]
        .iter()
        .chain(&partition.current)
        .filter_map(|id| map.get(*id));
    Some(RewriteJob {
        kind,
        pages,
        inputs,
        partitions: (vec![partition.clone()], partition.clone()),
        superseded,
        newer: newer.copied().collect(),
    })
}

/// How many of these layers, from the first on, are thinned into one. A deleted branch point makes all of its layers due at
/// once, and separate outputs would have to be concatenated later.
fn thinned_together(map: &LayerMap, layers: &[LayerId], window: &Window<'_>, policy: &PlanPolicy) -> usize {
    let (until, mut bytes) = (map.read_until(layers[0]), 0u64);
    let layers = layers
        .iter()
        .map_while(|id| map.get(*id).zip(map.superseded(*id)));
    let due = layers.take(INPUTS.1).take_while(|(desc, superseded)| {
        bytes = bytes.saturating_add(desc.bytes);
        bytes <= policy.layer_bytes && superseded.until() == until && window.wants_thinning(desc, superseded)
    });
    due.count().max(1)
}

/// Neighbours in a partition's history that together reach a higher size class than each.
fn small_run(
    map: &LayerMap,
    at: usize,
    window: &Window<'_>,
    policy: &PlanPolicy,
) -> Option<std::ops::Range<usize>> {
    let (pages, partition) = map.partition(at);
    if partition.history.len() <= policy.history {
        return None;
    }
    // A layer that a neighbour shares would stay in the store, and this partition's part of it is unknown.
    let own = |id: &LayerId| {
        Some((
            map.get(*id).filter(|desc| pages.covers(desc))?.bytes,
            map.read_until(*id)?,
        ))
    };
    let layers: Vec<Option<(u64, Lsn)>> = partition.history.iter().map(own).collect();
    let run_from = |first: usize, limit: u64, crowd: usize| {
        // Only the layers of the retention period, or only those of one branch point, can become fewer together.
        let group = |until: Lsn| until.min(Lsn(window.horizon.0.saturating_add(1)));
        let own = group(layers[first]?.1);
        let crowd = match own > window.horizon {
            true => crowd,
            false => policy.history.saturating_mul(POINT_CROWD),
        };
        let is_crowded = || {
            layers
                .iter()
                .flatten()
                .filter(|(_, until)| group(*until) == own)
                .count()
                > crowd
        };
        let (mut sum, mut earliest, mut latest) = (0, Lsn::MAX, Lsn(0));
        for (count, layer) in (1..=INPUTS.1).zip(&layers[first..]) {
            let (bytes, until) = layer.filter(|(bytes, _)| *bytes < limit)?;
            (sum, earliest, latest) = (sum + bytes, earliest.min(until), latest.max(until));
            window.expire_together(earliest, latest).then_some(())?;
            // With a margin, because the output has one index and compresses better.
            if count == INPUTS.1 || count >= INPUTS.0 && sum >= limit + limit / 2 {
                return is_crowded().then_some(first..first + count);
            }
        }
        None
    };
    let classes =
        CLASSES.map(|(divisor, times)| (policy.layer_bytes / divisor, policy.history.saturating_mul(times)));
    let mut due = classes
        .into_iter()
        .rev()
        .filter(|(_, crowd)| layers.len() > *crowd);
    due.find_map(|(limit, crowd)| (0..layers.len()).find_map(|first| run_from(first, limit, crowd)))
}
