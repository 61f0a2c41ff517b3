//! An encrypted WAL segment: an append-only sequence of authenticated entries, in the file `<segment name>.enc`.
//!
//! No entry is changed once it is written, so a torn write cannot damage flushed WAL. What cannot be done by appending or
//! shortening is done in a copy with a new data key ([`write`]). Integers are little-endian.
//!
//! The file header is stored at offsets 0 and 4096, because the whole segment depends on it:
//!
//! | bytes | field |
//! |---|---|
//! | 0..8 | magic `LKBDWENC` |
//! | 8..12 | version |
//! | 12..72 | the data key, wrapped for the file's place: tenant, timeline and first LSN of the segment |
//! | 72..76 | CRC32C of the place and bytes 0..72 |
//!
//! Entries begin at offset 8192, in LSN order, and are aligned to 8 bytes:
//!
//! | bytes | field |
//! |---|---|
//! | 0..4 | magic `LKBE` |
//! | 4..8 | CRC32C of the place, the entry's offset and bytes 8..40 |
//! | 8..16 | first LSN |
//! | 16..24 | all WAL below this LSN was durable when the entry was written |
//! | 24..28 | bytes of WAL; 0 in a flush mark, which ends after the nonce |
//! | 28..40 | random nonce |
//! | 40.. | WAL under AES-256-GCM, then a tag of 16 bytes that also covers the entry's offset and bytes 8..40 |
//!
//! No entry crosses a multiple of 32 KiB, so every such block begins with one, and a binary search replaces an index. Entry
//! headers are checked without the key, so flush marks are found behind any damage. WAL whose entry fails authentication
//! counts as missing.

pub(crate) mod write;

use std::fs::{self, File};
use std::io;
use std::ops::{ControlFlow, Range};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use lakebed_crypto::{Access, DataKey, NONCE_BYTES, TAG_BYTES, TenantKey, WRAPPED_KEY_BYTES, WrappedKey};
use lakebed_types::Lsn;

use crate::storage::timeline_keys::TimelineKeys;
use crate::storage::wal_store::{WalStoreError, segment_path};

pub(crate) const EXTENSION: &str = "enc";
const MAGIC: &[u8; 8] = b"LKBDWENC";
const VERSION: u32 = 1;
const FILE_HEADER_BYTES: usize = 16 + WRAPPED_KEY_BYTES;
const FILE_HEADER_OFFSETS: [u64; 2] = [0, 4096];
const FIRST_ENTRY: u64 = 8192;
const BLOCK_BYTES: u64 = 32 << 10;
const ENTRY_MAGIC: &[u8; 4] = b"LKBE";
const ENTRY_HEADER_BYTES: usize = 28 + NONCE_BYTES;
const ALIGNMENT: usize = 8;

/// A segment of a timeline, whether or not it has a file.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) plain: PathBuf,
    pub(crate) encrypted: PathBuf,
    pub(crate) range: Range<Lsn>,
    binding: Vec<u8>,
    binding_crc: u32,
}

impl Place {
    pub(crate) fn new(directory: &Path, keys: &TimelineKeys, segment_bytes: u64, number: u64) -> Place {
        let (tenant, timeline) = keys.name();
        let first = number * segment_bytes;
        let binding = [
            b"wal-segment".as_slice(),
            &tenant.0,
            &timeline.0,
            &first.to_le_bytes(),
        ]
        .concat();
        let plain = segment_path(directory, segment_bytes, number);
        Place {
            encrypted: plain.with_extension(EXTENSION),
            plain,
            range: Lsn(first)..Lsn(first.saturating_add(segment_bytes)),
            binding_crc: crc32c::crc32c(&binding),
            binding,
        }
    }

    fn checksum(&self, bytes: &[u8]) -> [u8; 4] {
        crc32c::crc32c_append(self.binding_crc, bytes).to_le_bytes()
    }

    /// Opens the segment for reading. After a crash during its encryption both files exist, and the encrypted one counts.
    pub(crate) fn open(&self, keys: &TimelineKeys) -> Result<Stored, WalStoreError> {
        // Twice, because the plaintext file may be replaced between the two attempts.
        for _ in 0..2 {
            let access = keys.access()?;
            if let Some(key) = access.key()
                && let Some(entries) = Entries::open(self, false)?
            {
                let key = entries.data_key(key)?;
                return Ok(Stored::Encrypted(Box::new(Segment { entries, key })));
            }
            if let Some(file) = open_if_present(&self.plain, false)? {
                self.accept_plaintext(&access)?;
                return Ok(Stored::Plain(file));
            }
        }
        Ok(Stored::Missing)
    }

    fn accept_plaintext(&self, access: &Access) -> Result<(), WalStoreError> {
        let accepted = access.key_to_read(false).map(drop);
        accepted.map_err(|error| WalStoreError::Refused {
            path: self.plain.clone(),
            reason: error.to_string(),
        })
    }
}

fn open_if_present(path: &Path, write: bool) -> Result<Option<File>, WalStoreError> {
    match File::options().read(true).write(write).open(path) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(WalStoreError::io(path)(error)),
    }
}

/// Fills as much of `buffer` as the file has, and returns that length.
pub(crate) fn read_up_to(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

/// The numbers of the encrypted or of the plaintext segment files in `directory`, in ascending order.
pub(crate) fn list(directory: &Path, segment_bytes: u64, encrypted: bool) -> Result<Vec<u64>, WalStoreError> {
    let number = |name: &str| {
        let (stem, extension) = name.split_once('.').unwrap_or((name, ""));
        let wanted = if encrypted { EXTENSION } else { "" };
        if stem.len() != 24 || extension != wanted {
            return None;
        }
        let field = |at: usize| u64::from_str_radix(stem.get(at..at + 8)?, 16).ok();
        Some(field(8)? * ((1 << 32) / segment_bytes) + field(16)?)
    };
    let mut numbers = Vec::new();
    for entry in fs::read_dir(directory).map_err(WalStoreError::io(directory))? {
        let name = entry.map_err(WalStoreError::io(directory))?.file_name();
        numbers.extend(name.to_str().and_then(number));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// The file that holds a segment.
#[derive(Debug)]
pub(crate) enum Stored {
    Plain(File),
    Encrypted(Box<Segment>),
    Missing,
}

/// The header of an entry.
#[derive(Clone, Copy, Debug)]
struct Entry {
    offset: u64,
    begin: Lsn,
    durable: Lsn,
    length: usize,
    nonce: [u8; NONCE_BYTES],
}

impl Entry {
    /// The offset and bytes 8..40: what the checksum and the tag cover.
    fn covered(&self) -> [u8; ENTRY_HEADER_BYTES] {
        let mut bytes = [0; ENTRY_HEADER_BYTES];
        bytes[..8].copy_from_slice(&self.offset.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.begin.0.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.durable.0.to_le_bytes());
        bytes[24..28].copy_from_slice(&(self.length as u32).to_le_bytes());
        bytes[28..].copy_from_slice(&self.nonce);
        bytes
    }

    fn encode(&self, place: &Place) -> [u8; ENTRY_HEADER_BYTES] {
        let mut bytes = self.covered();
        let checksum = place.checksum(&bytes);
        bytes[..4].copy_from_slice(ENTRY_MAGIC);
        bytes[4..8].copy_from_slice(&checksum);
        bytes
    }

    fn decode(bytes: &[u8], offset: u64, place: &Place) -> Option<Entry> {
        let bytes: &[u8; ENTRY_HEADER_BYTES] = bytes.first_chunk()?;
        if !bytes.starts_with(ENTRY_MAGIC) {
            return None;
        }
        let entry = Entry {
            offset,
            begin: Lsn(u64::from_le_bytes(*bytes[8..].first_chunk()?)),
            durable: Lsn(u64::from_le_bytes(*bytes[16..].first_chunk()?)),
            length: u32::from_le_bytes(*bytes[24..].first_chunk()?) as usize,
            nonce: *bytes.last_chunk()?,
        };
        let in_block = offset % BLOCK_BYTES + entry.stored_bytes() as u64 <= BLOCK_BYTES;
        let in_segment = place.range.start <= entry.begin && entry.end() <= place.range.end;
        let valid = in_block && in_segment && entry.durable <= entry.begin && entry.encode(place) == *bytes;
        valid.then_some(entry)
    }

    fn end(&self) -> Lsn {
        Lsn(self.begin.0.saturating_add(self.length as u64))
    }

    fn stored_bytes(&self) -> usize {
        match self.length {
            0 => ENTRY_HEADER_BYTES,
            length => (ENTRY_HEADER_BYTES + length + TAG_BYTES).next_multiple_of(ALIGNMENT),
        }
    }

    fn next_offset(&self) -> u64 {
        self.offset + self.stored_bytes() as u64
    }
}

/// An encrypted segment file, as far as it can be used without its key.
#[derive(Debug)]
pub(crate) struct Entries {
    file: File,
    place: Place,
}

impl Entries {
    pub(crate) fn open(place: &Place, write: bool) -> Result<Option<Entries>, WalStoreError> {
        Ok(open_if_present(&place.encrypted, write)?.map(|file| Entries {
            file,
            place: place.clone(),
        }))
    }

    fn failed(&self, error: io::Error) -> WalStoreError {
        WalStoreError::io(&self.place.encrypted)(error)
    }

    /// The checksum tells a corrupt or misplaced header, which is repaired, from a wrong tenant key, which must not be.
    fn data_key(&self, key: &TenantKey) -> Result<DataKey, WalStoreError> {
        let path = || self.place.encrypted.clone();
        let mut failure = None;
        for offset in FILE_HEADER_OFFSETS {
            let mut header = [0; FILE_HEADER_BYTES];
            if let Err(error) = read_up_to(&self.file, &mut header, offset) {
                failure = Some(self.failed(error));
                continue;
            }
            let (fields, checksum) = header.split_at(FILE_HEADER_BYTES - 4);
            if !fields.starts_with(MAGIC) || self.place.checksum(fields) != checksum {
                continue;
            }
            let refused = |reason: &str| WalStoreError::Refused {
                path: path(),
                reason: reason.to_owned(),
            };
            if fields[8..12] != VERSION.to_le_bytes() {
                return Err(refused("it has a newer format; start a newer version"));
            }
            let mut wrapped: WrappedKey = [0; WRAPPED_KEY_BYTES];
            wrapped.copy_from_slice(&fields[12..]);
            let unwrapped = key.unwrap_data_key(&wrapped, &self.place.binding);
            return unwrapped.map_err(|_| refused("it was encrypted under a different tenant key"));
        }
        Err(failure.unwrap_or_else(|| WalStoreError::Damaged {
            path: path(),
            reason: "its header is invalid or belongs to another segment".to_owned(),
        }))
    }

    /// A block that does not come after the entry that holds `at`. Damage only makes it an earlier one.
    fn block_of(&self, at: Lsn, blocks: u64) -> u64 {
        let (mut low, mut high) = (0, blocks);
        while high - low > 1 {
            let middle = low.midpoint(high);
            let (mut header, offset) = ([0; ENTRY_HEADER_BYTES], middle * BLOCK_BYTES);
            let read = self.file.read_exact_at(&mut header, offset).ok();
            match read.and_then(|()| Entry::decode(&header, offset, &self.place)) {
                Some(entry) if entry.begin <= at => low = middle,
                _ => high = middle,
            }
        }
        low
    }

    /// Visits the entries from the block of `from` on, each with the bytes after its header. A block that cannot be read is
    /// skipped, and its error is returned at the end.
    fn scan(&self, from: Lsn, mut visit: impl FnMut(Entry, &mut [u8]) -> ControlFlow<()>) -> io::Result<()> {
        let blocks = self.file.metadata()?.len().div_ceil(BLOCK_BYTES);
        let mut bytes = vec![0; BLOCK_BYTES as usize];
        let mut result = Ok(());
        for block in self.block_of(from, blocks)..blocks {
            let first = (block * BLOCK_BYTES).max(FIRST_ENTRY);
            let wanted = ((block + 1) * BLOCK_BYTES - first) as usize;
            let length = read_up_to(&self.file, &mut bytes[..wanted], first).unwrap_or_else(|error| {
                result = Err(error);
                0
            });
            let mut at = 0;
            while at < length {
                let Some(entry) = Entry::decode(&bytes[at..length], first + at as u64, &self.place) else {
                    at += ALIGNMENT;
                    continue;
                };
                if visit(entry, &mut bytes[at + ENTRY_HEADER_BYTES..length]).is_break() {
                    return result;
                }
                at += entry.stored_bytes();
            }
        }
        result
    }

    /// The highest LSN that was durable according to an entry near or after `from`.
    pub(crate) fn durable(&self, from: Lsn) -> Result<Lsn, WalStoreError> {
        let (durable, scanned) = self.readable_durable(from);
        scanned.map(|()| durable).map_err(|error| self.failed(error))
    }

    fn readable_durable(&self, from: Lsn) -> (Lsn, io::Result<()>) {
        let mut durable = Lsn::INVALID;
        let scanned = self.scan(from, |entry, _| {
            durable = durable.max(entry.durable);
            ControlFlow::Continue(())
        });
        (durable, scanned)
    }

    /// The last entry with WAL before `end`, or the last flush mark after that which is not beyond `end`; and whether
    /// more entries follow.
    fn last_before(&self, end: Lsn) -> Result<(Option<Entry>, bool), WalStoreError> {
        let (mut last, mut more) = (None, false);
        let scanned = self.scan(Lsn(end.0.saturating_sub(1)), |entry, _| {
            if entry.begin >= end && entry.end() > end {
                more = true;
                return ControlFlow::Break(());
            }
            last = Some(entry);
            ControlFlow::Continue(())
        });
        scanned.map(|()| (last, more)).map_err(|error| self.failed(error))
    }

    /// Writes the entries of `range` again as they are, and flushes the file.
    pub(crate) fn write_again(&self, range: Range<Lsn>) -> Result<(), WalStoreError> {
        let mut stored: Option<Range<u64>> = None;
        let scanned = self.scan(range.start, |entry, _| {
            if entry.begin >= range.end {
                return ControlFlow::Break(());
            }
            if entry.end() > range.start {
                stored.get_or_insert(entry.offset..entry.offset).end = entry.next_offset();
            }
            ControlFlow::Continue(())
        });
        let written = scanned.and_then(|()| {
            let mut bytes = vec![0; BLOCK_BYTES as usize];
            let stored = stored.unwrap_or_default();
            for at in stored.clone().step_by(bytes.len()) {
                let wanted = (stored.end - at).min(BLOCK_BYTES) as usize;
                let length = read_up_to(&self.file, &mut bytes[..wanted], at)?;
                self.file.write_all_at(&bytes[..length], at)?;
            }
            self.file.sync_all()
        });
        written.map_err(|error| self.failed(error))
    }
}

/// An encrypted segment file with its data key.
#[derive(Debug)]
pub(crate) struct Segment {
    entries: Entries,
    key: DataKey,
}

impl Segment {
    /// Visits the authentic WAL within `range`, in order. There may be gaps.
    fn visit(
        &self,
        range: Range<Lsn>,
        mut visit: impl FnMut(Lsn, &[u8]) -> ControlFlow<()>,
    ) -> io::Result<()> {
        let mut at = range.start;
        self.entries.scan(range.start, |entry, body| {
            if entry.begin >= range.end {
                return ControlFlow::Break(());
            }
            let (from, to) = (entry.begin.max(at), entry.end().min(range.end));
            if from < to
                && let Some((wal, rest)) = body.split_at_mut_checked(entry.length)
                && let Some(tag) = rest.first_chunk()
                && self.key.open(entry.nonce, &entry.covered(), wal, tag).is_ok()
            {
                let index = |lsn: Lsn| (lsn.0 - entry.begin.0) as usize;
                visit(from, &wal[index(from)..index(to)])?;
                at = to;
            }
            match at < range.end {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        })
    }

    /// Fills `buffer` with the WAL at `begin`, up to the first gap, and returns that length.
    pub(crate) fn read(&self, begin: Lsn, buffer: &mut [u8]) -> Result<usize, WalStoreError> {
        let mut filled = 0;
        let scanned = self.visit(begin..Lsn(begin.0 + buffer.len() as u64), |at, wal| {
            if at.0 != begin.0 + filled as u64 {
                return ControlFlow::Break(());
            }
            buffer[filled..filled + wal.len()].copy_from_slice(wal);
            filled += wal.len();
            ControlFlow::Continue(())
        });
        match scanned {
            // An unreadable block must not look like the end of the WAL.
            Err(error) if filled == 0 => Err(self.entries.failed(error)),
            _ => Ok(filled),
        }
    }
}

#[cfg(test)]
mod tests;
