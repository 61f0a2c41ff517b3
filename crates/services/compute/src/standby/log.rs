//! Turns WAL into records, and remembers the bytes that tell its history from others. Pure.

use anyhow::ensure;
use lakebed_ingest::rmgr;
use lakebed_types::Lsn;
use lakebed_wal::page::WalFormat;
use lakebed_wal::stream::{RawRecord, WalDecoder};

use crate::replica::filter::{DECODER_BLOCK_BYTES, resource_manager};
use crate::replica::source::Reader;

const TAIL_BYTES: usize = 4096;
/// A record is assembled in memory. Only a logical message or the end of an enormous transaction is longer.
const MAX_RECORD_BYTES: usize = 8 << 20;
/// `XLOG_SWITCH`.
const SWITCH: u8 = 0x40;

/// The end of a record, and the last bytes before it.
#[derive(Debug)]
pub(super) struct Mark {
    pub lsn: Lsn,
    pub tail: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct Batch {
    /// Without segment switches: they change no page, and end in zeros that every history has.
    pub records: Vec<RawRecord>,
    /// Of the last of them.
    pub mark: Option<Mark>,
    /// Of the last record of any kind.
    pub end: Lsn,
}

#[derive(Debug)]
pub(super) struct Log {
    decoder: WalDecoder,
    tail: Vec<u8>,
    /// Bytes in the chunks since the last one that ended a record.
    unfinished: usize,
}

impl Log {
    /// `begin` is a record boundary.
    pub(super) fn new(format: WalFormat, begin: Lsn) -> Log {
        Log {
            decoder: WalDecoder::new(format, begin, Lsn::INVALID).with_blocks(DECODER_BLOCK_BYTES),
            tail: Vec::new(),
            unfinished: 0,
        }
    }

    fn tail_with(&self, more: &[u8]) -> Vec<u8> {
        let more = &more[more.len().saturating_sub(TAIL_BYTES)..];
        [
            &self.tail[(self.tail.len() + more.len()).saturating_sub(TAIL_BYTES)..],
            more,
        ]
        .concat()
    }
}

impl Reader for Log {
    type Output = Batch;

    fn fed_to(&self) -> Lsn {
        self.decoder.fed_to()
    }

    fn tail(&self) -> &[u8] {
        &self.tail
    }

    fn feed(&mut self, bytes: &[u8]) -> anyhow::Result<Option<Batch>> {
        let (begin, mut records) = (self.fed_to(), Vec::new());
        self.decoder.feed(bytes);
        // The zeros after a switch take no memory.
        if bytes.iter().any(|byte| *byte != 0) {
            self.unfinished += bytes.len();
        }
        while let Some(record) = self.decoder.next_raw()? {
            self.unfinished = 0;
            if resource_manager(&record) != rmgr::XLOG || record.decode()?.info & rmgr::INFO_MASK != SWITCH {
                records.push(record);
            }
        }
        let end = self.decoder.position();
        ensure!(
            self.unfinished <= MAX_RECORD_BYTES,
            "the WAL record at {end} is longer than a standby's limit of {} MiB",
            MAX_RECORD_BYTES >> 20
        );
        let mark = records.last().map(|last| Mark {
            lsn: last.end,
            tail: self.tail_with(&bytes[..(last.end.0 - begin.0) as usize]),
        });
        self.tail = self.tail_with(bytes);
        Ok((end > begin).then_some(Batch { records, mark, end }))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use lakebed_types::PgVersion;
    use lakebed_wal::clean_stop::NOOP;
    use lakebed_wal::writer::WalWriter;

    use super::*;

    pub const BEGIN: Lsn = Lsn(16 << 20);
    pub const FORMAT: WalFormat = WalFormat {
        version: PgVersion::V15,
        timeline: 1,
        system_identifier: 7,
        segment_bytes: 16 << 20,
    };

    fn last_mark(wal: &[u8], chunk: usize) -> anyhow::Result<Mark> {
        let (mut log, mut mark) = (Log::new(FORMAT, BEGIN), None);
        for bytes in wal.chunks(chunk) {
            mark = log.feed(bytes)?.and_then(|batch| batch.mark).or(mark);
        }
        Ok(mark.unwrap())
    }

    #[test]
    fn the_mark_precedes_a_switch_however_the_wal_is_divided() {
        let mut writer = WalWriter::new(FORMAT, BEGIN, Lsn(8));
        (1..200).for_each(|byte| writer.xlog(NOOP, &[byte; 90]));
        let length = writer.pending_bytes();
        writer.xlog(SWITCH, &[0]);
        let mut wal = writer.take().1;
        wal.resize(FORMAT.segment_bytes as usize, 0);
        for chunk in [333, 5000, 512 << 10] {
            let mark = last_mark(&wal, chunk).unwrap();
            assert_eq!(mark.lsn.0, BEGIN.0 + length as u64);
            assert_eq!(mark.tail, wal[length - TAIL_BYTES..length]);
        }
    }

    #[test]
    fn a_record_that_would_exhaust_the_memory_is_refused() {
        let mut writer = WalWriter::new(FORMAT, BEGIN, Lsn(8));
        writer.xlog(NOOP, &vec![0; MAX_RECORD_BYTES + (1 << 20)]);
        last_mark(&writer.take().1, 512 << 10).unwrap_err();
    }
}
