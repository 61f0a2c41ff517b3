//! WAL of one timeline on disk, in segment files with Postgres's own names and content.
//!
//! Two positions: `flush <= write`. Bytes up to `write` were handed to the operating system, bytes up to `flush`
//! survive a crash. Segments are created at full length, so that appends change no file size, and get their blocks a
//! mebibyte ahead of what is written, so that few flushes have to make an allocation durable and a full disk is noticed
//! before a byte of an append is written. Not a whole segment at once: an idle timeline must not take 16 MiB. While flushes
//! are small, zeros are written a little ahead, because a file system keeps blocks that were never written apart, and a flush
//! that comes to one has to make that durable too: of 2.8 kB it takes a quarter less time on ext4 where zeros were. Behind the
//! end of the WAL come zeros, by which a reader of the files (`pg_waldump`, recovery after a crash) tells the end, and
//! among them a [mark](crate::storage::flush_mark) that says how far the WAL was durable.
//!
//! A full disk is told apart from a failed one ([`WalStoreError::Full`]): what was flushed is whole and stays so. The
//! store is opened again from disk all the same, as after a crash, and takes appends when there is
//! [room](WalStore::make_room).
//!
//! What is deliberately absent: any opinion on terms, records or commit. The acceptor core decides, this executes.

mod encrypted;
mod error;

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lakebed_types::Lsn;
use lakebed_wal::segment::file_name;

use crate::storage::durable_file::{self, sync_directory};
use crate::storage::encrypted_segment::write::Appender;
use crate::storage::encrypted_segment::{EXTENSION, Stored};
use crate::storage::flush_mark;
use crate::storage::timeline_keys::TimelineKeys;
pub use error::WalStoreError;

/// Blocks are allocated in steps of this many bytes.
pub(crate) const ALLOCATION_BYTES: u64 = 1 << 20;
/// Zeros are written in steps of this many bytes,
pub(crate) static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
/// as soon as there are fewer than this ahead,
pub(crate) const ZEROS_AHEAD: u64 = 16 << 10;
/// unless a flush was of more than this: then they would cost more than they save.
const SMALL_FLUSH: u64 = 16 << 10;
/// What a page of the kernel's memory has at least; segments begin at one.
pub(crate) const WRITTEN_AT_ONCE: u64 = 4096;
/// So many pieces are written with one call, far fewer than the kernel takes.
const MOST_SLICES: usize = 64;

/// Path of a segment; its Postgres timeline is always 1 here.
pub(crate) fn segment_path(directory: &Path, segment_bytes: u64, number: u64) -> PathBuf {
    directory.join(file_name(1, number, segment_bytes))
}

/// The WAL of one timeline; see the module header.
#[derive(Debug)]
pub struct WalStore {
    pub(super) directory: Arc<Path>,
    segment_bytes: u64,
    start: Lsn,
    flush: Lsn,
    write: Lsn,
    /// For the first segment, when it is made.
    headers: Vec<(Lsn, Vec<u8>)>,
    /// Segments written since the last flush, by number.
    dirty: BTreeMap<u64, File>,
    /// Blocks up to here were allocated, as far as this process knows.
    allocated: Lsn,
    /// Zeros were written up to here.
    zeroed: Lsn,
    /// Bytes of the last flush.
    flushed: u64,
    /// The newest mark: behind which end of the WAL it lies, and what it says is durable.
    marked: Option<(Lsn, Lsn)>,
    /// No segment with a lower number is left, as far as this process knows.
    removed_below: Option<u64>,
    stopped: bool,
    keys: TimelineKeys,
    /// The encrypted segment that is being written.
    appender: Option<Box<Appender>>,
}

impl WalStore {
    /// WAL that begins at `start` and has nothing yet, nor a file: the first append makes one. `headers` are then placed below `start` in
    /// the first segment: they make it readable for Postgres's own tools although its WAL begins in the middle.
    ///
    /// # Panics
    /// When `segment_bytes` is not a power of two.
    pub fn new(
        directory: &Path,
        segment_bytes: u64,
        start: Lsn,
        mut headers: Vec<(Lsn, Vec<u8>)>,
    ) -> WalStore {
        headers.shrink_to_fit();
        assert!(
            segment_bytes.is_power_of_two(),
            "segments of {segment_bytes} bytes"
        );
        WalStore {
            directory: directory.into(),
            segment_bytes,
            start,
            flush: start,
            write: start,
            headers,
            dirty: BTreeMap::new(),
            allocated: start,
            zeroed: start,
            flushed: 0,
            marked: None,
            removed_below: None,
            stopped: false,
            keys: TimelineKeys::default(),
            appender: None,
        }
    }

    /// As [`WalStore::new`], with what is on disk: WAL known to be valid up to `end`, and durable up to there. Whatever lies
    /// beyond (a torn tail) is zeroed, durably, before this returns.
    ///
    /// # Panics
    /// When `end` lies before `start`: the caller has checked its control file.
    pub fn open(self, end: Lsn) -> Result<WalStore, WalStoreError> {
        let (start, mut store) = (self.start, self);
        assert!(start <= end, "WAL that starts at {start} cannot end at {end}");
        (store.flush, store.write) = (end, end);
        for number in start.segment_number(store.segment_bytes)..end.segment_number(store.segment_bytes) {
            if !matches!(store.place(number).open(&store.keys)?, Stored::Encrypted(_)) {
                store.open_existing(number)?;
            }
        }
        match store.discard_beyond(end) {
            // No room to copy an encrypted segment. Its torn tail stays invalid, and the next append makes the copy.
            Err(WalStoreError::Full { .. }) if !store.stopped => Ok(store),
            discarded => discarded.map(|()| store),
        }
    }

    /// First position held.
    pub fn start(&self) -> Lsn {
        self.start
    }

    /// End of what survives a crash.
    pub fn flush_lsn(&self) -> Lsn {
        self.flush
    }

    /// End of what was written.
    pub fn write_lsn(&self) -> Lsn {
        self.write
    }

    /// Appends bytes that begin exactly at [`WalStore::write_lsn`]. Not durable before [`WalStore::flush`].
    pub fn append(&mut self, begin: Lsn, bytes: &[u8]) -> Result<(), WalStoreError> {
        self.append_all(begin, &[bytes])
    }

    /// As [`WalStore::append`], of pieces that follow each other.
    pub fn append_all(&mut self, begin: Lsn, pieces: &[&[u8]]) -> Result<(), WalStoreError> {
        self.check_running()?;
        let length: u64 = pieces.iter().map(|piece| piece.len() as u64).sum();
        if begin != self.write {
            return Err(WalStoreError::NotContiguous {
                begin,
                write: self.write,
            });
        }
        let Some(end) = begin.checked_add(length) else {
            return Err(self.out_of_range(begin));
        };
        let access = self.keys.access()?;
        self.stopped = true; // until it is known that everything went well
        if let Some(key) = access.key() {
            self.append_encrypted(key, begin, pieces)?;
        } else {
            self.allocate(begin, length)?;
            if !self.write_with_mark(begin, end, pieces)? {
                // First the mark, since these bytes cover the one before.
                self.mark(end, self.flush)?;
                self.write_pieces(begin, end, pieces)?;
            }
        }
        self.write = end;
        self.stopped = false;
        Ok(())
    }

    /// Removes the segments that lie below `lsn` as a whole, oldest first, so that a crash in between leaves no gap;
    /// what it left is removed the next time.
    pub fn remove_below(&mut self, lsn: Lsn) -> Result<(), WalStoreError> {
        self.check_running()?;
        if lsn > self.write {
            return Err(self.out_of_range(lsn));
        }
        self.start = self.start.max(lsn);
        let first = lsn.segment_number(self.segment_bytes);
        if self.removed_below >= Some(first) {
            return Ok(());
        }
        let keep = self.segment_path(first);
        self.stopped = true;
        let mut old = self.segments(|path| *path < keep)?;
        old.sort();
        for path in &old {
            fs::remove_file(path).map_err(WalStoreError::io(path))?;
        }
        sync_directory(&self.directory)?;
        self.dirty.retain(|number, _| *number >= first);
        self.appender.take_if(|appender| appender.range().end <= lsn);
        self.removed_below = Some(first);
        self.stopped = false;
        Ok(())
    }

    /// Segment files that a caller is interested in, in no order. It is asked about their plaintext names.
    fn segments(&self, wanted: impl Fn(&PathBuf) -> bool) -> Result<Vec<PathBuf>, WalStoreError> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.directory).map_err(WalStoreError::io(&self.directory))? {
            let path = entry.map_err(WalStoreError::io(&self.directory))?.path();
            let plain = match path.extension() == Some(EXTENSION.as_ref()) {
                true => path.with_extension(""),
                false => path.clone(),
            };
            let name = plain
                .file_name()
                .and_then(|name| name.to_str())
                .unwrap_or_default();
            let is_segment = name.len() == 24 && name.bytes().all(|b| b.is_ascii_hexdigit());
            if is_segment && wanted(&plain) {
                found.push(path);
            }
        }
        Ok(found)
    }

    /// Makes everything written durable and returns the new flush position. One call serves all appends before it.
    pub fn flush(&mut self) -> Result<Lsn, WalStoreError> {
        self.check_running()?;
        self.stopped = true;
        self.sync_dirty()?;
        self.stopped = false;
        self.flushed = self.write.0 - self.flush.0;
        self.flush = self.write;
        Ok(self.flush)
    }

    /// Closes the segment files, unless WAL still awaits its flush. The next write opens them again.
    pub(crate) fn close_files(&mut self) {
        if self.write == self.flush {
            self.dirty.clear();
            self.appender = None;
        }
    }

    /// What is to follow a flush, and nobody waits for: marks how far it came, and writes zeros ahead. An append that `follows`
    /// at once brings a mark itself.
    pub fn after_flush(&mut self, follows: bool) -> Result<(), WalStoreError> {
        self.check_running()?;
        self.stopped = true;
        // Before an append comes the mark that was found, or none.
        if !follows && self.marked.is_some_and(|(end, _)| end == self.write) {
            self.mark(self.write, self.flush)?;
        }
        self.zero_ahead()?;
        self.after_encrypted_flush(follows)?;
        self.stopped = false;
        Ok(())
    }

    /// See the module header. Only where blocks are allocated.
    fn zero_ahead(&mut self) -> Result<(), WalStoreError> {
        let segment_bytes = self.segment_bytes;
        let marked = self.write.0.saturating_add(flush_mark::TAIL_BYTES as u64);
        // The page that the mark ends in has been written.
        let from = self.zeroed.0.max(marked.next_multiple_of(WRITTEN_AT_ONCE));
        let segment_end =
            (self.write.0 - self.write.segment_offset(segment_bytes)).saturating_add(segment_bytes);
        let to = from.saturating_add(ZEROS.len() as u64);
        let to = to.min(self.allocated.0).min(segment_end);
        if self.flushed == 0 || self.flushed > SMALL_FLUSH || from >= self.write.0 + ZEROS_AHEAD || from >= to
        {
            return Ok(());
        }
        let number = self.write.segment_number(segment_bytes);
        let zeros = ZEROS.get(..(to - from) as usize).unwrap_or(&ZEROS);
        let offset = Lsn(from).segment_offset(segment_bytes);
        let written = self.writable(number)?.write_all_at(zeros, offset);
        written.map_err(|error| self.not_written(number, error))?;
        self.zeroed = Lsn(from + zeros.len() as u64);
        Ok(())
    }

    /// Drops everything from `lsn` on, durably. The caller guarantees that nothing committed lies beyond it.
    pub fn truncate(&mut self, lsn: Lsn) -> Result<(), WalStoreError> {
        self.check_running()?;
        if lsn < self.start || lsn > self.write {
            return Err(self.out_of_range(lsn));
        }
        self.stopped = true;
        self.sync_dirty()?;
        self.discard_beyond(lsn)?;
        self.stopped = false;
        self.write = lsn;
        self.flush = lsn;
        Ok(())
    }

    fn check_running(&self) -> Result<(), WalStoreError> {
        if self.stopped {
            Err(WalStoreError::Stopped {
                path: self.directory.to_path_buf(),
            })
        } else {
            Ok(())
        }
    }

    fn out_of_range(&self, lsn: Lsn) -> WalStoreError {
        WalStoreError::OutOfRange {
            lsn,
            start: self.start,
            write: self.write,
        }
    }

    fn segment_path(&self, number: u64) -> PathBuf {
        segment_path(&self.directory, self.segment_bytes, number)
    }

    fn open_existing(&self, number: u64) -> Result<File, WalStoreError> {
        self.open_at_least(number, self.segment_bytes)
    }

    /// Opens a segment that may end early, as a crash in the middle of [`WalStore::discard_beyond`] leaves it.
    fn open_at_least(&self, number: u64, least: u64) -> Result<File, WalStoreError> {
        let path = self.segment_path(number);
        let file = match OpenOptions::new().read(true).write(true).open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(WalStoreError::Damaged {
                    path,
                    reason: "the segment is missing".to_owned(),
                });
            }
            Err(error) => return Err(WalStoreError::io(&path)(error)),
        };
        let length = file.metadata().map_err(WalStoreError::io(&path))?.len();
        if !(least..=self.segment_bytes).contains(&length) {
            let reason = format!(
                "it has {length} bytes, expected {least} to {}",
                self.segment_bytes
            );
            return Err(WalStoreError::Damaged { path, reason });
        }
        Ok(file)
    }

    /// Opens a segment, creating it full of zeros but for headers, and durably named, when it is not there or was left half created.
    fn open_or_create(&self, number: u64) -> Result<File, WalStoreError> {
        let path = self.segment_path(number);
        if path.exists() {
            return self.open_existing(number);
        }
        let beside = path.with_extension("new");
        let file = File::create(&beside).map_err(WalStoreError::writing(&beside))?;
        file.set_len(self.segment_bytes)
            .map_err(WalStoreError::writing(&beside))?;
        for (at, header) in &self.headers {
            if at.segment_number(self.segment_bytes) == number {
                file.write_all_at(header, at.segment_offset(self.segment_bytes))
                    .map_err(WalStoreError::writing(&beside))?;
            }
        }
        file.sync_all().map_err(WalStoreError::io(&beside))?;
        fs::rename(&beside, &path).map_err(WalStoreError::writing(&path))?;
        sync_directory(&self.directory)?;
        self.open_existing(number)
    }

    /// The segment to write to.
    fn writable(&mut self, number: u64) -> Result<&File, WalStoreError> {
        if !self.dirty.contains_key(&number) {
            let file = self.open_or_create(number)?;
            self.dirty.insert(number, file);
        }
        self.dirty.get(&number).ok_or_else(|| WalStoreError::Stopped {
            path: self.directory.to_path_buf(),
        })
    }

    /// Says behind `end`, which is the end of the WAL or about to be, that it is durable up to `durable`. Not durable
    /// itself before the next flush.
    fn mark(&mut self, end: Lsn, durable: Lsn) -> Result<(), WalStoreError> {
        let segment_bytes = self.segment_bytes;
        if self.marked >= Some((end, durable)) || end.segment_offset(segment_bytes) == 0 {
            return Ok(());
        }
        let number = end.segment_number(segment_bytes);
        let written = write_mark(self.writable(number)?, segment_bytes, end, durable);
        written.map_err(|error| self.not_written(number, error))?;
        self.marked = Some((end, durable));
        Ok(())
    }

    /// Writes the pieces and the mark behind them with one call, if they lie in one page of memory: the kernel then does
    /// all of it or, for a process that is killed, none. Whether it did.
    fn write_with_mark(&mut self, begin: Lsn, end: Lsn, pieces: &[&[u8]]) -> Result<bool, WalStoreError> {
        let (segment_bytes, durable) = (self.segment_bytes, self.flush);
        let offset = begin.segment_offset(segment_bytes);
        let length = end.0 - begin.0 + flush_mark::TAIL_BYTES as u64;
        let in_a_page = offset % WRITTEN_AT_ONCE + length <= WRITTEN_AT_ONCE;
        if begin == end || !in_a_page || pieces.len() > MOST_SLICES {
            return Ok(false);
        }
        let tail = flush_mark::encode(end, durable);
        let mut slices: Vec<IoSlice<'_>> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
        slices.push(IoSlice::new(&tail));
        let written = self.write_at_once(begin, length, &slices)?;
        if written {
            self.marked = Some((end, durable));
        }
        Ok(written)
    }

    /// Writes all of these with one call, within a segment. Whether it did: the kernel may end early, and then the same bytes are
    /// to be written again.
    fn write_at_once(
        &mut self,
        begin: Lsn,
        length: u64,
        slices: &[IoSlice<'_>],
    ) -> Result<bool, WalStoreError> {
        let number = begin.segment_number(self.segment_bytes);
        let offset = begin.segment_offset(self.segment_bytes);
        match rustix::io::pwritev(self.writable(number)?, slices, offset) {
            Ok(written) => Ok(written as u64 == length),
            Err(rustix::io::Errno::INTR) => Ok(false),
            Err(error) => Err(self.not_written(number, error.into())),
        }
    }

    /// What a failed write to a segment means.
    fn not_written(&self, number: u64, error: io::Error) -> WalStoreError {
        WalStoreError::writing(&self.segment_path(number))(error)
    }

    /// Allocates blocks from `begin` on so that `length` bytes and a mark have room, and some more.
    fn allocate(&mut self, begin: Lsn, length: u64) -> Result<(), WalStoreError> {
        let segment_bytes = self.segment_bytes;
        let end = begin.0.saturating_add(length);
        let marked = end.saturating_add(flush_mark::TAIL_BYTES as u64);
        let end = marked.min(end.next_multiple_of(segment_bytes)).max(end);
        if end <= self.allocated.0 {
            return Ok(());
        }
        let goal = end.next_multiple_of(ALLOCATION_BYTES.min(segment_bytes));
        let mut at = begin.max(self.allocated);
        while at.0 < goal {
            let number = at.segment_number(segment_bytes);
            let offset = at.segment_offset(segment_bytes);
            let now = (goal - at.0).min(segment_bytes - offset);
            let path = self.segment_path(number);
            let flags = rustix::fs::FallocateFlags::empty();
            match rustix::fs::fallocate(self.writable(number)?, flags, offset, now) {
                // Not every file system can: its blocks then come with each write.
                Ok(()) | Err(rustix::io::Errno::OPNOTSUPP) => {}
                Err(error) => return Err(WalStoreError::writing(&path)(error.into())),
            }
            at = Lsn(at.0 + now);
        }
        self.allocated = Lsn(goal);
        Ok(())
    }

    /// Whether there is room again for appends and for a control file; allocates it for the first.
    ///
    /// # Errors
    /// [`WalStoreError::Full`] while there is none: ask again later; nothing was taken. All others as of an append.
    pub fn make_room(&mut self) -> Result<(), WalStoreError> {
        self.check_running()?;
        let beside = self.directory.join("room.new");
        let file = File::create(&beside).map_err(WalStoreError::writing(&beside))?;
        let written = file.write_all_at(&[1; 1 << 16], 0);
        fs::remove_file(&beside).map_err(WalStoreError::io(&beside))?;
        written.map_err(WalStoreError::writing(&beside))?;
        let allocated = match self.keys.access()?.key() {
            Some(key) => self.appender(key, self.write)?.allocate(ALLOCATION_BYTES),
            None => self.allocate(self.write, ALLOCATION_BYTES),
        };
        if let Err(WalStoreError::Full { .. }) = &allocated {
            // Some file systems leave the file what it got before there was no more, and others may need that.
            self.discard_beyond(self.write)?;
        }
        allocated
    }

    /// With one call if they lie in one segment.
    fn write_pieces(&mut self, begin: Lsn, end: Lsn, pieces: &[&[u8]]) -> Result<(), WalStoreError> {
        let length = end.0 - begin.0;
        let in_a_segment = begin.segment_offset(self.segment_bytes) + length <= self.segment_bytes;
        if in_a_segment && (2..=MOST_SLICES).contains(&pieces.len()) {
            let slices: Vec<IoSlice<'_>> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
            if self.write_at_once(begin, length, &slices)? {
                return Ok(());
            }
        }
        let mut at = begin;
        for piece in pieces {
            self.write_split(at, piece)?;
            at = Lsn(at.0 + piece.len() as u64);
        }
        Ok(())
    }

    fn write_split(&mut self, begin: Lsn, mut bytes: &[u8]) -> Result<(), WalStoreError> {
        let mut at = begin;
        while !bytes.is_empty() {
            let offset = at.segment_offset(self.segment_bytes);
            let room = usize::try_from(self.segment_bytes - offset).unwrap_or(usize::MAX);
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            let number = at.segment_number(self.segment_bytes);
            let written = self.writable(number)?.write_all_at(now, offset);
            written.map_err(|error| self.not_written(number, error))?;
            at = Lsn(at.0 + now.len() as u64);
            bytes = later;
        }
        Ok(())
    }

    fn sync_dirty(&mut self) -> Result<(), WalStoreError> {
        for (number, file) in &self.dirty {
            file.sync_data()
                .map_err(|error| WalStoreError::io(&self.segment_path(*number))(error))?;
        }
        self.appender.as_deref().map(Appender::sync).transpose()?;
        // The segment that is being written stays open; it is asked for again at once.
        let current = self.write.segment_number(self.segment_bytes);
        self.dirty.retain(|number, _| *number == current);
        Ok(())
    }

    /// Zeroes the rest of the segment that holds `lsn` and removes all later ones, newest first, so that a crash in
    /// between leaves no gap.
    fn discard_beyond(&mut self, lsn: Lsn) -> Result<(), WalStoreError> {
        self.dirty.clear();
        (self.marked, self.appender) = (None, None);
        let keep = lsn.segment_number(self.segment_bytes);
        let mut later = self.segments(|path| *path > self.segment_path(keep))?;
        later.sort();
        for path in later.iter().rev() {
            fs::remove_file(path).map_err(WalStoreError::io(path))?;
        }
        (self.allocated, self.zeroed) = (lsn, lsn);
        let place = self.place(keep);
        if place.encrypted.exists() {
            return self.discard_encrypted(&place, lsn);
        }
        let path = place.plain;
        let offset = lsn.segment_offset(self.segment_bytes);
        if (offset == 0 || lsn == self.start) && !path.exists() {
            // The next append makes it. Here there may be no room, and nothing to lose.
            return Ok(sync_directory(&self.directory)?);
        }
        let file = self.open_at_least(keep, offset)?;
        // Cutting and extending a file leaves zeros without writing them.
        let zeroed = file.set_len(offset).and_then(|()| {
            file.set_len(self.segment_bytes)?;
            match write_mark(&file, self.segment_bytes, lsn, lsn) {
                // What is readable has no need of room. The next append brings a mark.
                Err(error) if durable_file::is_full(&error) => {}
                written => {
                    written?;
                    self.marked = Some((lsn, lsn));
                }
            }
            file.sync_all()
        });
        zeroed.map_err(WalStoreError::io(&path))?;
        sync_directory(&self.directory)?;
        Ok(())
    }
}

/// Puts a mark behind the end of the WAL, or only the zeros that cover an earlier one where the segment ends too soon.
fn write_mark(file: &File, segment_bytes: u64, end: Lsn, durable: Lsn) -> io::Result<()> {
    let offset = end.segment_offset(segment_bytes);
    let room = usize::try_from(segment_bytes - offset).unwrap_or(usize::MAX);
    let tail = flush_mark::encode(end, durable);
    match tail.get(..room) {
        Some(_) => file.write_all_at(&vec![0; room], offset),
        None => file.write_all_at(&tail, offset),
    }
}

#[cfg(test)]
mod tests;
