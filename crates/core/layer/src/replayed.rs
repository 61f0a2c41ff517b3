//! What reads replay, and when that has paid for images.
//!
//! [`ImagePolicy`](crate::ImagePolicy) bounds a page's chain whether or not anybody reads the page. Where pages are read again and
//! again without being changed, short chains too cost more in the end than images would: each read collects and replays the same
//! deltas. So the deltas that reads replay are added up for each partition, and when they come to [`PlanPolicy::replayed`] for each
//! of its pages, it is merged with an image of every page's newest version. Such merges cost no more than in proportion to what
//! reads have cost before, and a partition that nobody reads has none.
//!
//! Only what current layers and those of level 0 have counts: a merge moves what is older into history, which no image of a
//! newest version makes shorter.

use std::collections::BTreeMap;

use lakebed_types::PageKey;

use crate::{LayerMap, Partition, PlanPolicy};

/// Deltas that reads have replayed since the last merge, by partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replayed {
    /// By the first page.
    of: BTreeMap<PageKey, u64>,
}

impl Replayed {
    /// Counts deltas that reads replayed of a page. Whether by these its partition has become worth a merge.
    pub fn add(&mut self, map: &LayerMap, key: &PageKey, deltas: u64, policy: &PlanPolicy) -> bool {
        let Some(partition) = map.partition_of(key) else {
            return false;
        };
        let before = self.pays_for_images(map, partition, policy);
        let sum = self.of.entry(partition.from).or_default();
        *sum = sum.saturating_add(deltas);
        !before && self.pays_for_images(map, partition, policy)
    }

    /// Forgets what was counted for the partition that begins with this page: it was merged.
    pub fn forget(&mut self, from: &PageKey) {
        self.of.remove(from);
    }

    /// Forgets partitions that were joined with their neighbours.
    pub fn forget_all_but(&mut self, map: &LayerMap) {
        self.of.retain(|from, _| {
            map.partition_of(from)
                .is_some_and(|partition| partition.from == *from)
        });
    }

    /// Whether a merge of the partition is to give every page an image.
    pub(crate) fn pays_for_images(&self, map: &LayerMap, partition: &Partition, policy: &PlanPolicy) -> bool {
        let Some(&replayed) = self.of.get(&partition.from) else {
            return false;
        };
        let price = policy.replayed.saturating_mul(pages(map, partition).max(1));
        price > 0 && replayed >= price
    }
}

/// About how many pages a partition has: those of its current layer, or of the largest layer that will become one.
fn pages(map: &LayerMap, partition: &Partition) -> u64 {
    let current = partition.current.and_then(|id| map.get(id));
    let level0 = || map.level0_layers().map(|desc| desc.pages).max();
    current.map(|desc| desc.pages).or_else(level0).unwrap_or_default()
}
