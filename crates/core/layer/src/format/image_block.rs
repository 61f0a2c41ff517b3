//! Recognises a data block that holds one page image and nothing else, without decoding it.
//!
//! Only such a block may leave a pageserver as it is stored. Any other has pages or versions that its reader did not request.

use bytes::Bytes;
use lakebed_types::{Lsn, PAGE_SIZE};

use super::block::{Checked, Codec};
use super::piece::PIECE_HEADER_BYTES;
use super::sought::Sought;
use crate::ValueKind;
use crate::stored::VALUE_HEADER_BYTES;

/// A verified block that decodes to [`ImageBlock::PREFIX_BYTES`] and a page.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ImageBlock {
    /// As they are stored, without the block's header.
    pub bytes: Bytes,
    /// Otherwise they are not compressed.
    pub is_lz4: bool,
    /// Of `bytes`. The layer's writer derived the block's checksum from it.
    pub xxh3: u64,
}

impl ImageBlock {
    /// The page's key, then the image's LSN among constants.
    pub const PREFIX_BYTES: usize = PIECE_HEADER_BYTES + VALUE_HEADER_BYTES;
}

type Prefix = [u8; ImageBlock::PREFIX_BYTES];

/// The LSN of the image, if the block holds only an image of this page.
pub(super) fn lone_image(block: &Checked<'_>, page: &Sought) -> Option<Lsn> {
    if block.decoded_bytes != ImageBlock::PREFIX_BYTES + PAGE_SIZE {
        return None;
    }
    let prefix: Prefix = match block.codec {
        Codec::Plain if block.stored.len() == block.decoded_bytes => *block.stored.first_chunk()?,
        Codec::Lz4 => lz4_prefix(block.stored)?,
        Codec::Plain | Codec::Zstd => return None,
    };
    let number = |number: usize| (number as u32).to_le_bytes();
    let value = prefix
        .strip_prefix(&page.bytes)?
        .strip_prefix(&number(1))?
        .strip_prefix(&number(VALUE_HEADER_BYTES + PAGE_SIZE))?;
    let (lsn, rest) = value.split_first_chunk()?;
    (rest.strip_prefix(&[ValueKind::Image as u8])? == number(PAGE_SIZE))
        .then_some(Lsn(u64::from_le_bytes(*lsn)))
}

/// Decodes the start of an LZ4 block. The library's safe interface decodes only whole ones.
fn lz4_prefix(block: &[u8]) -> Option<Prefix> {
    const SHORTEST_MATCH: usize = 4;
    let (mut input, mut out, mut end) = (block.iter().copied(), [0; ImageBlock::PREFIX_BYTES], 0);
    while end < out.len() {
        let token = input.next()?;
        for _ in 0..lz4_length(token >> 4, &mut input)?.min(out.len() - end) {
            out[end] = input.next()?;
            end += 1;
        }
        if end == out.len() {
            break;
        }
        let distance = usize::from(u16::from_le_bytes([input.next()?, input.next()?]));
        for _ in 0..(SHORTEST_MATCH + lz4_length(token & 15, &mut input)?).min(out.len() - end) {
            out[end] = *out[..end].get(end.checked_sub(distance)?)?;
            end += 1;
        }
    }
    Some(out)
}

fn lz4_length(nibble: u8, input: &mut impl Iterator<Item = u8>) -> Option<usize> {
    let (mut length, mut continues) = (usize::from(nibble), nibble == 15);
    while continues {
        let byte = input.next()?;
        (length, continues) = (length + usize::from(byte), byte == u8::MAX);
    }
    Some(length)
}
