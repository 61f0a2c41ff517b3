//! Reading a layer by page and LSN.

use std::io;

use bytes::Bytes;
use lakebed_types::{Lsn, PageKey};

use super::block::{
    self, BlockKind, BlockPlace, Checked, Codec, Decoded, HEADER_BYTES as BLOCK_HEADER_BYTES,
};
use super::damage::{Damage, ReadError};
use super::filter::{self, Filter};
use super::footer::{FOOTER_BYTES, Footer, HEADER_BYTES, check_header};
use super::image_block::{ImageBlock, lone_image};
use super::index::Entries;
use super::index_cache::IndexCache;
use super::piece::{self, Piece, Pieces};
use super::scan::Scan;
use super::sought::Sought;
use crate::{Chain, LayerDesc, LayerId, PageRange};

/// Where a layer's bytes come from: a local file, an object, memory.
pub trait ReadAt {
    /// Exactly `length` bytes from `offset` on.
    ///
    /// # Errors
    /// What the operating system said; `UnexpectedEof` when there are fewer bytes; `InvalidData` when the source
    /// decrypts them and they are not authentic.
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes>;

    /// Has `look` see these bytes, which saves an allocation where they are not in memory.
    ///
    /// # Errors
    /// As [`ReadAt::read_at`].
    fn with_bytes<T>(&self, offset: u64, length: usize, look: impl Fn(&[u8]) -> T) -> io::Result<T> {
        self.read_at(offset, length).map(|bytes| look(&bytes))
    }
}

impl ReadAt for Bytes {
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        let start = usize::try_from(offset).ok();
        let range = start.and_then(|start| Some(start..start.checked_add(length)?));
        match range.filter(|range| range.end <= self.len()) {
            Some(range) => Ok(self.slice(range)),
            None => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

/// What reads cost. A caller adds up one for each page and exports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadCount {
    /// Layers that were asked.
    pub layers: u32,
    /// Of those, layers whose filter said no.
    pub filtered: u32,
    /// Layers that had values of the page.
    pub found: u32,
    /// Index blocks that were not in the cache.
    pub index_blocks: u32,
    /// Data blocks read.
    pub data_blocks: u32,
    /// Bytes of both.
    pub bytes: u64,
}

/// An open layer: footer, top of the index and filter are in memory.
#[derive(Debug)]
pub struct LayerReader<R> {
    source: R,
    footer: Footer,
    top: Entries,
    filter: Filter,
}

impl<R: ReadAt> LayerReader<R> {
    /// Opens the layer `id`, a file of `bytes` bytes.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn open(source: R, id: LayerId, bytes: u64) -> Result<LayerReader<R>, ReadError> {
        let damaged = |offset, part, what| Damage {
            layer: id,
            offset,
            part,
            page: None,
            what,
        };
        let read = |offset, length| {
            source
                .read_at(offset, length)
                .map_err(|source| ReadError::of_source(id, offset, source))
        };
        let Some(end) = bytes.checked_sub((HEADER_BYTES + FOOTER_BYTES) as u64) else {
            return Err(damaged(0, "file", "it is shorter than a layer can be").into());
        };
        check_header(id, &read(0, HEADER_BYTES)?).map_err(|what| damaged(0, "header", what))?;
        let end = end + HEADER_BYTES as u64;
        let footer = Footer::decode(id, &read(end, FOOTER_BYTES)?, bytes);
        let footer = footer.map_err(|what| damaged(end, "footer", what))?;
        let part = |kind: BlockKind, place: BlockPlace| {
            let bytes = read(place.offset, place.length as usize)?;
            let decoded = block::decode(kind, (id, place.offset), &bytes);
            decoded
                .map(Decoded::into_bytes)
                .map_err(|what| ReadError::from(damaged(place.offset, kind.name(), what)))
        };
        let top = part(BlockKind::Top, footer.top)?;
        let top =
            Entries::new(top).map_err(|what| damaged(footer.top.offset, BlockKind::Top.name(), what))?;
        let filter = Filter::new(part(BlockKind::Filter, footer.filter)?);
        let filter = filter.ok_or_else(|| {
            damaged(
                footer.filter.offset,
                BlockKind::Filter.name(),
                "it is not whole blocks",
            )
        })?;
        Ok(LayerReader {
            source,
            footer,
            top,
            filter,
        })
    }

    /// Where its bytes come from.
    pub fn source(&self) -> &R {
        &self.source
    }

    /// The same layer, read from another source of the same bytes. Both share the top of the index and the filter.
    pub fn with_source<S>(&self, source: S) -> LayerReader<S> {
        LayerReader {
            source,
            footer: self.footer,
            top: self.top.clone(),
            filter: self.filter.clone(),
        }
    }

    /// The length of the part of the file that holds these pages, rounded up to whole index blocks. Reads nothing.
    pub fn extent_of(&self, pages: &PageRange) -> u64 {
        // An index block follows the data blocks that it names.
        let end_of = |leaves: usize| {
            leaves
                .checked_sub(1)
                .and_then(|leaf| self.top.place(leaf))
                .map_or(0, |place| place.end())
        };
        let first = self.top.before(&pages.from).saturating_sub(1);
        let last = pages.to.map_or(self.top.len(), |to| self.top.before(&to));
        end_of(last).saturating_sub(end_of(first))
    }

    /// What the layer is.
    pub fn desc(&self) -> &LayerDesc {
        &self.footer.desc
    }

    /// Bytes of data blocks before compression.
    pub fn raw_bytes(&self) -> u64 {
        self.footer.raw_bytes
    }

    /// Bytes that the open layer takes in memory.
    pub fn resident_bytes(&self) -> usize {
        self.top.size() + self.filter.size() + std::mem::size_of::<Self>()
    }

    /// Offers `chain` the page's values that it still needs: the piece that holds `chain.upto()` or what comes before
    /// it, and pieces before that one until the chain is complete.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read(
        &self,
        page: &Sought,
        chain: &mut Chain,
        cache: &IndexCache,
        count: &mut ReadCount,
    ) -> Result<(), ReadError> {
        self.read_in_scan((&mut Scan::default(), &[]), page, chain, cache, count)
    }

    /// As [`LayerReader::read`], if the pages `ahead` will be read next with the same `scan`. That saves work if they ascend.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read_in_scan(
        &self,
        (scan, ahead): (&mut Scan, &[PageKey]),
        page: &Sought,
        chain: &mut Chain,
        cache: &IndexCache,
        count: &mut ReadCount,
    ) -> Result<(), ReadError> {
        if chain.is_complete() {
            return Ok(());
        }
        count.layers += 1;
        if !self.filter.may_have(page.hash) {
            count.filtered += 1;
            return Ok(());
        }
        let (asked, mut found) = ((page.key, chain.upto()), false);
        let upto = page.upto(asked.1);
        let mut leaf = self.top.upto(upto);
        while let Some(place) = leaf.checked_sub(1).and_then(|leaf| self.top.place(leaf)) {
            let mut end = None;
            // The next older piece: its entry, where it is if it is the page's, and whether there may be one before it.
            while let Some((at, piece, older)) = self.index(place, asked, cache, count, |entries| {
                let at = end.unwrap_or_else(|| entries.upto(upto)).checked_sub(1)?;
                let older = at
                    .checked_sub(1)
                    .is_none_or(|before| entries.is_of(before, &page.bytes));
                let piece = entries.place_of(at, &page.bytes);
                Some((
                    at,
                    piece.map(|place| (place, scan.plan(entries, at, ahead, asked.1))),
                    older,
                ))
            })? {
                let Some((place, range)) = piece else {
                    return Ok(());
                };
                count.found += u32::from(!std::mem::replace(&mut found, true));
                count.data_blocks += 1;
                if let Some(range) = range {
                    scan.read(&self.source, range);
                }
                self.offer_piece(place, (scan, !ahead.is_empty()), page, chain, count)?;
                if chain.is_complete() || !older {
                    return Ok(());
                }
                end = Some(at);
            }
            leaf -= 1;
        }
        Ok(())
    }

    /// Offers `chain` the page's piece in the block at `place`.
    fn offer_piece(
        &self,
        place: BlockPlace,
        (scan, continues): (&mut Scan, bool),
        page: &Sought,
        chain: &mut Chain,
        count: &mut ReadCount,
    ) -> Result<(), ReadError> {
        let asked = (page.key, chain.upto());
        let damaged = |what| self.damage(BlockKind::Data, place, asked, what);
        let found = if let Some((_, block)) = scan.shared.take_if(|(shared, _)| *shared == place) {
            piece::Place::find(&block, &page.bytes)
                .map(|piece| Found::InBlock(piece, block))
                .map_err(damaged)?
        } else if let Some(bytes) = scan.block(place) {
            count.bytes += u64::from(place.length);
            let block = block::check(BlockKind::Data, (self.desc().id, place.offset), &bytes);
            block
                .and_then(|block| Found::of(block, page, chain, continues, |part| bytes.slice_ref(part)))
                .map_err(damaged)?
        } else {
            let find = |block: Checked<'_>| Found::of(block, page, chain, continues, Bytes::copy_from_slice);
            self.block(BlockKind::Data, place, Some(asked), count, find)?
        };
        let (values, piece) = match found {
            Found::Image(block) => {
                chain.complete_with(block);
                return Ok(());
            }
            Found::Values(piece, values) => (values, piece),
            Found::InBlock(piece, block) => {
                (scan.shared.insert((place, block)).1.slice(piece.values()), piece)
            }
        };
        chain
            .offer_stored(values)
            .and_then(|count| piece.had(count))
            .map_err(damaged)
    }

    /// Bytes of the blocks that have these pages; what other pages have of the first and last one counts too. Reads the index
    /// alone.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn bytes_of(&self, pages: &PageRange, cache: &IndexCache) -> Result<u64, ReadError> {
        let (mut bytes, mut last, mut count) = (0, None, ReadCount::default());
        let before = |entries: &Entries| pages.to.map_or(entries.len(), |to| entries.before(&to));
        // The block before the first one that begins at or after the page may have it.
        let first = self.top.before(&pages.from).saturating_sub(1);
        for leaf in (first..before(&self.top)).filter_map(|leaf| self.top.place(leaf)) {
            let blocks = |entries: &Entries| -> Vec<BlockPlace> {
                let inside = entries.before(&pages.from)..before(entries);
                inside.filter_map(|at| entries.place(at)).collect()
            };
            for place in self.index(leaf, (pages.from, Lsn(0)), cache, &mut count, blocks)? {
                if last.replace(place.offset) != Some(place.offset) {
                    bytes += u64::from(place.length);
                }
            }
        }
        Ok(bytes)
    }

    /// Has `look` see the index block at a place that the top names, from memory if it is there.
    fn index<T>(
        &self,
        place: BlockPlace,
        asked: (PageKey, Lsn),
        cache: &IndexCache,
        count: &mut ReadCount,
        look: impl Fn(&Entries) -> T,
    ) -> Result<T, ReadError> {
        let id = self.desc().id;
        if let Some(seen) = cache.look(id, place.offset, &look) {
            return Ok(seen);
        }
        let entries = self.index_block(place, asked, count)?;
        let seen = look(&entries);
        cache.put(id, place.offset, entries);
        Ok(seen)
    }

    /// The index block at a place that the top names.
    pub(super) fn index_block(
        &self,
        place: BlockPlace,
        asked: (PageKey, Lsn),
        count: &mut ReadCount,
    ) -> Result<Entries, ReadError> {
        count.index_blocks += 1;
        let decoded = self.block(BlockKind::Index, place, Some(asked), count, whole)?;
        Entries::new(decoded).map_err(|what| self.damage(BlockKind::Index, place, asked, what))
    }

    /// The pieces of a data block.
    pub(super) fn data(
        &self,
        place: BlockPlace,
        asked: (PageKey, Lsn),
        count: &mut ReadCount,
    ) -> Result<Pieces, ReadError> {
        count.data_blocks += 1;
        let block = self.block(BlockKind::Data, place, Some(asked), count, whole)?;
        Ok(Pieces::new(block))
    }

    pub(super) fn damage(
        &self,
        kind: BlockKind,
        place: BlockPlace,
        page: (PageKey, Lsn),
        what: &'static str,
    ) -> ReadError {
        ReadError::Damaged(Damage {
            layer: self.desc().id,
            offset: place.offset,
            part: kind.name(),
            page: Some(page),
            what,
        })
    }

    /// What `take` takes of a block; or it says what is wrong with it.
    fn block<T>(
        &self,
        kind: BlockKind,
        place: BlockPlace,
        page: Option<(PageKey, Lsn)>,
        count: &mut ReadCount,
        take: impl Fn(Checked<'_>) -> Result<T, &'static str>,
    ) -> Result<T, ReadError> {
        let layer = self.desc().id;
        let damaged = |what| Damage {
            layer,
            offset: place.offset,
            part: kind.name(),
            page,
            what,
        };
        if place.end() > self.desc().bytes {
            return Err(damaged("it lies beyond the end of the file").into());
        }
        count.bytes += u64::from(place.length);
        let look = |bytes: &[u8]| block::check(kind, (layer, place.offset), bytes).and_then(&take);
        let taken = self.source.with_bytes(place.offset, place.length as usize, look);
        let taken = taken.map_err(|source| ReadError::of_source(layer, place.offset, source))?;
        Ok(taken.map_err(damaged)?)
    }

    /// The sections, in the order in which they were given.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn sections(&self) -> Result<Vec<Bytes>, ReadError> {
        let (mut sections, mut offset) = (Vec::new(), self.footer.sections_offset);
        let mut count = ReadCount::default();
        for _ in 0..self.footer.sections {
            let header = BlockPlace {
                offset,
                length: BLOCK_HEADER_BYTES as u32,
            };
            // Which sections are damaged is not known by page.
            let place = self.section_place(header)?;
            sections.push(self.block(BlockKind::Section, place, None, &mut count, whole)?);
            offset = place.end();
        }
        if offset + FOOTER_BYTES as u64 == self.desc().bytes || self.footer.sections == 0 {
            return Ok(sections);
        }
        Err(self.section_damage(offset, "there is more than the sections"))
    }

    fn section_place(&self, header: BlockPlace) -> Result<BlockPlace, ReadError> {
        let layer = self.desc().id;
        let bytes = self.source.read_at(header.offset, header.length as usize);
        let bytes = bytes.map_err(|source| ReadError::of_source(layer, header.offset, source))?;
        let stored = bytes.get(4..8).and_then(|bytes| bytes.try_into().ok());
        let length = stored.and_then(|stored| header.length.checked_add(u32::from_le_bytes(stored)));
        let place = length.map(|length| BlockPlace { length, ..header });
        place
            .filter(|place| place.end() + FOOTER_BYTES as u64 <= self.desc().bytes)
            .ok_or_else(|| self.section_damage(header.offset, "its length is invalid"))
    }

    fn section_damage(&self, offset: u64, what: &'static str) -> ReadError {
        ReadError::Damaged(Damage {
            layer: self.desc().id,
            offset,
            part: BlockKind::Section.name(),
            page: None,
            what,
        })
    }

    pub(super) fn top(&self) -> &Entries {
        &self.top
    }

    pub(super) fn footer(&self) -> &Footer {
        &self.footer
    }

    pub(super) fn may_have(&self, key: &PageKey) -> bool {
        self.filter.may_have(filter::hash(&key.encode()))
    }
}

/// What a data block has of a page.
enum Found {
    Image(ImageBlock),
    /// Only the page's values.
    Values(piece::Place, Bytes),
    /// The whole decoded block, which the next pages of a scan may need.
    InBlock(piece::Place, Bytes),
}

impl Found {
    /// `keep` makes a part of the stored bytes outlive the call.
    fn of(
        block: Checked<'_>,
        page: &Sought,
        chain: &Chain,
        scan_continues: bool,
        keep: impl Fn(&[u8]) -> Bytes,
    ) -> Result<Found, &'static str> {
        if let Some(xxh3) = block.xxh3
            && chain.accepts_block(|| lone_image(&block, page))
        {
            let (bytes, is_lz4) = (keep(block.stored), block.codec == Codec::Lz4);
            return Ok(Found::Image(ImageBlock { bytes, is_lz4, xxh3 }));
        }
        let block = block.decode()?;
        let piece = piece::Place::find(&block, &page.bytes)?;
        let values = piece.values();
        Ok(match scan_continues && values.end < block.len() {
            true => Found::InBlock(piece, block.part(0..block.len(), keep)),
            false => Found::Values(piece, block.part(values, keep)),
        })
    }
}

/// All of a block.
fn whole(block: Checked<'_>) -> Result<Bytes, &'static str> {
    block.decode().map(Decoded::into_bytes)
}

/// Kept out of [`Piece`] so that it stays plain data.
impl Piece {
    /// LSN of the first value.
    pub(super) fn first(&self) -> Option<Lsn> {
        self.values.first().map(|(lsn, _)| *lsn)
    }
}
