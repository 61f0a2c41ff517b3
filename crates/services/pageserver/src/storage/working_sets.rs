//! The order of eviction among data that is in use. It has no I/O and no clock.
//!
//! Data that only scans have read is evicted first, down to an allowance. Then the largest branch of the largest tenant gives
//! up what it read longest ago. Data that several branches read is charged to one at a time, and stays until all have given it up.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_blobstore::PART_BYTES;
use lakebed_fair::{Holdings, Owner};

/// Three ranges for each of four shards.
const READ_AHEAD_BYTES: u64 = 12 * PART_BYTES;

/// A branch's last read of a layer or segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Read {
    pub owner: Owner,
    /// The tick of its first read.
    pub since: u64,
    pub at: (u64, u64),
    /// The branch has read it only during cold scans.
    pub is_scan: bool,
}

/// A layer, or a group of its chunks.
#[derive(Debug)]
pub(super) struct Cached {
    pub bytes: u64,
    pub reads: Vec<Read>,
}

/// The time of a read, and the index of its item.
type Use = ((u64, u64), usize);

#[derive(Default)]
struct Charges {
    holdings: Holdings,
    uses: BTreeMap<Owner, BTreeSet<Use>>,
    bytes: u64,
}

impl Charges {
    fn add(&mut self, index: usize, read: &Read, bytes: u64) {
        self.uses.entry(read.owner).or_default().insert((read.at, index));
        self.holdings.add(read.owner, bytes);
        self.bytes += bytes;
    }

    fn remove(&mut self, index: usize, read: &Read, bytes: u64) {
        if self
            .uses
            .get_mut(&read.owner)
            .is_some_and(|uses| uses.remove(&(read.at, index)))
        {
            self.holdings.remove(read.owner, bytes);
            self.bytes -= bytes;
        }
    }

    fn next(&self) -> Option<usize> {
        Some(self.uses.get(&self.holdings.largest()?)?.first()?.1)
    }
}

/// Each item's position in the order of eviction; `None` for an item without reads.
pub(super) fn eviction_order(mut items: Vec<Cached>) -> Vec<Option<u64>> {
    let (mut all, mut scans) = (Charges::default(), Charges::default());
    let charge = |index, item: &Cached, all: &mut Charges, scans: &mut Charges| {
        if let Some(read) = item.reads.last() {
            all.add(index, read, item.bytes);
            if read.is_scan {
                scans.add(index, read, item.bytes);
            }
        }
    };
    for (index, item) in items.iter_mut().enumerate() {
        if item.reads.iter().any(|read| !read.is_scan) {
            item.reads.retain(|read| !read.is_scan);
        }
        charge(index, item, &mut all, &mut scans);
    }
    let owners: BTreeSet<Owner> = items
        .iter()
        .flat_map(|item| &item.reads)
        .map(|read| read.owner)
        .collect();
    let allowance = match owners.len() {
        1 => u64::MAX,
        _ => (all.bytes / 8).max(READ_AHEAD_BYTES.min(all.bytes / 3)),
    };
    let mut order = vec![None; items.len()];
    for position in 0.. {
        let charges = if scans.bytes > allowance { &scans } else { &all };
        let Some(index) = charges.next() else { break };
        let item = &mut items[index];
        let read = item.reads.pop().expect("an item is charged to its last reader");
        all.remove(index, &read, item.bytes);
        scans.remove(index, &read, item.bytes);
        charge(index, item, &mut all, &mut scans);
        order[index] = Some(position);
    }
    order
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use lakebed_types::{TenantId, TimelineId};

    use super::*;

    /// A disk with room for 64 layers.
    #[derive(Default)]
    struct Disk {
        layers: BTreeMap<u32, Vec<Read>>,
        time: u64,
    }

    impl Disk {
        fn read(&mut self, (tenant, branch): (u8, u8), layers: Range<u32>, is_scan: bool) {
            let owner = Owner::new(TenantId([tenant; 16]), TimelineId([branch; 16]));
            for layer in layers {
                self.time += 1;
                self.layers.entry(layer).or_default().push(Read {
                    owner,
                    since: 0,
                    at: (self.time, 0),
                    is_scan,
                });
                if self.layers.len() > 64 {
                    let items = self.layers.values().map(|reads| Cached {
                        bytes: 64 << 20,
                        reads: reads.clone(),
                    });
                    let order = eviction_order(items.collect()).into_iter();
                    let (_, first) = order.zip(self.layers.keys().copied()).min().unwrap();
                    self.layers.remove(&first);
                }
            }
        }

        fn has(&self, layers: Range<u32>) -> usize {
            self.layers.range(layers).count()
        }
    }

    #[test]
    fn scans_take_an_eighth_of_a_disk_that_others_use_and_all_of_their_own() {
        let mut disk = Disk::default();
        disk.read((1, 1), 0..56, false);
        // A scan is not cold while it reads cached layers.
        disk.read((1, 2), 0..56, false);
        disk.read((1, 2), 56..200, true);
        disk.read((2, 1), 1000..1200, true);
        assert_eq!(
            [0..56, 196..200, 1196..1200].map(|layers| disk.has(layers)),
            [56, 4, 4]
        );

        let mut disk = Disk::default();
        disk.read((1, 1), 0..56, false);
        disk.read((1, 1), 100..164, true);
        assert_eq!(disk.has(100..164), 64);
    }

    #[test]
    fn other_reads_take_a_fair_share_and_a_shared_layer_stays_for_its_smallest_reader() {
        let mut disk = Disk::default();
        disk.read((1, 1), 0..10, false);
        disk.read((1, 2), 0..200, false);
        assert_eq!((disk.has(0..10), disk.has(146..200)), (10, 54));
        for branch in 1..5 {
            let first = u32::from(branch) * 1000;
            disk.read((2, branch), first..first + 100, false);
        }
        assert_eq!(
            [0..10, 178..200, 1000..2000].map(|layers| disk.has(layers)),
            [10, 22, 8]
        );
    }
}
