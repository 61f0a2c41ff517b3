//! Encodes the WAL records of a free space map's page and of an empty page. `lakebed_wal::map_page` defines the formats.

use crate::{FileId, PAGE_SIZE, SEGMENT_BLOCKS};

/// Postgres must write no WAL during its shutdown checkpoint. The shim appends those records to this file, each after its length
/// (u16, little-endian), and the sidecar logs them.
pub const DEFERRED_FILE: &str = "pg_stat_tmp/lakebed.maps";
/// `FSM_FORKNUM`.
pub const FORK: u8 = 1;
/// `VISIBILITYMAP_FORKNUM`.
pub const VISIBILITY_FORK: u8 = 2;

const HEAD: &[u8] = b"LBMAP\x01";
const EMPTY_HEAD: &[u8] = b"LBNEW\x01";
const LENGTH_BYTES: usize = 2;
const BITMAP_AT: usize = LENGTH_BYTES + HEAD.len() + 16;
const WORDS_AT: usize = BITMAP_AT + PAGE_SIZE / 64;

/// `block` counts from the start of the file, which is one segment of its fork.
fn numbers(file: FileId, block: u32) -> [[u8; 4]; 4] {
    let (relfilenode, _, segment) = file.numbers();
    [
        file.tablespace,
        file.database,
        relfilenode,
        segment * SEGMENT_BLOCKS + block,
    ]
    .map(u32::to_le_bytes)
}

/// The main data of the record of an empty page.
pub fn empty_page(file: FileId, block: u32) -> [u8; EMPTY_HEAD.len() + 17] {
    let mut bytes = [file.numbers().1; _];
    bytes[..EMPTY_HEAD.len()].copy_from_slice(EMPTY_HEAD);
    bytes[EMPTY_HEAD.len()..][..16].copy_from_slice(numbers(file, block).as_flattened());
    bytes
}

/// The main data of the record of a map's page.
#[derive(Debug)]
pub struct Record {
    bytes: [u8; WORDS_AT + PAGE_SIZE],
    end: usize,
}

impl Record {
    /// `block` counts from the start of the file, which is one segment of the map.
    pub fn new(file: FileId, block: u32, page: &[u8; PAGE_SIZE]) -> Record {
        let (mut bytes, mut end) = ([0; WORDS_AT + PAGE_SIZE], WORDS_AT);
        bytes[LENGTH_BYTES..][..HEAD.len()].copy_from_slice(HEAD);
        bytes[BITMAP_AT - 16..BITMAP_AT].copy_from_slice(numbers(file, block).as_flattened());
        for (at, word) in page.as_chunks::<8>().0.iter().enumerate() {
            if *word != [0; 8] {
                bytes[BITMAP_AT + at / 8] |= 1 << (at % 8);
                bytes[end..][..8].copy_from_slice(word);
                end += 8;
            }
        }
        bytes[..LENGTH_BYTES].copy_from_slice(&((end - LENGTH_BYTES) as u16).to_le_bytes());
        Record { bytes, end }
    }

    /// As WAL has it.
    pub fn data(&self) -> &[u8] {
        &self.bytes[LENGTH_BYTES..self.end]
    }

    /// As [`DEFERRED_FILE`] has it.
    pub fn with_length(&self) -> &[u8] {
        &self.bytes[..self.end]
    }
}
