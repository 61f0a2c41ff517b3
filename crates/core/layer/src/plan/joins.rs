//! Joins neighbouring partitions that have become nearly empty.
//!
//! Postgres gives a reloaded or rewritten table new keys. Without joins, the partitions of every former copy would stay, and each
//! would cost a manifest after every few flushes.

use lakebed_types::Lsn;

use super::{Compaction, RewriteJob, RewriteKind, job};
use crate::{LayerId, LayerMap, PageRange, Partition, PlanPolicy, ReadPoints, Revision, Superseded};

/// Current layers are small if together they have at most this fraction of [`PlanPolicy::layer_bytes`].
const SMALL_DIVISOR: u64 = 4;
/// A read of the past goes through its partition's list of history layers, so a join adds at most so many to a list.
const MOST_HISTORY: usize = 64;

type Side<'a> = (PageRange, &'a Partition);

/// The next join, or the compaction that must precede it.
pub(super) fn next(map: &LayerMap, points: &ReadPoints, policy: &PlanPolicy) -> Option<Compaction> {
    let (small, horizon) = (
        policy.layer_bytes / SMALL_DIVISOR,
        points.horizon().unwrap_or(Lsn::MAX),
    );
    // A busy partition may be small because its history is large, and would be cut again.
    let is_quiet = |partition: &Partition| {
        partition
            .history
            .iter()
            .all(|id| map.read_until(*id) <= Some(horizon))
    };
    map.partitions()
        .zip(map.partitions().skip(1))
        .find_map(|(left, right)| {
            let both = [left.1, right.1];
            let are_small = map.current_bytes(left.1) + map.current_bytes(right.1) <= small;
            let has_empty = both.iter().any(|partition| partition.current.is_none());
            (has_empty || are_small && both.into_iter().all(is_quiet)).then_some(())?;
            let history = joined_history(map, left, right)?;
            if left.1.through == right.1.through {
                return Some(join(left, right, history));
            }
            let (behind, ahead) = if left.1.through < right.1.through {
                (left, right)
            } else {
                (right, left)
            };
            let mut job = job(map, behind.0, behind.1, None, false);
            // If it overtakes its neighbour, that one must follow, which has to be cheap too.
            let is_cheap = are_small || behind.1.current.is_none() && job.through <= ahead.1.through;
            job.through = job.through.max(ahead.1.through);
            is_cheap.then(|| Compaction::Absorb(Box::new(job)))
        })
}

fn join(left: Side<'_>, right: Side<'_>, history: Vec<LayerId>) -> Compaction {
    let joined = Partition {
        current: left.1.current.or(right.1.current),
        history,
        reclaimed: left.1.reclaimed.min(right.1.reclaimed),
        // Only undated history needs them.
        pinned: Vec::new(),
        ..left.1.clone()
    };
    let Some(inputs) = left.1.current.zip(right.1.current) else {
        let mut revision = Revision::default();
        revision.replace([left.1, right.1], joined);
        return Compaction::Revise(revision);
    };
    Compaction::Rewrite(Box::new(RewriteJob {
        kind: RewriteKind::Join,
        pages: PageRange {
            to: right.0.to,
            ..left.0
        },
        inputs: vec![inputs.0, inputs.1],
        partitions: (vec![left.1.clone(), right.1.clone()], joined),
        superseded: Superseded::default(),
        newer: Vec::new(),
    }))
}

/// One list that has each side's history in its order. `None` if they cannot be joined.
fn joined_history(map: &LayerMap, left: Side<'_>, right: Side<'_>) -> Option<Vec<LayerId>> {
    let (mut first, mut second) = (&left.1.history[..], &right.1.history[..]);
    let most = MOST_HISTORY.max(first.len()).max(second.len());
    for (own, other) in [(left, right), (right, left)] {
        // A layer from before a cut has pages of the other side, which may have replaced it. They must stay hidden.
        let reaches_over = |id: &LayerId| map.get(*id).is_none_or(|desc| other.0.meets(desc));
        let blocks =
            |id: &LayerId| map.read_until(*id).is_none() || reaches_over(id) && !other.1.history.contains(id);
        if own.1.current.iter().any(reaches_over) || own.1.history.iter().any(blocks) {
            return None;
        }
    }
    let mut joined = Vec::new();
    while let ([a, after_a @ ..], [b, after_b @ ..]) = (first, second) {
        let next = match (second.contains(a), first.contains(b)) {
            (true, true) => Some(a).filter(|_| a == b)?,
            (true, false) => b,
            (false, true) => a,
            (false, false) => std::cmp::min_by_key(a, b, |id| map.read_until(**id)),
        };
        joined.push(*next);
        first = if next == a { after_a } else { first };
        second = if next == b { after_b } else { second };
    }
    joined.extend(first.iter().chain(second));
    (joined.len() <= most).then_some(joined)
}
