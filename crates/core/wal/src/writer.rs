//! Encodes records and lays them out as WAL (`access/xlogrecord.h`).

use lakebed_types::{Lsn, RelTag};

use crate::boot::{first_record_position, lay_out};
use crate::clean_stop::{NOOP, locator};
use crate::page::{WAL_PAGE_BYTES, WalFormat, header_bytes};
use crate::parse::RECORD_HEADER_BYTES;
use crate::stream::{MAX_RECORD_BYTES, RawRecord};

const RM_XLOG: u8 = 0;
const RM_SEQUENCE: u8 = 15;
const XLOG_SWITCH: u8 = 0x40;
const BKPBLOCK_WILL_INIT: u8 = 0x40;
const BLOCK_ID_DATA_SHORT: u8 = 255;
const BLOCK_ID_DATA_LONG: u8 = 254;

/// Appends records that belong to no transaction.
#[derive(Debug)]
pub struct WalWriter {
    format: WalFormat,
    previous: Lsn,
    end: Lsn,
    pending: Vec<u8>,
}

impl WalWriter {
    /// Continues at `end`, after the record that starts at `previous`.
    pub fn new(format: WalFormat, end: Lsn, previous: Lsn) -> WalWriter {
        WalWriter {
            format,
            previous,
            end,
            pending: Vec::new(),
        }
    }

    /// Where the next record will start.
    pub fn next_record(&self) -> Lsn {
        first_record_position(self.end, self.format.segment_bytes)
    }

    /// Bytes that [`WalWriter::take`] would return.
    pub fn pending_bytes(&self) -> usize {
        self.pending.len()
    }

    /// The WAL appended since the last call, and the LSN of its first byte.
    pub fn take(&mut self) -> (Lsn, Vec<u8>) {
        let bytes = std::mem::take(&mut self.pending);
        (Lsn(self.end.0 - bytes.len() as u64), bytes)
    }

    /// Appends a record of the XLOG resource manager.
    pub fn xlog(&mut self, info: u8, data: &[u8]) {
        self.append(RM_XLOG, info, &[], data);
    }

    /// Appends `XLOG_SEQ_LOG`, which replaces the one tuple of a sequence.
    pub fn sequence(&mut self, rel: RelTag, tuple: &[u8]) {
        let locator = locator(rel);
        let block_0 = [&[0, BKPBLOCK_WILL_INIT, 0, 0][..], &locator, &[0; 4]].concat();
        self.append(RM_SEQUENCE, 0, &block_0, &[&locator[..], tuple].concat());
    }

    /// Appends one record without effect after which the next record is written at `end`; `None` if there is none.
    pub(crate) fn fill_to(&mut self, end: Lsn) -> Option<()> {
        let segment_bytes = self.format.segment_bytes;
        let mut room = end
            .0
            .checked_sub(self.end.0)
            .filter(|room| *room <= 2 * u64::from(MAX_RECORD_BYTES))?;
        for page in (self.end.0.next_multiple_of(WAL_PAGE_BYTES)..end.0).step_by(WAL_PAGE_BYTES as usize) {
            room = room.checked_sub(header_bytes(Lsn(page), segment_bytes) as u64)?;
        }
        let body = room.checked_sub(RECORD_HEADER_BYTES as u64)? as usize;
        let (bare, bare_end) = lay_out(self.format, self.end, &[0; RECORD_HEADER_BYTES]);
        if bare_end.0.next_multiple_of(u64::from(segment_bytes)) == end.0 {
            // Postgres skips the rest of the segment, which a no-op would have to fill.
            self.xlog(XLOG_SWITCH, &[]);
            assert_eq!(self.end, bare_end, "a switch has {} bytes", bare.len());
            self.pending
                .resize(self.pending.len() + (end.0 - bare_end.0) as usize, 0);
            self.end = end;
            return Some(());
        }
        let data_header = if body <= 2 + usize::from(u8::MAX) { 2 } else { 5 };
        self.xlog(NOOP, &vec![0; body.saturating_sub(data_header)]);
        (self.end == end).then_some(())
    }

    pub(crate) fn append(&mut self, rmid: u8, info: u8, block_headers: &[u8], data: &[u8]) {
        let data_header = match u8::try_from(data.len()) {
            Ok(0) => Vec::new(),
            Ok(length) => vec![BLOCK_ID_DATA_SHORT, length],
            Err(_) => [&[BLOCK_ID_DATA_LONG][..], &(data.len() as u32).to_le_bytes()].concat(),
        };
        let body = [block_headers, &data_header, data].concat();
        let mut record = Vec::with_capacity(RECORD_HEADER_BYTES + body.len());
        record.extend(((RECORD_HEADER_BYTES + body.len()) as u32).to_le_bytes());
        record.extend([0; 4]); // no transaction
        record.extend(self.previous.0.to_le_bytes());
        record.extend([info, rmid, 0, 0]);
        let crc = crc32c::crc32c_append(crc32c::crc32c(&body), &record);
        record.extend(crc.to_le_bytes());
        record.extend(body);
        let (bytes, end) = lay_out(self.format, self.end, &record);
        (self.previous, self.end) = (self.next_record(), end);
        self.pending.extend(bytes);
    }
}

/// The WAL from the start of `record` to its end, with the main data, its last bytes, replaced by as many others.
pub fn with_main_data(format: WalFormat, record: &RawRecord, data: &[u8]) -> Vec<u8> {
    const CRC: usize = RECORD_HEADER_BYTES - 4;
    let mut bytes = [&record.bytes[..record.bytes.len() - data.len()], data].concat();
    let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[RECORD_HEADER_BYTES..]), &bytes[..CRC]);
    bytes[CRC..RECORD_HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    lay_out(format, record.start, &bytes).0
}
