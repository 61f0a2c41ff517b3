//! Reading WAL that is on disk, beside the one task that writes it.
//!
//! A reader opens segment files itself and shares nothing with the writer. Which positions it may ask for is its
//! caller's affair: below `commit` bytes never change; between `commit` and `flush` a truncation may replace them, so
//! a caller that reads there looks afterwards whether one happened.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lakebed_types::Lsn;
use lakebed_wal::page::WalFormat;

use crate::storage::encrypted_segment::{self, Entries, Place, Stored, read_up_to};
use crate::storage::timeline_keys::TimelineKeys;
use crate::storage::wal_store::WalStoreError;

/// The segment files of one timeline.
#[derive(Clone, Debug)]
pub struct WalFiles(Arc<Shared>);

/// Even an idle timeline has several clones.
#[derive(Clone, Debug)]
struct Shared {
    directory: Arc<Path>,
    format: WalFormat,
    /// Also shared with clones that have other keys.
    start: Arc<AtomicU64>,
    keys: TimelineKeys,
}

impl WalFiles {
    /// Files in `directory`, with WAL from `start` on.
    pub fn new(directory: &Path, format: WalFormat, start: Lsn) -> WalFiles {
        WalFiles(Arc::new(Shared {
            directory: directory.into(),
            format,
            start: Arc::new(AtomicU64::new(start.0)),
            keys: TimelineKeys::default(),
        }))
    }

    /// Decrypts segments as `keys` says.
    #[must_use]
    pub fn with_keys(mut self, keys: TimelineKeys) -> WalFiles {
        Arc::make_mut(&mut self.0).keys = keys;
        self
    }

    pub(crate) fn keys(&self) -> &TimelineKeys {
        &self.0.keys
    }

    /// Fails if the tenant's key cannot be used. Call it before serving WAL that was read earlier.
    pub(crate) fn check_key(&self) -> Result<(), WalStoreError> {
        self.0.keys.access()?;
        Ok(())
    }

    /// The segment that holds `at`.
    pub(crate) fn place(&self, at: Lsn) -> Place {
        let segment_bytes = u64::from(self.0.format.segment_bytes);
        Place::new(
            &self.0.directory,
            &self.0.keys,
            segment_bytes,
            at.segment_number(segment_bytes),
        )
    }

    /// The highest LSN that an encrypted segment says was durable, if that is beyond `end`; otherwise any lower one.
    pub(crate) fn encrypted_flush_mark(&self, end: Lsn) -> Result<Lsn, WalStoreError> {
        let segment_bytes = u64::from(self.0.format.segment_bytes);
        let mut durable = Lsn::INVALID;
        for number in encrypted_segment::list(&self.0.directory, segment_bytes, true)? {
            let place = self.place(Lsn(number * segment_bytes));
            if place.range.end > end
                && let Some(entries) = Entries::open(&place, false)?
            {
                durable = durable.max(entries.durable(end)?);
            }
        }
        Ok(durable)
    }

    /// First position held. It rises when WAL is removed, so a reader looks at it after it read, too.
    pub fn start(&self) -> Lsn {
        Lsn(self.0.start.load(Ordering::Acquire))
    }

    pub(crate) fn shared_directory(&self) -> &Arc<Path> {
        &self.0.directory
    }

    /// The timeline's directory.
    pub(crate) fn directory(&self) -> &Path {
        &self.0.directory
    }

    /// WAL below is about to be removed.
    pub(crate) fn raise_start(&self, start: Lsn) {
        self.0.start.fetch_max(start.0, Ordering::AcqRel);
    }

    /// Format of the WAL.
    pub fn format(&self) -> WalFormat {
        self.0.format
    }

    /// Says that bytes which were read are not the WAL they should be.
    pub(crate) fn damaged(&self, near: Lsn, error: &dyn std::fmt::Display) -> WalStoreError {
        let place = self.place(near);
        WalStoreError::Damaged {
            path: match place.encrypted.exists() {
                true => place.encrypted,
                false => place.plain,
            },
            reason: error.to_string(),
        }
    }

    /// Exactly `length` bytes from `begin` on, across segments.
    pub fn read(&self, begin: Lsn, length: usize) -> Result<Vec<u8>, WalStoreError> {
        let mut bytes = vec![0; length];
        let mut filled = 0;
        while filled < length {
            filled += self.fill(Lsn(begin.0 + filled as u64), &mut bytes[filled..])?;
        }
        Ok(bytes)
    }

    /// Between 1 and `length` bytes from `begin` on. It stops at the end of a segment, and before WAL that is missing.
    pub(crate) fn read_some(&self, begin: Lsn, length: usize) -> Result<Vec<u8>, WalStoreError> {
        let mut bytes = vec![0; length];
        let filled = self.fill(begin, &mut bytes)?;
        bytes.truncate(filled);
        Ok(bytes)
    }

    /// As [`WalFiles::read_some`], into a buffer.
    pub(crate) fn fill(&self, at: Lsn, buffer: &mut [u8]) -> Result<usize, WalStoreError> {
        let place = self.place(at);
        let length = (place.range.end.0 - at.0).min(buffer.len() as u64);
        let buffer = &mut buffer[..length as usize];
        let (filled, why) = match place.open(&self.0.keys)? {
            Stored::Plain(file) => {
                let read = read_up_to(&file, buffer, at.0 - place.range.start.0);
                (read.map_err(WalStoreError::io(&place.plain))?, "is missing")
            }
            Stored::Encrypted(segment) => (segment.read(at, buffer)?, "is missing or fails authentication"),
            Stored::Missing => (0, "is missing"),
        };
        match filled {
            0 => Err(self.damaged(at, &format!("WAL at {at} {why}"))),
            _ => Ok(filled),
        }
    }
}
