//! The records of pages that Postgres itself does not log: those of free space maps, and the empty ones that extend a fork.
//!
//! Each is an `XLOG_NOOP` record, which stock Postgres and earlier releases ignore. A page image would not do: Postgres can write a
//! buffer back after the commit that drops its relation, and a standby would then create the file again.
//!
//! A map's main data is `LBMAP`, a version byte (1), then tablespace, database, relfilenode and block (u32 each, little-endian). A bitmap
//! of 128 bytes follows, lowest bit first, with one bit for every 8 bytes of the page. The rest is the bytes whose bits are set.
//! All other bytes of the page are zeros.
//!
//! That of an empty page is `LBNEW`, a version byte (1), the same four numbers and the fork (one byte).
//! `lakebed_shim_abi::map_page` writes both.

use lakebed_types::{ForkNumber, PAGE_SIZE, RelTag};

const MAGIC: &[u8] = b"LBMAP";
const EMPTY_MAGIC: &[u8] = b"LBNEW";
const VERSION: u8 = 1;
const WORD: usize = 8;
const MALFORMED: &str = "the record of a free space map or an empty page is malformed";

/// See the module header.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MapPage {
    /// The page's fork.
    pub rel: RelTag,
    /// The fork has at least this block.
    pub block: u32,
    /// Empty for a page of zeros.
    pub image: Vec<u8>,
}

impl MapPage {
    /// Decodes the main data of an `XLOG_NOOP` record. `None` if it is another record, or of a later version: no row depends on it.
    ///
    /// # Errors
    /// It is malformed.
    pub fn decode(data: &[u8]) -> Result<Option<MapPage>, &'static str> {
        let page = match data.split_at_checked(MAGIC.len()) {
            Some((MAGIC, [VERSION, fields @ ..])) => Self::of_map(fields),
            Some((EMPTY_MAGIC, [VERSION, fields @ ..])) => Self::empty(fields),
            _ => return Ok(None),
        };
        page.map(Some).ok_or(MALFORMED)
    }

    fn new(numbers: &[u8; 16], fork: ForkNumber, image: Vec<u8>) -> Option<MapPage> {
        let [spcnode, dbnode, relnode, block] =
            std::array::from_fn(|at| u32::from_le_bytes(numbers.as_chunks().0[at]));
        let rel = RelTag {
            spcnode,
            dbnode,
            relnode,
            fork,
        };
        (block < u32::MAX).then_some(MapPage { rel, block, image })
    }

    fn empty(fields: &[u8]) -> Option<MapPage> {
        match fields.split_first_chunk()? {
            (numbers, [0]) => Self::new(numbers, ForkNumber::Main, Vec::new()),
            (numbers, [2]) => Self::new(numbers, ForkNumber::Vm, Vec::new()),
            _ => None,
        }
    }

    fn of_map(fields: &[u8]) -> Option<MapPage> {
        let (numbers, rest) = fields.split_first_chunk()?;
        let (bitmap, mut words) = rest.split_first_chunk::<{ PAGE_SIZE / WORD / 8 }>()?;
        let mut image = vec![0; if words.is_empty() { 0 } else { PAGE_SIZE }];
        for at in (0..PAGE_SIZE / WORD).filter(|at| bitmap[at / 8] >> (at % 8) & 1 == 1) {
            image
                .get_mut(at * WORD..(at + 1) * WORD)?
                .copy_from_slice(words.split_off(..WORD)?);
        }
        Self::new(numbers, ForkNumber::Fsm, image).filter(|_| words.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The golden fixture of version 1.
    fn version_1() -> Vec<u8> {
        let head = b"LBMAP\x01\x7f\x06\0\0\x05\0\0\0\0\x40\0\0\x02\0\0\0";
        [&head[..], &[0b10], &[0; 126], &[0x80], b"second, the last"].concat()
    }

    #[test]
    fn version_1_is_read_and_other_lengths_are_refused() {
        let bytes = version_1();
        let page = MapPage::decode(&bytes).unwrap().unwrap();
        assert_eq!(
            (page.rel.spcnode, page.rel.dbnode, page.rel.relnode, page.block),
            (1663, 5, 16384, 2)
        );
        assert_eq!(
            page.image,
            [&[0; 8][..], b"second, ", &[0; PAGE_SIZE - 24], b"the last"].concat()
        );
        for length in MAGIC.len() + 1..bytes.len() {
            assert_eq!(MapPage::decode(&bytes[..length]), Err(MALFORMED), "{length}");
        }
        assert_eq!(MapPage::decode(&[&bytes[..], &[0]].concat()), Err(MALFORMED));
    }

    #[test]
    fn version_1_of_an_empty_page_names_a_main_fork_or_a_visibility_map() {
        let head = b"LBNEW\x01\x7f\x06\0\0\x05\0\0\0\0\x40\0\0\x02\0\0\0";
        let decode = |tail: &[u8]| MapPage::decode(&[&head[..], tail].concat());
        for (number, fork) in [(0, ForkNumber::Main), (2, ForkNumber::Vm)] {
            let page = decode(&[number]).unwrap().unwrap();
            assert_eq!((page.rel.relnode, page.rel.fork, page.block), (16384, fork, 2));
            assert!(page.image.is_empty());
        }
        for tail in [&[][..], &[3], &[0, 0]] {
            assert_eq!(decode(tail), Err(MALFORMED));
        }
    }

    #[test]
    fn other_records_and_later_versions_are_ignored() {
        for data in [&b"LAKEBED\x01\x01"[..], b"LBMAP\x02", b"LBNEW\x02", &[0; 200]] {
            assert_eq!(MapPage::decode(data), Ok(None));
        }
        assert_eq!(crate::clean_stop::StopRecord::decode(&version_1()), Ok(None));
    }
}
