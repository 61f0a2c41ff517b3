//! The stored form of a stop's files.
//!
//! | bytes of the record | hold |
//! |---|---|
//! | 7 | `LBKEPT` and the version, 1 |
//! | any | a [`Record`] in Protocol Buffers |
//! | 4 | CRC-32C of the above, little-endian |
//!
//! A relation file is named after its inode. If it has holes, its [`BlockMap`] follows its last block, so the record does not
//! grow with the size of the files.

use anyhow::{Context, ensure};
use lakebed_scratch::kept::MAX_FILES;
use prost::Message;

const HEADER: &[u8] = b"LBKEPT\x01";
/// An entry with the longest path takes less than 128 bytes.
pub(super) const MAX_BYTES: usize = (MAX_FILES + 2) * 128;

/// Random, and also in the stop's last page of WAL.
pub(crate) type StopId = [u8; 16];

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Record {
    #[prost(message, required, tag = "1")]
    pub point: Point,
    /// A [`StopId`], or a standby's last bytes of WAL.
    #[prost(bytes = "vec", tag = "2")]
    pub stop_id: Vec<u8>,
    #[prost(message, repeated, tag = "3")]
    pub files: Vec<Entry>,
}

/// Where a compute stops or starts.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Point {
    /// The IDs of the tenant and the timeline.
    #[prost(bytes = "vec", tag = "1")]
    pub timeline: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    #[prost(uint64, tag = "3")]
    pub lsn: u64,
    #[prost(string, tag = "4")]
    pub boot_id: String,
    #[prost(uint64, optional, tag = "5")]
    pub mount_id: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Entry {
    /// In the data directory. It is only compared, never opened.
    #[prost(string, tag = "1")]
    pub path: String,
    #[prost(message, required, tag = "2")]
    pub stamp: Stamp,
    #[prost(uint32, tag = "3")]
    pub blocks: u32,
    /// The number of blocks that are not holes.
    #[prost(uint32, tag = "4")]
    pub present: u32,
    #[prost(fixed32, tag = "5")]
    pub map_checksum: u32,
}

/// Distinguishes a file from its copies and later versions.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Stamp {
    #[prost(uint64, tag = "1")]
    pub inode: u64,
    #[prost(uint64, tag = "2")]
    pub length: u64,
    #[prost(sfixed64, tag = "3")]
    pub modified_ns: i64,
}

impl Entry {
    pub(crate) fn bytes(&self) -> u64 {
        super::pool::offset(self.present)
    }
}

impl Record {
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = [HEADER, &self.encode_to_vec()].concat();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> anyhow::Result<Record> {
        let (content, checksum) = bytes.split_last_chunk().context("their record is truncated")?;
        ensure!(
            crc32c::crc32c(content) == u32::from_le_bytes(*checksum),
            "their record is corrupt"
        );
        let message = content
            .strip_prefix(HEADER)
            .context("their record is of another release")?;
        let record = Record::decode(message).context("their record is malformed")?;
        let is_valid =
            |entry: &Entry| entry.present <= entry.blocks && entry.blocks <= lakebed_shim_abi::SEGMENT_BLOCKS;
        ensure!(
            record.files.len() <= MAX_FILES && record.files.iter().all(is_valid),
            "their record is malformed"
        );
        Ok(record)
    }
}

/// One bit for each block, lowest first: whether the file has it.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct BlockMap(pub(super) Vec<u8>);

impl BlockMap {
    pub(crate) fn full(blocks: u32) -> BlockMap {
        BlockMap(vec![u8::MAX; blocks.div_ceil(8) as usize])
    }

    pub(crate) fn has(&self, block: u32) -> bool {
        self.0
            .get(block as usize / 8)
            .is_some_and(|byte| byte & (1 << (block % 8)) != 0)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Extends the map with holes if necessary.
    pub(crate) fn set(&mut self, block: u32) {
        let index = block as usize / 8;
        self.0
            .resize(self.bytes().max((index + 1).next_power_of_two()), 0);
        self.0[index] |= 1 << (block % 8);
    }

    /// Returns how many of the blocks it had.
    pub(crate) fn clear_all(&mut self, blocks: std::ops::Range<u32>) -> u32 {
        let mut cleared = 0;
        for block in blocks.start..blocks.end.min(8 * self.bytes() as u32) {
            cleared += u32::from(self.has(block));
            self.clear(block);
        }
        cleared
    }

    pub(crate) fn clear(&mut self, block: u32) {
        self.0[block as usize / 8] &= !(1 << (block % 8));
    }

    pub(crate) fn holes(&self) -> u32 {
        let (words, rest) = self.0.as_chunks();
        let words = words.iter().map(|word| u128::from_ne_bytes(*word).count_zeros());
        words.chain(rest.iter().map(|byte| byte.count_zeros())).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(files: usize) -> Record {
        let entry = Entry {
            path: "pg_tblspc/4294967295/PG_15_202209061/4294967295/4294967295.32767".to_owned(),
            stamp: Stamp {
                inode: u64::MAX,
                length: 1 << 30,
                modified_ns: 7,
            },
            blocks: 131_072,
            present: 131_071,
            map_checksum: 8,
        };
        Record {
            point: Point {
                timeline: vec![1; 32],
                epoch: 2,
                lsn: 3,
                boot_id: "4".repeat(36),
                mount_id: Some(5),
            },
            stop_id: vec![6; 16],
            files: vec![entry; files],
        }
    }

    #[test]
    fn version_1_is_stable_and_any_corruption_is_refused() {
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../tests/fixtures/kept-record-1"
        );
        if std::env::var_os("LAKEBED_UPDATE_GOLDEN").is_some() && !std::fs::exists(path).unwrap() {
            std::fs::write(path, record(1).to_bytes()).unwrap();
        }
        let golden = std::fs::read(path).unwrap();
        assert_eq!(record(1).to_bytes(), golden);
        assert_eq!(Record::from_bytes(&golden).unwrap(), record(1));
        for at in 0..golden.len() {
            let mut flipped = golden.clone();
            flipped[at] ^= 1;
            assert!(Record::from_bytes(&flipped).is_err() && Record::from_bytes(&golden[..at]).is_err());
        }
    }

    #[test]
    fn the_record_of_16_tib_fits_and_larger_numbers_are_refused() {
        assert!(record(MAX_FILES).to_bytes().len() <= MAX_BYTES);
        let mut long = record(1);
        long.files[0].blocks += 1;
        for record in [long, record(MAX_FILES + 1)] {
            assert!(Record::from_bytes(&record.to_bytes()).is_err());
        }
    }
}
