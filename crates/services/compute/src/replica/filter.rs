//! Turns the safekeepers' bytes into whole records that this replica's Postgres may replay.

use anyhow::ensure;
use lakebed_ingest::{CatalogueChange, Parameters, interpret, rmgr};
use lakebed_types::Lsn;
use lakebed_wal::control::STANDBY_LIMITS;
use lakebed_wal::page::WalFormat;
use lakebed_wal::stream::{RawRecord, WalDecoder};
use lakebed_wal::writer::with_main_data;

use super::source::{Reader, Records};
use crate::platform::replica::Guard;

/// See [`WalDecoder::with_blocks`].
pub(crate) const DECODER_BLOCK_BYTES: usize = 64 << 10;

/// The shutdown checkpoint, online checkpoint and end of recovery among the XLOG records.
const WITH_TIMELINES: [u8; 3] = [0x00, 0x10, 0x90];
/// Where each of them has its timeline and the previous one.
const TIMELINES: std::ops::Range<usize> = 8..16;

/// `xl_rmid`, without decoding the record.
pub(crate) fn resource_manager(record: &RawRecord) -> u8 {
    record.bytes[17]
}

/// See the module header.
#[derive(Debug)]
pub(super) struct Filter {
    format: WalFormat,
    /// This replica's values of [`STANDBY_LIMITS`].
    limits: [u32; 5],
    guard: Guard,
    decoder: WalDecoder,
    /// The bytes after the last whole record.
    partial: Vec<u8>,
}

impl Filter {
    /// Continues at `begin`, the end of a record.
    pub(super) fn new(format: WalFormat, limits: [u32; 5], guard: Guard, begin: Lsn) -> Filter {
        Filter {
            format,
            limits,
            guard,
            decoder: WalDecoder::new(format, begin, Lsn::INVALID).with_blocks(DECODER_BLOCK_BYTES),
            partial: Vec::new(),
        }
    }

    /// Postgres would pause replay for good, and keep serving ever older data.
    fn check_limits(&self, primary: &Parameters) -> anyhow::Result<()> {
        let wanted = [
            primary.max_connections,
            primary.max_worker_processes,
            primary.max_wal_senders,
            primary.max_prepared_transactions,
            primary.max_locks_per_transaction,
        ];
        for (((name, _), own), wanted) in STANDBY_LIMITS.into_iter().zip(self.limits).zip(wanted) {
            ensure!(
                i64::from(wanted) <= i64::from(own),
                "the primary raised {name} to {wanted}, above this replica's {own}; the next start adopts the new value"
            );
        }
        Ok(())
    }
}

impl Reader for Filter {
    type Output = Records;

    fn fed_to(&self) -> Lsn {
        self.decoder.fed_to()
    }

    /// Returns the records that `bytes` completes, with the LSN of their first byte.
    ///
    /// # Errors
    /// The bytes are not WAL, or Postgres would stop replaying at one of the records.
    fn feed(&mut self, bytes: &[u8]) -> anyhow::Result<Option<Records>> {
        let begin = self.decoder.position();
        self.decoder.feed(bytes);
        self.partial.extend_from_slice(bytes);
        while let Some(record) = self.decoder.next_raw()? {
            self.guard.admit(resource_manager(&record), &record)?;
            if !matches!(resource_manager(&record), rmgr::XLOG | rmgr::TABLESPACE) {
                continue;
            }
            let decoded = record.decode()?;
            let mut replacement = None;
            // A branch is on timeline 1 even if its source was promoted, and Postgres panics at a record that names another.
            if decoded.rmid == rmgr::XLOG && WITH_TIMELINES.contains(&(decoded.info & 0xF0)) {
                let own = self.format.timeline.to_le_bytes().repeat(2);
                if decoded.main_data.get(TIMELINES).is_some_and(|named| named != own) {
                    replacement.insert(decoded.main_data.to_vec())[TIMELINES].copy_from_slice(&own);
                }
            }
            for change in interpret(&decoded)?.catalogue {
                match change {
                    CatalogueChange::ParametersChanged(primary) => self.check_limits(&primary)?,
                    // The location is the primary's cache, or does not exist on this host. With an empty one, Postgres
                    // creates the tablespace inside the data directory.
                    CatalogueChange::TablespaceCreated { .. } => {
                        replacement.insert(decoded.main_data.to_vec())[size_of::<u32>()..].fill(0);
                    }
                    _ => {}
                }
            }
            if let Some(data) = replacement {
                let changed = with_main_data(self.format, &record, &data);
                let offset = (record.start.0 - begin.0) as usize;
                self.partial[offset..offset + changed.len()].copy_from_slice(&changed);
            }
        }
        let whole = (self.decoder.position().0 - begin.0) as usize;
        if whole == 0 {
            return Ok(None);
        }
        let rest = self.partial.split_off(whole);
        Ok(Some((begin, std::mem::replace(&mut self.partial, rest))))
    }
}
