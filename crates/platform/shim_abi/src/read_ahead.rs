//! The read-ahead of one sequential reader. It remains for callers of the released API; the shim uses [`crate::demand`].

use core::ops::Range;

/// Consecutive blocks that make a scan, and the interval at which it is extended.
const RUN_BLOCKS: u32 = 16;
/// The window at first.
const SMALLEST_WINDOW: u32 = 64;
/// The window at most, 4 MiB. Point reads of other sessions may queue behind it.
const LARGEST_WINDOW: u32 = 512;

/// The recent reads of one descriptor.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scan {
    /// The block after the last read.
    pub next: u32,
    /// Consecutive blocks before it.
    pub run: u32,
    /// Those, and the blocks of the long runs before them: each worker of a parallel scan skips the others' chunks.
    pub scanned: u32,
}

impl Scan {
    /// Notes a read of `first..end`, and returns the blocks that should be on their way.
    pub fn read(&mut self, first: u32, end: u32) -> Option<Range<u32>> {
        let count = end - first;
        if first != self.next {
            if self.run < RUN_BLOCKS || first < self.next {
                self.scanned = 0;
            }
            self.run = 0;
        }
        self.next = end;
        self.run = self.run.saturating_add(count);
        self.scanned = self.scanned.saturating_add(count);
        if self.run < RUN_BLOCKS || end % RUN_BLOCKS >= count {
            return None;
        }
        let window = self.scanned.clamp(SMALLEST_WINDOW, LARGEST_WINDOW);
        // The end advances in steps, so that requests are few and large.
        let step = (window / 4).next_power_of_two();
        Some(end..end.saturating_add(window) / step * step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How far ahead of the reader the last request of these reads ended.
    fn ahead(reads: impl Iterator<Item = u32>) -> Option<usize> {
        let mut scan = Scan::default();
        let requests = reads.filter_map(|block| scan.read(block, block + 1));
        requests.last().map(|blocks| blocks.len())
    }

    #[test]
    fn the_window_grows_with_a_scan_and_ends_with_it() {
        assert_eq!(ahead(0..15), None);
        assert_eq!(ahead(0..16), Some(64));
        assert_eq!(ahead(0..4096), Some(512));
        assert_eq!(ahead((0..4096).step_by(2)), None);
        let one_of_three_workers = (0..4096).filter(|block| block / 128 % 3 == 1);
        assert_eq!(ahead(one_of_three_workers), Some(512));
        assert_eq!(ahead((0..4096).chain([5000]).chain(6000..6016)), Some(64));
    }
}
