//! What the WAL store does with [encrypted segments](crate::storage::encrypted_segment).
//!
//! A timeline may have both kinds of files while it is being encrypted. An append first encrypts the segment that it
//! continues, so no WAL is appended in plaintext once the tenant has a key.

use std::borrow::Cow;

use lakebed_crypto::{KeyError, TenantKey};
use lakebed_types::Lsn;

use super::{SMALL_FLUSH, WalStore, WalStoreError};
use crate::storage::durable_file::sync_directory;
use crate::storage::encrypted_segment::write::{self, Appender, Replacement};
use crate::storage::encrypted_segment::{self, Place};
use crate::storage::timeline_keys::TimelineKeys;

impl WalStore {
    /// Encrypts WAL as `keys` says. Call it before [`WalStore::open`].
    #[must_use]
    pub fn with_keys(mut self, keys: TimelineKeys) -> WalStore {
        self.keys = keys;
        self
    }

    /// Whether an error has left the files in an unknown state.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped
    }

    /// Encrypts the newest plaintext segment, durably, and returns how many are left.
    ///
    /// # Errors
    /// The store goes on unless the error came after the encrypted copy was complete.
    pub fn encrypt_next(&mut self) -> Result<usize, WalStoreError> {
        self.check_running()?;
        let key = self.key()?;
        let mut plain = encrypted_segment::list(&self.directory, self.segment_bytes, false)?;
        let Some(number) = plain.pop() else { return Ok(0) };
        let place = self.place(number);
        let has_wal = self.start.max(place.range.start) < self.write.min(place.range.end);
        if has_wal && !place.encrypted.exists() {
            let copy = self.copy(&place, &key, self.write)?;
            self.install(&place, copy)?;
        } else {
            self.stopped = true;
            self.release(&place)?;
            // The encrypted file may have got its name just before a crash.
            sync_directory(&self.directory)?;
            write::remove(&place.plain)?;
            self.stopped = false;
        }
        Ok(plain.len())
    }

    /// Replaces corrupt WAL within one encrypted segment, durably. Errors are those of [`WalStore::encrypt_next`].
    pub(crate) fn repair(&mut self, begin: Lsn, wal: &[u8]) -> Result<(), WalStoreError> {
        self.check_running()?;
        let place = self.place(begin.segment_number(self.segment_bytes));
        if place.range.end <= self.start {
            return Ok(()); // The segment was removed meanwhile.
        }
        let length = self.write.0.saturating_sub(begin.0).min(wal.len() as u64);
        if length == 0 {
            return Err(self.out_of_range(begin));
        }
        let patch = (begin, &wal[..length as usize]);
        let copy = Replacement::repaired(&place, &self.key()?, patch, self.flush)?;
        self.install(&place, copy)
    }

    pub(super) fn place(&self, number: u64) -> Place {
        Place::new(&self.directory, &self.keys, self.segment_bytes, number)
    }

    fn key(&self) -> Result<TenantKey, KeyError> {
        self.keys.access()?.key().cloned().ok_or_else(KeyError::missing)
    }

    pub(super) fn append_encrypted(
        &mut self,
        key: &TenantKey,
        mut at: Lsn,
        pieces: &[&[u8]],
    ) -> Result<(), WalStoreError> {
        let wal = match pieces {
            [piece] => Cow::Borrowed(*piece),
            _ => Cow::Owned(pieces.concat()),
        };
        let (mut rest, durable) = (&*wal, self.flush);
        while !rest.is_empty() {
            let appender = self.appender(key, at)?;
            let length = (appender.range().end.0 - at.0).min(rest.len() as u64);
            let (now, later) = rest.split_at(length as usize);
            appender.allocate(length)?;
            appender.append(at, now, durable)?;
            (at, rest) = (Lsn(at.0 + length), later);
        }
        Ok(())
    }

    /// The appender of the segment whose WAL ends at `end`.
    pub(super) fn appender(&mut self, key: &TenantKey, end: Lsn) -> Result<&mut Appender, WalStoreError> {
        let appender = match self.appender.take() {
            Some(appender) if appender.range().contains(&end) => appender,
            previous => {
                if let Some(previous) = previous {
                    let number = previous.range().start.segment_number(self.segment_bytes);
                    self.dirty.insert(number, previous.into_file());
                }
                Box::new(self.open_appender(key, end)?)
            }
        };
        Ok(self.appender.insert(appender))
    }

    fn open_appender(&mut self, key: &TenantKey, end: Lsn) -> Result<Appender, WalStoreError> {
        let place = self.place(end.segment_number(self.segment_bytes));
        if let Some(appender) = Appender::open(&place, key, end)?.filter(|appender| !appender.has_rest) {
            self.forget_plain_tail();
            return Ok(appender);
        }
        let copy = self.copy(&place, key, end)?;
        self.install(&place, copy)?;
        Appender::open(&place, key, end)?.ok_or_else(|| WalStoreError::Damaged {
            path: place.encrypted,
            reason: "it changed while it was opened".to_owned(),
        })
    }

    pub(super) fn after_encrypted_flush(&mut self, follows: bool) -> Result<(), WalStoreError> {
        let Some(appender) = &mut self.appender else {
            return Ok(());
        };
        if !follows {
            appender.mark(self.write, self.flush)?;
        }
        if (1..=SMALL_FLUSH).contains(&self.flushed) {
            appender.zero_ahead()?;
        }
        Ok(())
    }

    /// Drops the WAL from `end` on in an encrypted segment, durably. Later segments are already removed.
    pub(super) fn discard_encrypted(&mut self, place: &Place, end: Lsn) -> Result<(), WalStoreError> {
        let key = self.key()?;
        // A crash must not bring back the flush marks of later segments, or lose the name of this one.
        sync_directory(&self.directory)?;
        write::remove(&place.plain)?;
        if end <= self.start.max(place.range.start) {
            return write::remove(&place.encrypted);
        }
        match Appender::open(place, &key, end)? {
            Some(appender) => appender.discard_rest(end),
            None => {
                let copy = self.copy(place, &key, end)?;
                self.install(place, copy)
            }
        }
    }

    /// An encrypted copy of a segment's WAL below `end`.
    fn copy(&self, place: &Place, key: &TenantKey, end: Lsn) -> Result<Replacement, WalStoreError> {
        let range = self.start.max(place.range.start)..end.min(place.range.end);
        Replacement::of_range(place, key, &place.open(&self.keys)?, range, self.flush)
    }

    fn install(&mut self, place: &Place, copy: Replacement) -> Result<(), WalStoreError> {
        let stopped = std::mem::replace(&mut self.stopped, true);
        self.release(place)?;
        copy.install()?;
        self.stopped = stopped;
        Ok(())
    }

    /// Closes a segment whose file is about to be replaced or removed.
    fn release(&mut self, place: &Place) -> Result<(), WalStoreError> {
        // Otherwise a failed write to the old file would go unnoticed.
        let number = place.range.start.segment_number(self.segment_bytes);
        if let Some(file) = self.dirty.remove(&number) {
            file.sync_data().map_err(WalStoreError::io(&place.plain))?;
        }
        if let Some(appender) = self.appender.take_if(|appender| *appender.range() == place.range) {
            appender.sync()?;
        }
        if place.range.end > self.write {
            self.forget_plain_tail();
        }
        Ok(())
    }

    /// Keeps [`WalStore::after_flush`] from creating the plaintext file again.
    fn forget_plain_tail(&mut self) {
        (self.marked, self.allocated) = (None, Lsn::INVALID);
    }
}
