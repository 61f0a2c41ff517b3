//! The planner of earlier releases, for callers that can run only a [`Plan`].

use crate::level0::Level0;
use crate::plan::{job, of_catalogue, reclaimed};
use crate::waste::Waste;
use crate::{DeadBytes, Job, LayerMap, Plan, PlanPolicy, ReadPoints, Replayed};

/// What to do next, if anything. It rewrites all history of a partition to reclaim any, so its cost grows with the retained
/// history. Prefer [`next_compaction`](crate::next_compaction).
pub fn plan(
    map: &LayerMap,
    points: &ReadPoints,
    policy: &PlanPolicy,
    (dead, replayed): (&DeadBytes, &Replayed),
) -> Option<Plan> {
    let level0 = Level0::new(map);
    let waste = Waste::new(map, points, &level0, dead);
    let of_partition = |at: usize, is_ripe: bool| {
        let (range, partition) = map.partition(at);
        let is_wasteful = waste.is_worth_a_merge(at, &partition.history, policy.waste);
        let reclaims = partition.history.len() > policy.history
            || match is_ripe {
                true => is_wasteful && !partition.history.is_empty(),
                false => is_wasteful || map.has_copies(range, partition),
            };
        let read_often = replayed.pays_for_images(map, partition, policy);
        (is_ripe || reclaims || read_often || waste.has_dead(at, policy.waste)).then(|| {
            let reclaims = reclaims.then(|| reclaimed(map, range, partition, points));
            Plan::Merge(Job::Partition(Box::new(job(
                map, range, partition, reclaims, read_often,
            ))))
        })
    };
    let many = policy.level0.max(1);
    let ripest = level0.ripest(many, policy.rewrite);
    (ripest.and_then(|at| of_partition(at, true)))
        .or_else(|| Some(Plan::Merge(Job::Level0(level0.job(many)?))))
        .or_else(|| of_catalogue(map, policy))
        .or_else(|| (0..map.partitions().count()).find_map(|at| of_partition(at, false)))
}
