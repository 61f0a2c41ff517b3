//! What level 0 weighs: whether a merge of a partition is worth it, or level 0 is rather merged with itself.
//!
//! A merge of a partition writes its current layer again, however little there is to add. So it waits until the partition's part of
//! level 0 is at least one byte for so many of that ([`PlanPolicy::rewrite`](crate::PlanPolicy::rewrite)). Until then level 0 grows, and its layers become
//! one again and again, as many as have grown alike: so a byte is written a few times more, and reads ask a few layers, the more
//! the larger the database, as a logarithm grows. Merged at every fourth flush of 30 MB whatever it costs, a database of 1 TB would be written
//! some 8000 times for what was written to it once; so it is about 16 times, and five layers of level 0 are asked on average.

use lakebed_types::{Lsn, PageKey};

use crate::{LayerDesc, LayerId, LayerMap, Partition};

/// A layer is merged with newer ones that together have one byte for so many of its own.
const ALIKE: u64 = 2;
/// A compaction's output is cut where it skips more than one partition in so many, and thus less often than that.
const GAPS: usize = 8;

/// Level-0 layers that follow each other and are to become one, or if that would be large, several, each of other pages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Level0Job {
    /// Oldest first.
    pub inputs: Vec<LayerId>,
    /// From the first one's first LSN to the last one's last.
    pub lsns: (Lsn, Lsn),
    /// First pages of partitions and what each has taken over: that is not in the new layers.
    pub through: Vec<(PageKey, Lsn)>,
}

impl Level0Job {
    /// Whether an output ends between two consecutive pages because many partitions lie between them. A layer is attributed to all
    /// partitions that it spans, so a gap would hide which of them are due. A job that fills no layer is not worth more requests.
    pub fn cuts_between(
        &self,
        (page, next): (&PageKey, &PageKey),
        input_bytes: u64,
        layer_bytes: u64,
    ) -> bool {
        let partition = |key| self.through.partition_point(|(from, _)| from <= key);
        input_bytes >= layer_bytes && partition(next) > partition(page) + 1 + self.through.len() / GAPS
    }

    /// Up to where the page's partition has taken over level 0.
    pub(crate) fn taken(&self, key: &PageKey) -> Lsn {
        let after = self.through.partition_point(|(from, _)| from <= key);
        let of = after.checked_sub(1).and_then(|at| self.through.get(at));
        of.map_or(Lsn(0), |(_, through)| *through)
    }
}

/// Layers of level 0 that cover the same LSNs, each of other pages: for a read they are one.
struct Tier<'a> {
    layers: Vec<&'a LayerDesc>,
    bytes: u64,
}

/// See the module header.
pub(crate) struct Level0<'a> {
    map: &'a LayerMap,
    /// For each partition, the number of layers that it has yet to take over, and its share of their bytes.
    left: Vec<(usize, u64)>,
    /// The newest tiers that have grown alike, oldest first.
    alike: Vec<Tier<'a>>,
}

impl<'a> Level0<'a> {
    pub(crate) fn new(map: &'a LayerMap) -> Level0<'a> {
        let (left, alike) = (shares(map, |desc| desc.bytes), alike(tiers(map)));
        Level0 { map, left, alike }
    }

    /// About how many bytes the partition with this index has yet to take over.
    pub(crate) fn bytes(&self, at: usize) -> u64 {
        self.left[at].1
    }

    /// The index of the partition that waits for its compaction with the most layers, and at least `least`.
    pub(crate) fn ripest(&self, least: usize, rewrite: u64) -> Option<usize> {
        let (mut ripest, mut least) = (None, least);
        for (at, (_, partition)) in self.map.partitions().enumerate() {
            if self.left[at].0 >= least && self.waiting(at, partition, rewrite).1 {
                (ripest, least) = (Some(at), self.left[at].0 + 1);
            }
        }
        ripest
    }

    /// How many layers of a partition wait for a merge, and whether for its own: that is so if there is a byte to add to its current
    /// layer for so many that it has.
    pub(crate) fn waiting(&self, at: usize, partition: &Partition, rewrite: u64) -> (usize, bool) {
        let (count, bytes) = self.left[at];
        let current = partition.current.and_then(|id| self.map.get(id));
        match bytes.saturating_mul(rewrite) >= current.map_or(0, |desc| desc.bytes) {
            true => (count, true),
            false => (count.min(self.alike.len()), false),
        }
    }

    /// The index of a partition that should take over level 0 before [`Level0::job`] copies its values once more.
    ///
    /// When busy partitions have taken their part of a tier, the rest is small, and so joins every later compaction of level 0. The
    /// ratio of the LSN ranges estimates how often it has, at half its present size on average. It moves once those copies have
    /// cost as much as new current layers, which minimises the sum of both.
    pub(crate) fn left_behind(&self) -> Option<usize> {
        let newest = self.alike.last()?.layers.first()?.last;
        let (oldest, newer) = self.alike.split_first()?;
        let newer_bytes: u64 = newer.iter().map(|tier| tier.bytes).sum();
        oldest.layers.iter().find_map(|desc| {
            // Images for reads fill layers without WAL. Counting them keeps the rewrite smaller than the tier's WAL.
            let step = (newest.0 - desc.last.0).max(newer_bytes);
            let copies = (desc.last.0 - desc.first.0).checked_div(step)?;
            let current = |at| self.map.current_bytes(self.map.partition(at).1);
            let rewritten: u64 = self.map.waiting_for(desc).map(current).sum();
            let is_due = copies > ALIKE && desc.bytes.saturating_mul(copies) / 2 >= rewritten;
            self.map.waiting_for(desc).next().filter(|_| is_due)
        })
    }

    /// Makes one of the newest layers, if at least so many have grown alike.
    pub(crate) fn job(&self, least: usize) -> Option<Level0Job> {
        let layers = self.alike.iter().flat_map(|tier| &tier.layers);
        let layers: Vec<&LayerDesc> = layers.copied().collect();
        let (first, last) = (layers.first()?, layers.last()?);
        (self.alike.len() >= least.max(2)).then(|| Level0Job {
            inputs: layers.iter().map(|desc| desc.id).collect(),
            lsns: (first.first, last.last),
            through: through(self.map),
        })
    }
}

/// Divides `amount` of each layer evenly among the partitions that have yet to take it over. Returns for each partition the number
/// of layers with an amount, and the sum of its shares.
pub(crate) fn shares(map: &LayerMap, amount: impl Fn(&LayerDesc) -> u64) -> Vec<(usize, u64)> {
    let mut shares = vec![(0, 0u64); map.partitions().count()];
    for desc in map.level0_layers() {
        let amount = amount(desc);
        if amount > 0 {
            let share = amount / map.waiting_for(desc).count().max(1) as u64;
            for at in map.waiting_for(desc) {
                shares[at] = (shares[at].0 + 1, shares[at].1.saturating_add(share));
            }
        }
    }
    shares
}

/// First pages of partitions, and what each has taken over.
pub(crate) fn through(map: &LayerMap) -> Vec<(PageKey, Lsn)> {
    let partitions = map.partitions();
    partitions
        .map(|(range, partition)| (range.from, partition.through))
        .collect()
}

/// Oldest first.
fn tiers(map: &LayerMap) -> Vec<Tier<'_>> {
    let mut tiers: Vec<Tier<'_>> = Vec::new();
    for desc in map.level0_layers() {
        let same = |tier: &&mut Tier<'_>| {
            let first = tier.layers.first();
            first.is_some_and(|first| (first.first, first.last) == (desc.first, desc.last))
        };
        match tiers.last_mut().filter(same) {
            Some(tier) => {
                tier.layers.push(desc);
                tier.bytes += desc.bytes;
            }
            None => tiers.push(Tier {
                layers: vec![desc],
                bytes: desc.bytes,
            }),
        }
    }
    tiers
}

/// The newest ones, as far back as each is not far larger than all after it.
fn alike(mut tiers: Vec<Tier<'_>>) -> Vec<Tier<'_>> {
    let mut after = 0u64;
    let newest_first = tiers.iter().rev().enumerate();
    let alike = newest_first.take_while(|(number, tier)| {
        let alike = *number == 0 || tier.bytes <= after.saturating_mul(ALIKE);
        after = after.saturating_add(tier.bytes);
        // What was imported is read at its own LSN, which would be that of nothing in a layer of more.
        alike && tier.layers.iter().all(|desc| desc.first < desc.last)
    });
    let older = tiers.len() - alike.count();
    tiers.split_off(older)
}
