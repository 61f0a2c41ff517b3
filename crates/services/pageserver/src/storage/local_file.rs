//! A layer's file on local disk.
//!
//! Reads of pages run in tasks of the runtime, which must not wait for a disk: while one does, no other request of its thread
//! goes on. Nearly always the block is in the operating system's page cache. [`without_waiting`] makes reads of files in its
//! scope fail where it is not (`RWF_NOWAIT`); who gets that error makes the read again on a thread that may wait, next to
//! those of other pages. There is no guess about what is cached, and a read that finds everything costs one system call as before;
//! none if it is of a block that is read often ([`crate::read::block_cache`]).
//!
//! That failed read is not lost: the operating system begins to fetch the block. Reads past its page cache (`O_DIRECT`) could not
//! begin so, and came to half as many pages a second (docs/internals/pageserver.md).

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use lakebed_crypto::container;
use lakebed_layer::format::ReadAt;
use rustix::io::{Errno, ReadWriteFlags, preadv2};

use crate::read::block_cache::BlocksOfFile;
use crate::storage::chunks::Chunks;

/// Blocks up to here are read into memory that is used again.
const SCRATCH_BYTES: usize = 128 << 10;

thread_local! {
    /// Where blocks are read to that are decoded at once into other memory.
    static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    /// Whether reads may wait for the disk.
    static MAY_WAIT: Cell<bool> = const { Cell::new(true) };
    /// Whether reads that may not wait put their blocks into the cache.
    static KEEPS: Cell<bool> = const { Cell::new(true) };
}

/// Does something in which reads of local files fail with [`io::ErrorKind::WouldBlock`] instead of waiting for the disk.
pub fn without_waiting<T>(work: impl FnOnce() -> T) -> T {
    in_scope(false, work)
}

/// As [`without_waiting`], for a scan: its blocks are read once, and are not cached.
pub(crate) fn scanning<T>(work: impl FnOnce() -> T) -> T {
    let before = KEEPS.replace(false);
    let done = without_waiting(work);
    KEEPS.set(before);
    done
}

/// The opposite, inside of that.
pub fn waiting<T>(work: impl FnOnce() -> T) -> T {
    in_scope(true, work)
}

fn in_scope<T>(may_wait: bool, work: impl FnOnce() -> T) -> T {
    struct Before(bool);
    impl Drop for Before {
        fn drop(&mut self) {
            MAY_WAIT.set(self.0);
        }
    }
    let _before = Before(MAY_WAIT.replace(may_wait));
    work()
}

/// A local file as a source of blocks.
#[derive(Debug)]
pub struct LocalFile {
    file: File,
    kept: Option<BlocksOfFile>,
    /// Set for an encrypted file. Offsets and cached blocks are then those of its plaintext.
    container: Option<container::Reader>,
    /// Set for a [partial](crate::storage::partial_layer) file.
    chunks: Option<Arc<Chunks>>,
}

impl From<File> for LocalFile {
    fn from(file: File) -> LocalFile {
        LocalFile {
            file,
            kept: None,
            container: None,
            chunks: None,
        }
    }
}

impl LocalFile {
    /// A file of which memory keeps blocks that are read without waiting. What scans it leaves them alone.
    pub fn kept(file: File, blocks: BlocksOfFile) -> LocalFile {
        LocalFile {
            file,
            kept: Some(blocks),
            container: None,
            chunks: None,
        }
    }

    /// Reads the content of `container`, if the file is one.
    pub(crate) fn decrypting(self, container: Option<container::Reader>) -> LocalFile {
        LocalFile { container, ..self }
    }

    /// Reads only these chunks, if any are given.
    pub(crate) fn having(self, chunks: Option<Arc<Chunks>>) -> LocalFile {
        LocalFile { chunks, ..self }
    }

    pub(crate) fn is_partial(&self) -> bool {
        self.chunks.is_some()
    }

    /// Reads and decrypts only the chunks that hold a range.
    fn with_decrypted<T>(
        &self,
        container: &container::Reader,
        (offset, length): (u64, usize),
        look: impl FnOnce(&[u8]) -> T,
    ) -> io::Result<T> {
        let span = container
            .locate(offset, length)
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        with_scratch(span.stored_len(), |stored| {
            self.read(stored, span.stored.start)?;
            Ok(look(container.decrypt(&span, stored)?))
        })
    }

    fn read_vec(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        if let Some(container) = &self.container {
            return self.with_decrypted(container, (offset, length), <[u8]>::to_vec);
        }
        let mut bytes = vec![0; length];
        self.read(&mut bytes, offset)?;
        Ok(bytes)
    }

    fn read(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        match &self.chunks {
            Some(chunks) => chunks.reading(offset..offset.saturating_add(bytes.len() as u64), || {
                self.read_file(bytes, offset)
            }),
            None => self.read_file(bytes, offset),
        }
    }

    fn read_file(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        if MAY_WAIT.get() || bytes.is_empty() {
            return self.file.read_exact_at(bytes, offset);
        }
        let wanted = bytes.len();
        match preadv2(
            &self.file,
            &mut [IoSliceMut::new(bytes)],
            offset,
            ReadWriteFlags::NOWAIT,
        ) {
            Ok(read) if read == wanted => Ok(()),
            // Its end: said at once, and by name.
            Ok(0) => self.file.read_exact_at(bytes, offset),
            // A part of it is there.
            Ok(_) | Err(Errno::AGAIN) => Err(io::ErrorKind::WouldBlock.into()),
            // Not every file system can tell.
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INTR) => self.file.read_exact_at(bytes, offset),
            Err(error) => Err(error.into()),
        }
    }
}

/// Lends a buffer of `length` bytes with any content.
fn with_scratch<T>(length: usize, work: impl FnOnce(&mut [u8]) -> T) -> T {
    if length > SCRATCH_BYTES {
        return work(&mut vec![0; length]);
    }
    SCRATCH.with_borrow_mut(|scratch| {
        if scratch.len() < length {
            scratch.resize(length, 0);
        }
        work(&mut scratch[..length])
    })
}

impl ReadAt for LocalFile {
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        self.read_vec(offset, length).map(Bytes::from)
    }

    fn with_bytes<T>(&self, offset: u64, length: usize, look: impl Fn(&[u8]) -> T) -> io::Result<T> {
        if length > SCRATCH_BYTES {
            return self.read_at(offset, length).map(|bytes| look(&bytes));
        }
        if let Some(kept) = self.kept.as_ref().filter(|_| !MAY_WAIT.get() && KEEPS.get()) {
            if let Some(seen) = kept.look(offset, length, &look) {
                return Ok(seen);
            }
            if kept.admits(offset) {
                let bytes = self.read_vec(offset, length)?.into_boxed_slice();
                let seen = look(&bytes);
                kept.put(offset, bytes);
                return Ok(seen);
            }
        }
        if let Some(container) = &self.container {
            return self.with_decrypted(container, (offset, length), look);
        }
        with_scratch(length, |bytes| {
            self.read(bytes, offset)?;
            Ok(look(bytes))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::read::block_cache::BlockCache;

    #[test]
    fn what_is_not_in_memory_is_not_waited_for() {
        let content: Vec<u8> = (0..200_000u32).flat_map(u32::to_le_bytes).collect();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&content).unwrap();
        file.sync_all().unwrap();
        let local = LocalFile::from(file.try_clone().unwrap());
        let read = || local.read_at(300_000, 9000);
        let same = |read: io::Result<Bytes>| assert!(read.unwrap()[..] == content[300_000..309_000]);
        same(read());
        same(without_waiting(read));
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        // A file system that has no disk keeps it.
        match without_waiting(read) {
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
            kept => same(kept),
        }
        same(without_waiting(|| waiting(read)));
        same(without_waiting(read));
        for (offset, length) in [(content.len() as u64 - 10, 11), (content.len() as u64 + 5, 1)] {
            let beyond = without_waiting(|| local.read_at(offset, length)).unwrap_err();
            // What is there of it may be told apart from its end by waiting only.
            let kinds = [io::ErrorKind::UnexpectedEof, io::ErrorKind::WouldBlock];
            assert!(kinds.contains(&beyond.kind()), "{beyond}");
            assert_eq!(
                local.read_at(offset, length).unwrap_err().kind(),
                io::ErrorKind::UnexpectedEof
            );
        }
    }

    #[test]
    fn a_block_that_was_read_twice_is_there_without_its_file() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[7; 5000]).unwrap();
        let blocks = Arc::new(BlockCache::new(1 << 20));
        let open = || LocalFile::kept(file.try_clone().unwrap(), blocks.of_file());
        let (local, other) = (open(), open());
        let sum = |local: &LocalFile, offset, length| {
            let sum = |bytes: &[u8]| bytes.iter().map(|byte| u64::from(*byte)).sum::<u64>();
            local.with_bytes(offset, length, sum).ok()
        };
        // What may wait, as a scan does, keeps nothing.
        assert_eq!(sum(&local, 2000, 100), Some(700));
        for offset in [1000, 2000, 1000] {
            assert_eq!(without_waiting(|| sum(&local, offset, 100)), Some(700));
        }
        file.set_len(0).unwrap();
        assert_eq!(without_waiting(|| sum(&local, 1000, 100)), Some(700));
        assert_eq!(without_waiting(|| sum(&local, 2000, 100)), None);
        assert_eq!(without_waiting(|| sum(&local, 1000, 101)), None);
        assert_eq!(without_waiting(|| sum(&other, 1000, 100)), None);
        assert_eq!(sum(&local, 1000, 100), None);
    }
}
