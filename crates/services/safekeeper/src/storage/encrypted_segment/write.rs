//! Appending to an encrypted segment, and replacing it with a copy.
//!
//! Every entry has a random nonce, so nothing has to be remembered across a crash or a truncation. A data key encrypts one
//! file, which has far fewer entries than the 2^32 that GCM allows with random nonces.

use std::fs::{self, File};
use std::io;
use std::ops::{ControlFlow, Range};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use lakebed_crypto::{DataKey, NONCE_BYTES, TAG_BYTES, TenantKey, random_nonce};
use lakebed_types::Lsn;

use super::{
    ALIGNMENT, BLOCK_BYTES, ENTRY_HEADER_BYTES, Entries, Entry, FILE_HEADER_OFFSETS, FIRST_ENTRY, MAGIC,
    Place, Segment, Stored, VERSION,
};
use crate::storage::durable_file::{is_full, sync_directory};
use crate::storage::wal_store::{ALLOCATION_BYTES, WRITTEN_AT_ONCE, WalStoreError, ZEROS, ZEROS_AHEAD};

/// The copy that is being written. A timeline has one at a time.
const COPY_NAME: &str = "segment.new";
/// A copy takes WAL in pieces of this size.
const COPY_BYTES: usize = 1 << 20;
const OVERHEAD_BYTES: usize = ENTRY_HEADER_BYTES + TAG_BYTES;

/// The end of an encrypted segment file.
#[derive(Debug)]
pub(crate) struct Appender {
    file: File,
    place: Place,
    key: DataKey,
    /// Offset after the last entry.
    end: u64,
    /// What the last entry says is durable.
    marked: Lsn,
    /// Entries beyond `end` were found when it was opened.
    pub(crate) has_rest: bool,
    /// Offsets up to which blocks were allocated and zeroed.
    allocated: u64,
    zeroed: u64,
}

impl Appender {
    /// Opens a segment whose WAL is to end at `end`. `None` if it has no encrypted file, or `end` is inside an entry: it then
    /// needs a [`Replacement`].
    pub(crate) fn open(place: &Place, key: &TenantKey, end: Lsn) -> Result<Option<Appender>, WalStoreError> {
        let Some(entries) = Entries::open(place, true)? else {
            return Ok(None);
        };
        let key = entries.data_key(key)?;
        let (last, has_rest) = entries.last_before(end)?;
        if last.is_some_and(|last| last.end() > end) {
            return Ok(None);
        }
        let offset = last.map_or(FIRST_ENTRY, |last| last.next_offset());
        Ok(Some(Appender {
            file: entries.file,
            place: entries.place,
            key,
            end: offset,
            marked: last.map_or(Lsn::INVALID, |last| last.durable),
            has_rest,
            allocated: offset,
            zeroed: offset,
        }))
    }

    pub(crate) fn range(&self) -> &Range<Lsn> {
        &self.place.range
    }

    fn not_written(&self, error: io::Error) -> WalStoreError {
        WalStoreError::writing(&self.place.encrypted)(error)
    }

    /// Drops what follows the last entry, durably. The WAL is durable up to `end`.
    pub(crate) fn discard_rest(mut self, end: Lsn) -> Result<(), WalStoreError> {
        let cut = self.file.set_len(self.end);
        cut.map_err(WalStoreError::io(&self.place.encrypted))?;
        match self.write_mark(end, end) {
            // The next append says the same.
            Err(error) if is_full(&error) => {}
            written => written.map_err(|error| self.not_written(error))?,
        }
        self.sync()
    }

    /// Allocates blocks for `length` bytes of WAL and a flush mark, and some more.
    pub(crate) fn allocate(&mut self, length: u64) -> Result<(), WalStoreError> {
        let entries = length / (BLOCK_BYTES / 2) + 3;
        let needed = self.end + length + entries * 2 * (OVERHEAD_BYTES + ALIGNMENT) as u64;
        if needed <= self.allocated {
            return Ok(());
        }
        let (from, goal) = (
            self.allocated.max(self.end),
            needed.next_multiple_of(ALLOCATION_BYTES),
        );
        let flags = rustix::fs::FallocateFlags::empty();
        match rustix::fs::fallocate(&self.file, flags, from, goal - from) {
            Ok(()) | Err(rustix::io::Errno::OPNOTSUPP) => self.allocated = goal,
            Err(error) => return Err(self.not_written(error.into())),
        }
        Ok(())
    }

    /// Appends WAL with one write. All WAL below `durable` is durable.
    pub(crate) fn append(&mut self, begin: Lsn, wal: &[u8], durable: Lsn) -> Result<(), WalStoreError> {
        let written = self.write_wal(begin, wal, durable);
        written.map_err(|error| self.not_written(error))
    }

    /// Appends a flush mark after WAL that ends at `end`, unless the last entry says as much.
    pub(crate) fn mark(&mut self, end: Lsn, durable: Lsn) -> Result<(), WalStoreError> {
        let written = self.write_mark(end, durable);
        written.map_err(|error| self.not_written(error))
    }

    /// Writes zeros ahead of the entries, for the reason given in [`crate::storage::wal_store`].
    pub(crate) fn zero_ahead(&mut self) -> Result<(), WalStoreError> {
        let from = self.zeroed.max(self.end.next_multiple_of(WRITTEN_AT_ONCE));
        let to = self.allocated.min(from + ZEROS.len() as u64);
        if from < to && from < self.end + ZEROS_AHEAD {
            let written = self.file.write_all_at(&ZEROS[..(to - from) as usize], from);
            written.map_err(|error| self.not_written(error))?;
            self.zeroed = to;
        }
        Ok(())
    }

    pub(crate) fn sync(&self) -> Result<(), WalStoreError> {
        let synced = self.file.sync_data();
        synced.map_err(WalStoreError::io(&self.place.encrypted))
    }

    pub(crate) fn into_file(self) -> File {
        self.file
    }

    fn write_wal(&mut self, mut begin: Lsn, mut wal: &[u8], durable: Lsn) -> io::Result<()> {
        assert!(durable <= begin && self.place.range.start <= begin);
        assert!(begin.0 + wal.len() as u64 <= self.place.range.end.0);
        let mut out = Vec::with_capacity(wal.len() + wal.len() / 256 + 4 * OVERHEAD_BYTES);
        while !wal.is_empty() {
            let (offset, room) = self.next_entry(&mut out, OVERHEAD_BYTES + ALIGNMENT);
            let (now, later) = wal.split_at(wal.len().min(room - OVERHEAD_BYTES));
            let nonce = random_nonce();
            let entry = Entry {
                offset,
                begin,
                durable,
                length: now.len(),
                nonce,
            };
            out.extend(entry.encode(&self.place));
            let body = out.len();
            out.extend_from_slice(now);
            let tag = self.key.seal(nonce, &entry.covered(), &mut out[body..]);
            out.extend(tag);
            out.resize(out.len().next_multiple_of(ALIGNMENT), 0);
            (begin, wal) = (entry.end(), later);
        }
        self.write(&out, durable)
    }

    fn write_mark(&mut self, end: Lsn, durable: Lsn) -> io::Result<()> {
        assert!(durable <= end && self.place.range.start <= end && end <= self.place.range.end);
        if durable <= self.marked {
            return Ok(());
        }
        let mut out = Vec::new();
        let entry = Entry {
            offset: self.next_entry(&mut out, ENTRY_HEADER_BYTES).0,
            begin: end,
            durable,
            length: 0,
            nonce: [0; NONCE_BYTES],
        };
        out.extend(entry.encode(&self.place));
        self.write(&out, durable)
    }

    /// The offset of the next entry and the room in its block. Pads `out` to the next block if there are fewer than `least`
    /// bytes.
    fn next_entry(&self, out: &mut Vec<u8>, least: usize) -> (u64, usize) {
        let offset = self.end + out.len() as u64;
        let room = (BLOCK_BYTES - offset % BLOCK_BYTES) as usize;
        if room >= least {
            return (offset, room);
        }
        out.resize(out.len() + room, 0);
        (offset + room as u64, BLOCK_BYTES as usize)
    }

    fn write(&mut self, entries: &[u8], durable: Lsn) -> io::Result<()> {
        self.file.write_all_at(entries, self.end)?;
        self.end += entries.len() as u64;
        self.marked = durable;
        Ok(())
    }
}

/// A durable copy of a segment under a new data key. It has no effect until it is installed.
#[derive(Debug)]
pub(crate) struct Replacement {
    path: PathBuf,
    place: Place,
}

impl Replacement {
    /// A copy of the WAL within `range`, which is durable up to `durable`.
    pub(crate) fn of_range(
        place: &Place,
        key: &TenantKey,
        source: &Stored,
        range: Range<Lsn>,
        durable: Lsn,
    ) -> Result<Replacement, WalStoreError> {
        Replacement::build(place, key, |copy| {
            match source {
                Stored::Plain(file) => copy.take_plain(file, range.clone())?,
                Stored::Encrypted(segment) => {
                    let scanned = copy.take_encrypted(segment, range.clone())?;
                    scanned.map_err(|error| segment.entries.failed(error))?;
                }
                Stored::Missing => {}
            }
            Ok(durable.min(range.end))
        })
    }

    /// A copy with `wal` at `begin`, and elsewhere whatever can still be read. It keeps the flush mark, or raises it to
    /// `durable`.
    pub(crate) fn repaired(
        place: &Place,
        key: &TenantKey,
        (begin, wal): (Lsn, &[u8]),
        mut durable: Lsn,
    ) -> Result<Replacement, WalStoreError> {
        let mut source = None;
        if let Some(entries) = Entries::open(place, false)? {
            durable = durable.max(entries.readable_durable(place.range.start).0);
            match entries.data_key(key) {
                Ok(key) => source = Some(Segment { entries, key }),
                Err(WalStoreError::Damaged { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Replacement::build(place, key, |copy| {
            // Unreadable blocks become gaps, which later repairs fill.
            let keep = |copy: &mut Copying, range| match &source {
                Some(source) => copy.take_encrypted(source, range).map(drop),
                None => Ok(()),
            };
            keep(copy, place.range.start..begin)?;
            copy.push(begin, wal)?;
            keep(copy, Lsn(begin.0 + wal.len() as u64)..place.range.end)?;
            Ok(durable.min(place.range.end))
        })
    }

    /// `fill` supplies the WAL and returns how far it is durable.
    fn build(
        place: &Place,
        key: &TenantKey,
        fill: impl FnOnce(&mut Copying) -> Result<Lsn, WalStoreError>,
    ) -> Result<Replacement, WalStoreError> {
        let replacement = Replacement {
            path: place.encrypted.with_file_name(COPY_NAME),
            place: place.clone(),
        };
        let path = &replacement.path;
        let (key, wrapped) = key.new_data_key(&place.binding);
        let mut header = [MAGIC.as_slice(), &VERSION.to_le_bytes(), &wrapped].concat();
        header.extend(place.checksum(&header));
        let file = File::create(path).map_err(WalStoreError::writing(path))?;
        for offset in FILE_HEADER_OFFSETS {
            let written = file.write_all_at(&header, offset);
            written.map_err(WalStoreError::writing(path))?;
        }
        let mut copy = Copying {
            appender: Appender {
                file,
                place: place.clone(),
                key,
                end: FIRST_ENTRY,
                marked: Lsn::INVALID,
                has_rest: false,
                allocated: FIRST_ENTRY,
                zeroed: FIRST_ENTRY,
            },
            begin: place.range.start,
            pending: Vec::new(),
        };
        let durable = fill(&mut copy)?;
        copy.write_pending()?;
        copy.appender.mark(copy.begin.max(durable), durable)?;
        // Nothing depends on this file yet, so a full disk is harmless even here.
        let synced = copy.appender.file.sync_all();
        synced.map_err(WalStoreError::writing(path))?;
        Ok(replacement)
    }

    /// Makes it the segment and removes the plaintext file, durably. After an error the timeline must be read again.
    pub(crate) fn install(self) -> Result<(), WalStoreError> {
        let Place { plain, encrypted, .. } = &self.place;
        fs::rename(&self.path, encrypted).map_err(WalStoreError::writing(encrypted))?;
        sync_directory(directory(encrypted))?;
        remove(plain)
    }
}

impl Drop for Replacement {
    /// Frees the space of a copy that was not installed.
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

fn directory(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("."))
}

/// Removes a file if it exists, durably.
pub(crate) fn remove(path: &Path) -> Result<(), WalStoreError> {
    match fs::remove_file(path) {
        Ok(()) => Ok(sync_directory(directory(path))?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(WalStoreError::io(path)(error)),
    }
}

/// Collects WAL, so that a copy has few and large entries.
struct Copying {
    appender: Appender,
    begin: Lsn,
    pending: Vec<u8>,
}

impl Copying {
    fn push(&mut self, at: Lsn, wal: &[u8]) -> Result<(), WalStoreError> {
        if at.0 != self.begin.0 + self.pending.len() as u64 || self.pending.len() >= COPY_BYTES {
            self.write_pending()?;
            assert!(at >= self.begin, "WAL is copied in order");
            self.begin = at;
        }
        self.pending.extend_from_slice(wal);
        Ok(())
    }

    fn write_pending(&mut self) -> Result<(), WalStoreError> {
        self.appender.append(self.begin, &self.pending, Lsn::INVALID)?;
        self.begin = Lsn(self.begin.0 + self.pending.len() as u64);
        self.pending.clear();
        Ok(())
    }

    fn take_plain(&mut self, file: &File, range: Range<Lsn>) -> Result<(), WalStoreError> {
        let mut bytes = vec![0; COPY_BYTES];
        for at in (range.start.0..range.end.0).step_by(COPY_BYTES) {
            let wal = &mut bytes[..(range.end.0 - at).min(COPY_BYTES as u64) as usize];
            let place = &self.appender.place;
            let read = file.read_exact_at(wal, at - place.range.start.0);
            read.map_err(WalStoreError::io(&place.plain))?;
            self.push(Lsn(at), wal)?;
        }
        Ok(())
    }

    /// The inner result tells whether all blocks of the source could be read.
    fn take_encrypted(
        &mut self,
        source: &Segment,
        range: Range<Lsn>,
    ) -> Result<io::Result<()>, WalStoreError> {
        let mut pushed = Ok(());
        let scanned = source.visit(range, |at, wal| {
            pushed = self.push(at, wal);
            match pushed {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            }
        });
        pushed.map(|()| scanned)
    }
}
