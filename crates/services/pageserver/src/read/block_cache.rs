//! Blocks of local layers in memory as they are stored: compressed, and with their checksums.
//!
//! The operating system has nearly all of them in memory as well, but asking it for one takes 1.5 us, which is a fifth of the
//! time in which a page is built. So those that reads of pages ask for again and again are kept here too; a page takes about a
//! quarter of its size. Nothing is decoded or built that is kept: whoever takes a block checks and decodes it as if it came from
//! the file.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lakebed_layer::clock::{Clock, Kept};
use lakebed_layer::format::BLOCK_BYTES;

use super::doorkeeper::Doorkeeper;

/// See the module header; one for a node.
#[derive(Debug)]
pub struct BlockCache {
    blocks: Clock<(u64, u64), Block>,
    doorkeeper: Doorkeeper,
    next_file: AtomicU64,
}

/// A block's bytes.
#[derive(Debug)]
struct Block(Box<[u8]>);

impl Kept for Block {
    fn size(&self) -> usize {
        self.0.len()
    }
}

/// The blocks of one open file. A file that is downloaded again is another one.
#[derive(Clone, Debug)]
pub struct BlocksOfFile {
    cache: Arc<BlockCache>,
    file: u64,
}

impl BlockCache {
    /// Holds at most so many bytes; 0 holds nothing.
    pub fn new(bytes: usize) -> BlockCache {
        BlockCache {
            blocks: Clock::new(bytes),
            doorkeeper: Doorkeeper::new(bytes / BLOCK_BYTES),
            next_file: AtomicU64::new(0),
        }
    }

    pub(crate) fn age(&self) {
        self.blocks.age();
    }

    /// For a file that was just opened.
    pub fn of_file(self: &Arc<Self>) -> BlocksOfFile {
        BlocksOfFile {
            cache: self.clone(),
            file: self.next_file.fetch_add(1, Ordering::Relaxed),
        }
    }
}

impl BlocksOfFile {
    /// Looks at the block of this length at an offset, if it is here.
    pub fn look<T>(&self, offset: u64, length: usize, look: impl FnOnce(&[u8]) -> T) -> Option<T> {
        let look = |Block(bytes): &Block| (bytes.len() == length).then(|| look(bytes));
        self.cache.blocks.look(&(self.file, offset), look).flatten()
    }

    /// Whether a block that is missing here was read before, and so is worth keeping.
    pub(crate) fn admits(&self, offset: u64) -> bool {
        self.cache.doorkeeper.admits((self.file, offset))
    }

    /// Keeps a block.
    pub fn put(&self, offset: u64, bytes: Box<[u8]>) {
        self.cache.blocks.put((self.file, offset), Block(bytes));
    }
}
