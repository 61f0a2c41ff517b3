//! Verifies records in the caller's buffer. Only those that cross a page or the end of the buffer are copied.

use bytes::Bytes;
use lakebed_types::{Lsn, PgVersion};

use super::{RawRecord, StreamError, WalDecoder, is_switch};
use crate::page::WAL_PAGE_BYTES;
use crate::parse::RECORD_HEADER_BYTES;

/// Bytes that are fed at a time where a record cannot be verified in place.
const STEP_BYTES: usize = 256;

/// A borrowed [`RawRecord`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RecordRef<'a> {
    /// See [`RawRecord::start`].
    pub start: Lsn,
    /// See [`RawRecord::end`].
    pub end: Lsn,
    /// See [`RawRecord::bytes`].
    pub bytes: &'a [u8],
}

impl RecordRef<'_> {
    /// `xl_rmid`.
    pub fn resource_manager(&self) -> u8 {
        self.bytes[17]
    }

    /// Copies it.
    pub fn to_raw(self, version: PgVersion) -> RawRecord {
        RawRecord {
            version,
            start: self.start,
            end: self.end,
            bytes: Bytes::copy_from_slice(self.bytes),
        }
    }
}

impl WalDecoder {
    /// Has the effect of [`WalDecoder::feed`], and then of [`WalDecoder::next_raw`] until that yields no record.
    /// [`WalDecoder::fed_from`] does not have the bytes afterwards.
    ///
    /// # Errors
    /// Those of `next_raw`, after `each` has got the records before the fault.
    pub fn scan(&mut self, bytes: &[u8], mut each: impl FnMut(RecordRef<'_>)) -> Result<(), StreamError> {
        let mut at: usize = 0;
        loop {
            if let Some(RawRecord {
                start,
                end,
                bytes: ref record,
                ..
            }) = self.next_raw()?
            {
                each(RecordRef {
                    start,
                    end,
                    bytes: record,
                });
                // The rest of the last step is read again in place, unless an earlier call has fed a part of it.
                let Some(rest) = at.checked_sub(self.available().len()) else {
                    continue;
                };
                (at, self.filled) = (rest, self.consumed);
            }
            if self.available().is_empty() && self.before_switch.is_none() {
                (self.filled, self.consumed) = (0, 0);
                while let Some(record) = self.next_in_place(&bytes[at..]) {
                    at += (record.end.0 - record.start.0) as usize;
                    each(record);
                }
                let added = self.continue_record(&bytes[at..]);
                if added > 0 {
                    at += added;
                    continue;
                }
            }
            let step = match &bytes[at..] {
                [] => return Ok(()),
                rest if self.is_at_zeros() => rest,
                rest => &rest[..rest.len().min(STEP_BYTES)],
            };
            self.feed(step);
            at += step.len();
        }
    }

    /// The part of `bytes`, which begin at the cursor, before the next page header.
    fn within_page<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        let left = self.cursor.0.wrapping_neg() % WAL_PAGE_BYTES;
        &bytes[..bytes.len().min(left as usize)]
    }

    /// Consumes a valid, ordinary record within one page. Everything else is left to `next_raw`, which knows the errors.
    fn next_in_place<'a>(&mut self, bytes: &'a [u8]) -> Option<RecordRef<'a>> {
        let (start, page) = (self.cursor, self.within_page(bytes));
        let length = u32::from_le_bytes(*page.first_chunk()?) as usize;
        let bytes = page.get(..length)?;
        let padded = length.next_multiple_of(8);
        let is_whole = self.record.is_empty() && length >= RECORD_HEADER_BYTES && padded <= page.len();
        if !is_whole || !start.0.is_multiple_of(8) || is_switch(bytes) || self.verify(start, bytes).is_err() {
            return None;
        }
        let end = Lsn(start.0 + padded as u64);
        (self.cursor, self.position, self.last_start) = (end, end, start);
        Some(RecordRef { start, end, bytes })
    }

    /// Adds what this page has of a record that has begun, and returns its length.
    fn continue_record(&mut self, bytes: &[u8]) -> usize {
        let page = self.within_page(bytes);
        let count = page.len().min(self.total_length() as usize - self.record.len());
        self.record.extend_from_slice(&page[..count]);
        self.cursor = Lsn(self.cursor.0 + count as u64);
        count
    }
}
