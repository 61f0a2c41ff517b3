//! A sparse file with some chunks of an object.
//!
//! A *chunk* is the least that is fetched. A *segment* is the most. Eviction takes a [`Group`], and punches holes in the
//! file. Reads take no lock: they compare the versions of their chunks before and after.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use lakebed_fair::Owner;
use lakebed_layer::format::ReadError;
use rustix::fs::{FallocateFlags, fallocate};

use super::disk_space::Space;
use super::last_read::{LastRead, ReaderSet};
use super::layer_disk::LayerDisk;

/// At 20 ms and 100 MB/s, the transfer of a chunk adds little to the latency.
pub(super) const CHUNK_BYTES: u64 = 128 << 10;
/// For how long wasted read-ahead narrows the next one.
const WASTE_TICKS: u64 = 30;
/// How long a point read waits for another branch's fetch, which may be at the end of that branch's queue.
const SHARED_WAIT: Duration = Duration::from_millis(100);

/// A read of these bytes of a file has to wait for object storage.
#[derive(Clone, Debug, thiserror::Error)]
#[error("bytes {0:?} have not been fetched")]
pub(crate) struct NotFetched(pub(crate) Range<u64>);

impl NotFetched {
    /// The range that a failed read needs, if that is why it failed.
    pub(crate) fn of(error: &ReadError) -> Option<NotFetched> {
        match error {
            ReadError::Io { source, .. } => source.get_ref()?.downcast_ref().cloned(),
            ReadError::Damaged(_) => None,
        }
    }
}

/// See the module header.
#[derive(Debug)]
pub(crate) struct Chunks {
    pub file: File,
    /// The length of the object.
    pub length: u64,
    disk: Arc<LayerDisk>,
    owner: Owner,
    chunks: Box<[Chunk]>,
    segments: Box<[Segment]>,
    /// Chunks in a segment; a power of two.
    width: usize,
    /// Excludes a write and an eviction from each other.
    changing: Mutex<()>,
}

#[derive(Debug, Default)]
struct Chunk {
    /// Rises with each write and eviction, so it is odd while the chunk is present.
    version: AtomicU64,
    pins: Mutex<u32>,
    is_unread: AtomicBool,
    /// A [`ReaderSet`] of its segment.
    readers: AtomicU16,
    fetching: tokio::sync::Mutex<()>,
}

impl Chunk {
    fn pins(&self) -> MutexGuard<'_, u32> {
        self.pins.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks it absent if it is present and not pinned, and returns whether it did.
    fn withdraw(&self) -> bool {
        let pins = self.pins();
        let is_free = *pins == 0 && self.is_present();
        if is_free {
            self.readers.store(0, Relaxed);
            self.version.fetch_add(1, SeqCst);
        }
        is_free
    }

    fn is_present(&self) -> bool {
        self.version.load(SeqCst) % 2 == 1
    }
}

#[derive(Debug, Default)]
struct Segment {
    bytes: AtomicU64,
    last_read: LastRead,
    /// Shared by fetches of single chunks.
    fetching: tokio::sync::RwLock<()>,
    /// The fetches that hold or await its locks.
    fetches: Mutex<Vec<Weak<Fetch>>>,
    /// How often in a row it was evicted mostly unread, and until which tick that counts.
    wasted: (AtomicU32, AtomicU64),
}

#[derive(Debug)]
struct Fetch {
    owner: Owner,
    /// `None` if it locks the whole segment.
    chunk: Option<usize>,
}

impl Segment {
    /// Lists a fetch until it is dropped. Returns whether it is of one chunk, and waits for other branches only.
    fn enter(&self, fetch: &Arc<Fetch>) -> bool {
        let mut fetches = self.fetches.lock().unwrap_or_else(PoisonError::into_inner);
        fetches.retain(|other| other.strong_count() > 0);
        let is_own =
            |other: Arc<Fetch>| other.owner == fetch.owner && other.chunk.or(fetch.chunk) == fetch.chunk;
        let is_first = !fetches.iter().filter_map(Weak::upgrade).any(is_own);
        fetches.push(Arc::downgrade(fetch));
        is_first && fetch.chunk.is_some()
    }

    fn times_wasted(&self, tick: u64) -> u32 {
        match tick < self.wasted.1.load(Relaxed) {
            true => self.wasted.0.load(Relaxed),
            false => 0,
        }
    }
}

/// The chunks of a segment that the same branches have read. A scan thus cannot enlarge what another branch is charged for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Group {
    segment: usize,
    pub readers: ReaderSet,
}

/// Keeps chunks from eviction until it is dropped.
#[derive(Debug)]
pub(crate) struct Pinned(Arc<Chunks>, Range<usize>);

impl Drop for Pinned {
    fn drop(&mut self) {
        for chunk in &self.0.chunks[self.1.clone()] {
            *chunk.pins() -= 1;
        }
    }
}

/// The largest power of two of chunks that fits into `bytes`, and at least one.
fn whole_chunks(bytes: u64) -> usize {
    1 << (bytes / CHUNK_BYTES).max(1).ilog2()
}

impl Chunks {
    pub fn new(file: File, length: u64, disk: &Arc<LayerDisk>, owner: Owner) -> Arc<Chunks> {
        let (count, width) = (
            length.div_ceil(CHUNK_BYTES) as usize,
            whole_chunks(disk.longest_range()),
        );
        Arc::new(Chunks {
            file,
            length,
            disk: disk.clone(),
            owner,
            chunks: (0..count).map(|_| Chunk::default()).collect(),
            segments: (0..count.div_ceil(width)).map(|_| Segment::default()).collect(),
            width,
            changing: Mutex::default(),
        })
    }

    fn reader(&self) -> Owner {
        Owner::current().unwrap_or(self.owner)
    }

    fn touch(&self, number: usize) {
        let reader = self.segments[number / self.width]
            .last_read
            .touch(&self.disk, self.reader());
        self.chunks[number].readers.fetch_or(reader, Relaxed);
    }

    /// The disk space that it takes.
    pub fn bytes(&self) -> u64 {
        self.segments
            .iter()
            .map(|segment| segment.bytes.load(Relaxed))
            .sum()
    }

    /// The numbers of the chunks that hold the part of `range` within the file.
    pub fn covering(&self, range: &Range<u64>) -> Range<usize> {
        let end = range.end.min(self.length).div_ceil(CHUNK_BYTES);
        (range.start / CHUNK_BYTES).min(end) as usize..end as usize
    }

    fn offsets(&self, numbers: Range<usize>) -> Range<u64> {
        numbers.start as u64 * CHUNK_BYTES..self.length.min(numbers.end as u64 * CHUNK_BYTES)
    }

    /// The aligned group of `width` chunks that includes chunk `number`.
    fn around(&self, number: usize, width: usize) -> Range<usize> {
        let start = number / width * width;
        start..self.chunks.len().min(start + width)
    }

    /// Runs `read`, and fails with [`NotFetched`] unless `range` was present throughout.
    pub fn reading(&self, range: Range<u64>, read: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let numbers = self.covering(&range);
        let versions = || -> Option<u64> {
            let versions = self.chunks[numbers.clone()]
                .iter()
                .map(|chunk| chunk.version.load(SeqCst));
            versions
                .map(|version| (version % 2 == 1).then_some(version))
                .sum()
        };
        if let before @ Some(_) = versions() {
            let done = read();
            std::sync::atomic::fence(SeqCst);
            if versions() == before {
                for number in numbers {
                    self.chunks[number].is_unread.store(false, Relaxed);
                    self.touch(number);
                }
                return done;
            }
        }
        Err(io::Error::other(NotFetched(range)))
    }

    pub fn pin(self: &Arc<Self>, numbers: Range<usize>) -> Pinned {
        for chunk in &self.chunks[numbers.clone()] {
            *chunk.pins() += 1;
        }
        Pinned(self.clone(), numbers)
    }

    /// Returns the range to fetch for a chunk, of up to `read_ahead` bytes, or `None` if the chunk is present. Other
    /// fetches of that range wait until the guard is dropped; another branch's point read at most for [`SHARED_WAIT`].
    ///
    /// Ranges are aligned, so they suit scans in both directions and never overlap at their ends.
    pub async fn claim(&self, number: usize, read_ahead: u64) -> Option<(Range<u64>, impl Send + '_)> {
        let (chunk, segment) = (&self.chunks[number], &self.segments[number / self.width]);
        if chunk.is_present() {
            return None;
        }
        // More scans than the disk has room for would otherwise keep evicting each other's ranges.
        let widest = self.width.checked_shr(2 * segment.times_wasted(self.disk.tick()));
        let width = whole_chunks(read_ahead).min(widest.unwrap_or(0)).max(1);
        let fetch = Arc::new(Fetch {
            owner: self.reader(),
            chunk: (width == 1).then_some(number),
        });
        let may_overtake = segment.enter(&fetch);
        let single = async { (chunk.fetching.lock().await, segment.fetching.read().await) };
        let guard = match width {
            1 if may_overtake => (tokio::time::timeout(SHARED_WAIT, single).await.ok(), None, fetch),
            1 => (Some(single.await), None, fetch),
            _ => (None, Some(segment.fetching.write().await), fetch),
        };
        let mut absent = self
            .around(number, width)
            .filter(|number| !self.chunks[*number].is_present());
        let first = absent.next()?;
        let last = absent.next_back().unwrap_or(first);
        (!chunk.is_present()).then(|| (self.offsets(first..last + 1), guard))
    }

    /// Stores a range that [`Chunks::claim`] returned. It may evict, and blocks.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let numbers = self.covering(&(offset..offset + bytes.len() as u64));
        let segment = &self.segments[numbers.start / self.width];
        for (number, bytes) in numbers.zip(bytes.chunks(CHUNK_BYTES as usize)) {
            let (chunk, length) = (&self.chunks[number], bytes.len() as u64);
            self.touch(number);
            let mut space = Space::of(&self.disk, 0);
            space.grow(length);
            let _changing = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
            if !chunk.is_present() {
                // Btrfs frees only whole extents, so each chunk gets its own. The write reports a full disk.
                let _ = fallocate(
                    &self.file,
                    FallocateFlags::empty(),
                    number as u64 * CHUNK_BYTES,
                    length,
                );
                self.file.write_all_at(bytes, number as u64 * CHUNK_BYTES)?;
                self.disk.count(length);
                segment.bytes.fetch_add(length, Relaxed);
                chunk.is_unread.store(true, Relaxed);
                chunk.version.fetch_add(1, SeqCst);
            }
        }
        Ok(())
    }

    /// The groups that take space, with their bytes and the reads of their segments.
    pub fn resident(&self) -> impl Iterator<Item = (Group, u64, &LastRead)> {
        let segments =
            (0..self.segments.len()).filter(|number| self.segments[*number].bytes.load(Relaxed) > 0);
        segments.flat_map(move |segment| {
            let mut groups = BTreeMap::new();
            let chunks = &self.chunks[self.around(segment * self.width, self.width)];
            for chunk in chunks.iter().filter(|chunk| chunk.is_present()) {
                *groups.entry(chunk.readers.load(Relaxed)).or_default() += CHUNK_BYTES;
            }
            let read = &self.segments[segment].last_read;
            groups
                .into_iter()
                .map(move |(readers, bytes)| (Group { segment, readers }, bytes, read))
        })
    }

    /// Evicts the unpinned chunks of a group, and returns their bytes. After an error, only dropping the file frees them.
    pub fn evict(&self, Group { segment, readers }: Group) -> io::Result<u64> {
        let _changing = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        // The number may be from an earlier copy, in a longer form.
        let segment = segment.min(self.segments.len() - 1);
        let numbers = self.around(segment * self.width, self.width);
        let numbers = numbers.filter(|number| self.chunks[*number].readers.load(Relaxed) == readers);
        let numbers: Vec<usize> = numbers.filter(|number| self.chunks[*number].withdraw()).collect();
        let unread = numbers
            .iter()
            .filter(|number| self.chunks[**number].is_unread.load(Relaxed))
            .count();
        let (segment, mut freed) = (&self.segments[segment], 0);
        for run in numbers.chunk_by(|a, b| a + 1 == *b) {
            let Range { start, end } = self.offsets(run[0]..run[0] + run.len());
            let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(&self.file, hole, start, run.len() as u64 * CHUNK_BYTES)?;
            segment.bytes.fetch_sub(end - start, Relaxed);
            self.disk.uncount(end - start);
            freed += end - start;
        }
        if segment.bytes.load(Relaxed) == 0 {
            segment.last_read.forget_readers();
        }
        if unread * 2 > numbers.len() {
            let tick = self.disk.tick();
            segment
                .wasted
                .0
                .store(usize::BITS.min(segment.times_wasted(tick) + 1), Relaxed);
            segment.wasted.1.store(tick + WASTE_TICKS, Relaxed);
        }
        Ok(freed)
    }
}

impl Drop for Chunks {
    fn drop(&mut self) {
        self.disk.uncount(self.bytes());
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_point_read_overtakes_only_the_fetch_of_another_branch() {
        let chunks = Chunks::new(
            tempfile::tempfile().unwrap(),
            20 << 20,
            &Arc::default(),
            Owner::default(),
        );
        let other = Owner::of_tenant(lakebed_types::TenantId([1; 16]));
        let claim = |read_ahead| tokio::time::timeout(SHARED_WAIT * 2, chunks.claim(3, read_ahead));
        for read_ahead in [0, u64::MAX] {
            let _queued = chunks.claim(3, read_ahead).await;
            assert!(claim(0).await.is_err());
            assert!(other.scope(claim(u64::MAX)).await.is_err());
            assert!(matches!(other.scope(claim(0)).await, Ok(Some(_))));
        }
    }

    #[tokio::test]
    async fn an_eviction_frees_blocks_spares_pins_and_fails_the_reads_that_it_overlaps() {
        let disk = Arc::default();
        let chunks = Chunks::new(tempfile::tempfile().unwrap(), 20 << 20, &disk, Owner::default());
        let claim = async |number, read_ahead| chunks.claim(number, read_ahead).await.map(|(range, _)| range);
        assert_eq!(claim(70, 0).await, Some(70 * CHUNK_BYTES..71 * CHUNK_BYTES));
        assert_eq!(claim(70, u64::MAX).await, Some(8 << 20..16 << 20));
        chunks.write(0, &vec![1; 1 << 20]).unwrap();
        assert_eq!(claim(7, u64::MAX).await, None);
        assert_eq!(claim(9, u64::MAX).await, Some(1 << 20..8 << 20));

        let _pinned = chunks.pin(3..4);
        let evict_and_restore = || {
            chunks
                .evict(chunks.resident().next().unwrap().0)
                .and_then(|_| chunks.write(0, &vec![1; CHUNK_BYTES as usize]))
        };
        assert!(
            chunks
                .reading(0..10, evict_and_restore)
                .unwrap_err()
                .get_ref()
                .unwrap()
                .is::<NotFetched>()
        );
        chunks
            .reading(3 * CHUNK_BYTES..4 * CHUNK_BYTES, || Ok(()))
            .unwrap();
        assert_eq!(disk.used().bytes, 2 * CHUNK_BYTES);
        assert!(chunks.file.metadata().unwrap().blocks() * 512 < 3 * CHUNK_BYTES);
        assert_eq!(
            claim(20, u64::MAX).await,
            Some(2 << 20..4 << 20),
            "most of it was evicted unread"
        );
    }

    #[test]
    fn an_eviction_frees_space_on_xfs_and_btrfs() {
        for kind in ["xfs", "btrfs"] {
            let home = lakebed_pgtest::temp_dir();
            let _disk = lakebed_pgtest::SmallDisk::of_kind(kind, &home.path().join("disk"), 1 << 30);
            let file = tempfile::tempfile_in(home.path().join("disk")).unwrap();
            let chunks = Chunks::new(file, 40 << 20, &Arc::default(), Owner::default());
            let free = || {
                (0..2).for_each(|_| rustix::fs::syncfs(&chunks.file).unwrap());
                let disk = rustix::fs::fstatvfs(&chunks.file).unwrap();
                disk.f_bfree * disk.f_frsize
            };
            let (empty, mut pins) = (free(), Vec::new());
            for offset in (0..chunks.length).step_by(8 << 20) {
                chunks.write(offset, &vec![1; 8 << 20]).unwrap();
                pins.push(chunks.pin(chunks.covering(&(offset..offset + 1))));
            }
            assert_eq!((empty - free()) >> 20, 40, "{kind}");
            for (group, ..) in chunks.resident() {
                chunks.evict(group).unwrap();
            }
            assert_eq!(chunks.bytes(), 5 * CHUNK_BYTES);
            assert!(empty - free() < 2 << 20, "{kind}");
        }
    }
}
