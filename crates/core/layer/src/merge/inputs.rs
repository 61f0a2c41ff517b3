//! Layers that are read side by side, page by page.

use std::sync::Arc;

use lakebed_types::PageKey;

use super::MergeCount;
use crate::format::{Cursor, LayerReader, Piece, ReadAt, ReadError};

/// A layer is not read before the merge reaches its first page, and is released after its last. The cost of a page thus
/// depends only on the layers that overlap it.
#[derive(Debug)]
pub(super) struct Inputs<R> {
    /// By descending first page.
    waiting: Vec<(PageKey, Input<R>)>,
    /// From the oldest values to the newest.
    active: Vec<Input<R>>,
    /// Bytes read from the released layers.
    released_bytes: u64,
}

#[derive(Debug)]
struct Input<R> {
    position: usize,
    reader: Arc<LayerReader<R>>,
    cursor: Cursor,
}

impl<R: ReadAt> Inputs<R> {
    /// Begins with this page. `readers` go from the oldest values to the newest.
    pub(super) fn new(readers: Vec<Arc<LayerReader<R>>>, from: PageKey) -> Inputs<R> {
        let inputs = readers.into_iter().enumerate().map(|(position, reader)| {
            let first = reader.desc().pages_span.map_or(from, |(first, _)| first);
            let cursor = Cursor::new(&reader, from);
            (
                first,
                Input {
                    position,
                    reader,
                    cursor,
                },
            )
        });
        let mut waiting: Vec<_> = inputs.collect();
        waiting.sort_by_key(|(first, _)| std::cmp::Reverse(*first));
        Inputs {
            waiting,
            active: Vec::new(),
            released_bytes: 0,
        }
    }

    /// Bytes of the blocks that were read.
    pub(super) fn bytes_read(&self) -> u64 {
        self.released_bytes
            + self
                .active
                .iter()
                .map(|input| input.cursor.count.bytes)
                .sum::<u64>()
    }

    /// The lowest page that is yet to be taken.
    pub(super) fn next_page(&mut self) -> Result<Option<PageKey>, ReadError> {
        loop {
            let lowest = self.lowest_active()?;
            let reached = self
                .waiting
                .pop_if(|(first, _)| lowest.is_none_or(|lowest| *first <= lowest));
            let Some((_, input)) = reached else {
                return Ok(lowest);
            };
            let at = self
                .active
                .partition_point(|other| other.position < input.position);
            self.active.insert(at, input);
        }
    }

    fn lowest_active(&mut self) -> Result<Option<PageKey>, ReadError> {
        let (mut lowest, mut at) = (None, 0);
        while let Some(input) = self.active.get_mut(at) {
            match input.cursor.peek(&input.reader)? {
                Some(key) => (lowest, at) = (Some(key.min(lowest.unwrap_or(key))), at + 1),
                None => self.released_bytes += self.active.remove(at).cursor.count.bytes,
            }
        }
        Ok(lowest)
    }

    /// The next piece of the page that [`Inputs::next_page`] returned, if there is one more.
    pub(super) fn piece_of(&mut self, key: &PageKey) -> Result<Option<Piece>, ReadError> {
        for Input { reader, cursor, .. } in &mut self.active {
            if cursor.peek(reader)? == Some(*key) {
                return cursor.next(reader);
            }
        }
        Ok(None)
    }

    /// Goes past that page.
    pub(super) fn leave_out(&mut self, key: &PageKey, count: &mut MergeCount) -> Result<(), ReadError> {
        while let Some(piece) = self.piece_of(key)? {
            count.values += piece.values.len() as u64;
            count.dropped += piece.values.len() as u64;
        }
        Ok(())
    }
}
