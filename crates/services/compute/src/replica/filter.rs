//! Turns the safekeepers' bytes into whole records that this replica's Postgres may replay.

use anyhow::ensure;
use lakebed_ingest::{CatalogueChange, Parameters, interpret, rmgr};
use lakebed_types::Lsn;
use lakebed_wal::control::STANDBY_LIMITS;
use lakebed_wal::page::WalFormat;
use lakebed_wal::stream::{RawRecord, WalDecoder};
use lakebed_wal::writer::with_main_data;

/// See [`WalDecoder::with_blocks`].
pub(super) const DECODER_BLOCK_BYTES: usize = 64 << 10;

/// `xl_rmid`, without decoding the record.
pub(super) fn resource_manager(record: &RawRecord) -> u8 {
    record.bytes[17]
}

/// See the module header.
#[derive(Debug)]
pub(super) struct Filter {
    format: WalFormat,
    /// This replica's values of [`STANDBY_LIMITS`].
    limits: [u32; 5],
    decoder: WalDecoder,
    /// The bytes after the last whole record.
    partial: Vec<u8>,
}

impl Filter {
    /// Continues at `begin`, the end of a record.
    pub(super) fn new(format: WalFormat, limits: [u32; 5], begin: Lsn) -> Filter {
        Filter {
            format,
            limits,
            decoder: WalDecoder::new(format, begin, Lsn::INVALID).with_blocks(DECODER_BLOCK_BYTES),
            partial: Vec::new(),
        }
    }

    /// The LSN of the next byte to feed.
    pub(super) fn fed_to(&self) -> Lsn {
        self.decoder.fed_to()
    }

    /// Returns the records that `bytes` completes, with the LSN of their first byte.
    ///
    /// # Errors
    /// The bytes are not WAL, or Postgres would stop replaying at one of the records.
    pub(super) fn feed(&mut self, bytes: &[u8]) -> anyhow::Result<(Lsn, Vec<u8>)> {
        let begin = self.decoder.position();
        self.decoder.feed(bytes);
        self.partial.extend_from_slice(bytes);
        while let Some(record) = self.decoder.next_raw()? {
            if !matches!(resource_manager(&record), rmgr::XLOG | rmgr::TABLESPACE) {
                continue;
            }
            let decoded = record.decode()?;
            for change in interpret(&decoded)?.catalogue {
                match change {
                    CatalogueChange::ParametersChanged(primary) => self.check_limits(&primary)?,
                    // The location is the primary's cache, or does not exist on this host. With an empty one, Postgres
                    // creates the tablespace inside the data directory.
                    CatalogueChange::TablespaceCreated { .. } => {
                        let mut data = decoded.main_data.to_vec();
                        data[size_of::<u32>()..].fill(0);
                        let changed = with_main_data(self.format, &record, &data);
                        let offset = (record.start.0 - begin.0) as usize;
                        self.partial[offset..offset + changed.len()].copy_from_slice(&changed);
                    }
                    _ => {}
                }
            }
        }
        let whole = (self.decoder.position().0 - begin.0) as usize;
        if whole == 0 {
            return Ok((begin, Vec::new()));
        }
        let rest = self.partial.split_off(whole);
        Ok((begin, std::mem::replace(&mut self.partial, rest)))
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
