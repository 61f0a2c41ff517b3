//! One checksummed block. The table of its bytes is in the parent module's header.

use std::ops::{Deref, Range};

use bytes::{BufMut, Bytes};
use lz4::block::CompressionMode;
use twox_hash::XxHash3_64;

use super::scratch::Scratch;
use crate::{LayerId, LayerKind};

/// Bytes of a block's header.
pub(super) const HEADER_BYTES: usize = 32;
/// The most that one value may have, so that no file makes a reader allocate without bound. Postgres's records that
/// change pages are far smaller.
pub const MAX_VALUE_BYTES: usize = 32 << 20;
/// The most that a block may decode to: a value, and what was before it.
const MAX_DECODED_BYTES: usize = MAX_VALUE_BYTES + (1 << 20);
const CHECKSUM_AT: usize = 28;
const ZSTD_LEVEL: i32 = 1;
/// Random text then takes under a third of LZ4's usual time, and up to a seventh more space.
const LZ4_ACCELERATION: i32 = 8;

/// How a block's bytes are compressed. The numbers are part of the format.
///
/// Measured with `examples/codecs.rs` on 9,905 pages of a pgbench database (two runs): bytes in percent of the pages',
/// then processor time of a read of one page out of memory. Plain 101 %, 2.4 and 2.1 us; LZ4 18.1 %, 3.6 and 3.3 us;
/// zstd 10.0 %, 8.2 and 8.6 us. Hence LZ4 where reads at recent LSNs go, zstd for history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Codec {
    /// Not at all, and a layer written so has no compressed block: its bytes depend on no library.
    Plain = 0,
    /// LZ4: decodes several times as fast as zstd. For layers that reads at recent LSNs go through.
    Lz4 = 1,
    /// zstd: smaller. For history.
    Zstd = 2,
}

impl Codec {
    /// What layers of a kind are written with.
    pub fn of(kind: LayerKind) -> Codec {
        match kind {
            LayerKind::History => Codec::Zstd,
            LayerKind::Level0 | LayerKind::Current | LayerKind::Catalogue => Codec::Lz4,
        }
    }
}

/// What a block holds. The numbers are part of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum BlockKind {
    Data = 1,
    Index = 2,
    Top = 3,
    Filter = 4,
    Section = 5,
}

impl BlockKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            BlockKind::Data => "data block",
            BlockKind::Index => "index block",
            BlockKind::Top => "top of the index",
            BlockKind::Filter => "filter",
            BlockKind::Section => "section",
        }
    }
}

/// Where a block is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockPlace {
    /// Bytes from the file's start.
    pub offset: u64,
    /// Bytes of the block, with its header.
    pub length: u32,
}

impl BlockPlace {
    /// Where the next block begins.
    pub(super) fn end(&self) -> u64 {
        self.offset.saturating_add(u64::from(self.length))
    }
}

/// So many blocks of deltas are not tried after one that was not worth it.
const UNTRIED: u32 = 15;

/// Which blocks of deltas are compressed in level 0, where most are.
///
/// LZ4 makes them about half as long, and then takes as long to decode one as an image of a page. Every read would wait for that,
/// to save space that the next merge gives back anyway. So only those are compressed that become shorter than half; after one that did
/// not, the next ones, of pages nearby, are not even tried.
#[derive(Default)]
struct Deltas {
    untried: u32,
}

impl Deltas {
    fn are_tried(&mut self) -> bool {
        let tried = self.untried == 0;
        self.untried = self.untried.saturating_sub(1);
        tried
    }

    fn are_worth_it(&mut self, packed: usize, decoded: usize) -> bool {
        let worth = packed < decoded / 2;
        self.untried = if worth { 0 } else { UNTRIED };
        worth
    }
}

/// Makes blocks of one layer. What compression needs is made once: making it takes as long as compressing a page, or longer.
pub(super) struct Encoder {
    layer: LayerId,
    codec: Codec,
    /// In level 0.
    deltas: Option<Deltas>,
    lz4: Lz4,
    zstd: Option<zstd::bulk::Compressor<'static>>,
}

/// LZ4's output, used again.
#[derive(Default)]
struct Lz4 {
    packed: Vec<u8>,
    /// In level 0, whose space the next compaction frees.
    may_accelerate: bool,
    /// The previous block shrank by less than a quarter. LZ4 is slowest on such data.
    gains_little: bool,
}

impl Lz4 {
    /// `None` if it did not fit where anything fits.
    fn compress(&mut self, decoded: &[u8]) -> Option<&[u8]> {
        let room = lz4::block::compress_bound(decoded.len()).ok()?;
        if self.packed.len() < room {
            self.packed.resize(room, 0);
        }
        let mode =
            (self.may_accelerate && self.gains_little).then_some(CompressionMode::FAST(LZ4_ACCELERATION));
        let packed = lz4::block::compress_to_buffer(decoded, mode, false, &mut self.packed).ok()?;
        self.gains_little = packed > decoded.len() / 4 * 3;
        self.packed.get(..packed)
    }
}

impl Encoder {
    /// Data blocks get this codec.
    pub(super) fn new(layer: LayerId, kind: LayerKind, codec: Codec) -> std::io::Result<Encoder> {
        let zstd = match codec {
            Codec::Zstd => Some(zstd::bulk::Compressor::new(ZSTD_LEVEL)?),
            _ => None,
        };
        let lz4 = Lz4 {
            may_accelerate: kind == LayerKind::Level0,
            ..Lz4::default()
        };
        Ok(Encoder {
            layer,
            codec,
            deltas: (kind == LayerKind::Level0).then(Deltas::default),
            lz4,
            zstd,
        })
    }

    /// Appends the block to `out`; it will be at `offset` of the file. Compression that does not make it smaller is left
    /// out. A filter is not compressed, its bits are random; indexes are read often, so they get LZ4. `deltas`: a data block in
    /// which no value stands alone.
    pub(super) fn encode(
        &mut self,
        (kind, deltas): (BlockKind, bool),
        offset: u64,
        decoded: &[u8],
        out: &mut Vec<u8>,
    ) {
        let codec = match kind {
            BlockKind::Data => self.codec,
            BlockKind::Filter => Codec::Plain,
            _ if self.codec == Codec::Plain => Codec::Plain,
            BlockKind::Index | BlockKind::Top | BlockKind::Section => Codec::Lz4,
        };
        let mut deltas = self.deltas.as_mut().filter(|_| deltas);
        let tried = deltas.as_mut().is_none_or(|deltas| deltas.are_tried());
        let of_zstd;
        let packed = match codec {
            _ if !tried => None,
            Codec::Plain => None,
            Codec::Lz4 => self.lz4.compress(decoded),
            // It fails for want of memory only; then the block is stored as it is.
            Codec::Zstd => {
                of_zstd = self.zstd.as_mut().and_then(|zstd| zstd.compress(decoded).ok());
                of_zstd.as_deref()
            }
        };
        let worth = |packed: &&[u8]| match &mut deltas {
            Some(deltas) => deltas.are_worth_it(packed.len(), decoded.len()),
            None => packed.len() < decoded.len(),
        };
        let (codec, stored) = match packed.filter(worth) {
            Some(packed) => (codec, packed),
            None => (Codec::Plain, decoded),
        };
        let mut header = [0; CHECKSUM_AT];
        header[..3].copy_from_slice(&[kind as u8, codec as u8, Sum::Xxh3 as u8]);
        header[4..8].copy_from_slice(&(stored.len() as u32).to_le_bytes());
        header[8..12].copy_from_slice(&(decoded.len() as u32).to_le_bytes());
        out.put_slice(&header);
        out.put_u32_le(Sum::Xxh3.of(&header, stored, (self.layer, offset)));
        out.put_slice(stored);
    }
}

impl std::fmt::Debug for Encoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Encoder")
            .field("codec", &self.codec)
            .finish_non_exhaustive()
    }
}

thread_local! {
    /// As for the encoder: a context takes longer to make than to use.
    static ZSTD: std::cell::RefCell<Option<zstd::bulk::Decompressor<'static>>> = const { std::cell::RefCell::new(None) };
}

fn decompress_zstd(block: &[u8], decoded: usize) -> std::io::Result<Vec<u8>> {
    ZSTD.with_borrow_mut(|zstd| {
        let zstd = match zstd {
            Some(zstd) => zstd,
            None => zstd.insert(zstd::bulk::Decompressor::new()?),
        };
        zstd.decompress(block, decoded)
    })
}

/// Into memory that is used again, if the block will be `passing` by.
fn decompress_lz4(block: &[u8], decoded: usize, passing: bool) -> std::io::Result<Bytes> {
    let length = i32::try_from(decoded).map_err(std::io::Error::other)?;
    let decompress = |out: &mut [u8]| lz4::block::decompress_to_buffer(block, Some(length), out);
    if passing {
        return Scratch::fill(decoded, decompress).map(Bytes::from_owner);
    }
    let mut out = vec![0; decoded];
    let written = decompress(&mut out)?;
    out.truncate(written);
    Ok(out.into())
}

/// How a block's checksum is made. The numbers are part of the format.
///
/// A read checks some kilobytes for each page that it builds. XXH3 takes a third of the time of CRC32C.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum Sum {
    /// In layers of version 2.
    Crc32c = 0,
    /// Since version 3.
    Xxh3 = 1,
}

impl Sum {
    fn from_number(number: u8) -> Option<Sum> {
        [Sum::Crc32c, Sum::Xxh3]
            .into_iter()
            .find(|sum| *sum as u8 == number)
    }

    /// Of a block with this header, in its place.
    fn of(self, header: &[u8; CHECKSUM_AT], stored: &[u8], place: (LayerId, u64)) -> u32 {
        self.with_xxh3(header, stored, place).0
    }

    /// The same, and the XXH3 of `stored` if the checksum is derived from it.
    fn with_xxh3(
        self,
        header: &[u8; CHECKSUM_AT],
        stored: &[u8],
        (layer, offset): (LayerId, u64),
    ) -> (u32, Option<u64>) {
        match self {
            Sum::Crc32c => {
                let crc = crc32c::crc32c_append(crc32c::crc32c(header), stored);
                let crc = crc32c::crc32c_append(crc, &offset.to_le_bytes());
                (crc32c::crc32c_append(crc, &layer.encode()), None)
            }
            Sum::Xxh3 => {
                let mut all = [0; CHECKSUM_AT + 32];
                all[..CHECKSUM_AT].copy_from_slice(header);
                let (numbers, id) = all[CHECKSUM_AT..].split_at_mut(16);
                numbers[..8].copy_from_slice(&offset.to_le_bytes());
                let xxh3 = XxHash3_64::oneshot(stored);
                numbers[8..].copy_from_slice(&xxh3.to_le_bytes());
                id.copy_from_slice(&layer.encode());
                (XxHash3_64::oneshot(&all) as u32, Some(xxh3))
            }
        }
    }
}

/// The length of the block with this header, if a block can be that long.
pub(super) fn length(header: &[u8]) -> Option<usize> {
    let stored = u32::from_le_bytes(header.get(4..8)?.try_into().ok()?) as usize;
    (stored <= MAX_DECODED_BYTES).then(|| HEADER_BYTES + stored)
}

/// Replaces a block's checksum by the one for the layer `to`. Fails unless it was right for `from`.
pub(super) fn rename(block: &mut [u8], offset: u64, from: LayerId, to: LayerId) -> Option<()> {
    let (header, rest) = block.split_first_chunk_mut::<CHECKSUM_AT>()?;
    let (checksum, stored) = rest.split_first_chunk_mut()?;
    let sum = Sum::from_number(header[2])?;
    let of = |layer| sum.of(header, stored, (layer, offset)).to_le_bytes();
    (*checksum == of(from)).then(|| *checksum = of(to))
}

/// What is in a block.
#[derive(Debug)]
pub(super) enum Decoded<'a> {
    /// It was not compressed.
    AsStored(&'a [u8]),
    /// In memory of its own.
    Unpacked(Bytes),
}

impl Deref for Decoded<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Decoded::AsStored(bytes) => bytes,
            Decoded::Unpacked(bytes) => bytes,
        }
    }
}

impl Decoded<'_> {
    /// A part of it that stays.
    pub(super) fn part(&self, part: Range<usize>, keep: impl Fn(&[u8]) -> Bytes) -> Bytes {
        match self {
            Decoded::AsStored(bytes) => keep(&bytes[part]),
            Decoded::Unpacked(bytes) => bytes.slice(part),
        }
    }

    /// All of it.
    pub(super) fn into_bytes(self) -> Bytes {
        self.part(0..self.len(), Bytes::copy_from_slice)
    }
}

/// Checks the block and decodes its bytes. The error says what is wrong.
pub(super) fn decode(
    kind: BlockKind,
    place: (LayerId, u64),
    block: &[u8],
) -> Result<Decoded<'_>, &'static str> {
    check(kind, place, block)?.decode()
}

/// A block whose checksum and header are valid.
pub(super) struct Checked<'a> {
    kind: BlockKind,
    pub codec: Codec,
    /// What follows the header.
    pub stored: &'a [u8],
    /// Of `stored`. Version 2 has none.
    pub xxh3: Option<u64>,
    pub decoded_bytes: usize,
}

/// Checks the block without decoding it.
pub(super) fn check(
    kind: BlockKind,
    place: (LayerId, u64),
    block: &[u8],
) -> Result<Checked<'_>, &'static str> {
    let (header, rest) = block
        .split_first_chunk::<CHECKSUM_AT>()
        .ok_or("it is truncated")?;
    let (checksum, block) = rest.split_first_chunk().ok_or("it is truncated")?;
    let sum = Sum::from_number(header[2]).ok_or("its kind of checksum is unknown")?;
    let (computed, xxh3) = sum.with_xxh3(header, block, place);
    if computed != u32::from_le_bytes(*checksum) {
        return Err("its checksum is wrong");
    }
    if header[0] != kind as u8 {
        return Err("it is a block of another kind");
    }
    let [_, _, _, 0, a, b, c, d, e, f, g, h, rest @ ..] = *header else {
        return Err("it is of a newer format");
    };
    if rest != [0; 16] {
        return Err("it is encrypted, or of a newer format");
    }
    let (stored, decoded) = (u32::from_le_bytes([a, b, c, d]), u32::from_le_bytes([e, f, g, h]));
    let (stored, decoded) = (stored as usize, decoded as usize);
    if stored != block.len() || decoded > MAX_DECODED_BYTES {
        return Err("its lengths are invalid");
    }
    let codec = [Codec::Plain, Codec::Lz4, Codec::Zstd].get(usize::from(header[1]));
    Ok(Checked {
        kind,
        codec: *codec.ok_or("its codec is unknown")?,
        stored: block,
        xxh3,
        decoded_bytes: decoded,
    })
}

impl<'a> Checked<'a> {
    pub(super) fn decode(&self) -> Result<Decoded<'a>, &'static str> {
        let (stored, length) = (self.stored, self.decoded_bytes);
        let decoded = match self.codec {
            Codec::Plain => Ok(Decoded::AsStored(stored)),
            Codec::Lz4 => decompress_lz4(stored, length, self.kind == BlockKind::Data).map(Decoded::Unpacked),
            Codec::Zstd => decompress_zstd(stored, length).map(|bytes| Decoded::Unpacked(bytes.into())),
        };
        match decoded {
            Ok(bytes) if bytes.len() == length => Ok(bytes),
            Ok(_) => Err("it decodes to another length"),
            Err(_) => Err("it does not decompress"),
        }
    }
}

#[cfg(test)]
mod tests;
