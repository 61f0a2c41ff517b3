//! Which relation files the tier had at the start, so that Postgres opens, creates and removes the others without the sidecar.
//!
//! A name only advances. Once it is local, the file system alone says whether the file exists:
//!
//! ```text
//! unknown ──► remote ──► local
//! ```
//!
//! Only the sidecar writes here. It publishes [`GROUP`] relfilenodes at a time, with an entry for each file that the tier has. All other
//! names of that group are local and need no entry, so the table does not grow with what Postgres creates.

use core::sync::atomic::Ordering::SeqCst;
use core::sync::atomic::{AtomicU32, AtomicU64};

use crate::file_name::{FileId, FileName, positive};
use crate::index::{Buckets, GetMemory, Index, Overflow, hash, hash_key};

/// Relfilenodes are published in aligned groups of this many.
pub const GROUP: u32 = 1024;
const ENTRIES: usize = 1 << 20;
/// These get their memory at the start, so that an ordinary database can be listed when none is left.
const RESERVED_ENTRIES: usize = 1 << 15;
const EMPTY_GROUPS: usize = 1 << 12;
/// In place of a name: the entry says that a group is published, or that a directory has remote files.
const GROUP_MARK: u64 = 1 << FileName::BITS;
const DIRECTORY_MARK: u64 = 2 << FileName::BITS;
/// An entry's state is one of these, or the blocks of a remote file.
const UNKNOWN: u32 = u32::MAX;
const LOCAL: u32 = u32::MAX - 1;

/// Who can say whether a file exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Location {
    /// Only the sidecar.
    Unknown,
    /// The tier has this many blocks of it, and there is no local file yet.
    Remote(u32),
    /// The local file system.
    Local,
}

#[repr(C, align(32))]
#[derive(Debug)]
struct Entry {
    key: [AtomicU64; 2],
    state: AtomicU32,
}

impl Entry {
    fn key(&self) -> [u64; 2] {
        self.key.each_ref().map(|word| word.load(SeqCst))
    }

    fn location(&self) -> Location {
        match self.state.load(SeqCst) {
            UNKNOWN => Location::Unknown,
            LOCAL => Location::Local,
            blocks => Location::Remote(blocks),
        }
    }
}

/// The part that always has memory.
#[repr(C)]
#[derive(Debug)]
pub(crate) struct Head {
    count: AtomicU32,
    /// The name of this cluster's directory in a tablespace, padded with zeros.
    version: [AtomicU64; 2],
    /// A direct-mapped cache of the groups in which the tier has nothing. Each is a directory, and a serial number above the group's.
    empty_groups: [[AtomicU64; 2]; EMPTY_GROUPS],
    buckets: Buckets,
}

#[repr(C)]
#[derive(Debug)]
pub(crate) struct Body {
    overflow: Overflow,
    entries: [Entry; ENTRIES],
}

/// The table of a region. Its methods that write are for the sidecar, one call at a time.
#[derive(Clone, Copy, Debug)]
pub struct StoredFiles<'a> {
    pub(crate) head: &'a Head,
    pub(crate) body: &'a Body,
}

/// A database's directory, as tablespace and database.
pub type Directory = (u32, u32);

fn padded(text: &str) -> Option<[u64; 2]> {
    let mut bytes = [[0; 8]; 2];
    bytes
        .as_flattened_mut()
        .get_mut(..text.len())?
        .copy_from_slice(text.as_bytes());
    Some(bytes.map(u64::from_le_bytes))
}

fn group_key(file: FileId) -> [u64; 2] {
    [
        file.key()[0],
        GROUP_MARK | u64::from(file.name.relfilenode() / GROUP),
    ]
}

fn directory_key((tablespace, database): Directory) -> [u64; 2] {
    [u64::from(tablespace) << 32 | u64::from(database), DIRECTORY_MARK]
}

impl<'a> StoredFiles<'a> {
    /// Sets the name of this cluster's directory in a tablespace, before Postgres starts.
    pub fn set_version_directory(&self, name: &str) {
        let words = padded(name).expect("a name such as PG_15_202209061");
        (0..2).for_each(|at| self.head.version[at].store(words[at], SeqCst));
    }

    /// Gets memory for the first entries, as far as there is any.
    pub fn reserve(&self, get_memory: GetMemory) {
        let mut pages = self.body.entries[..RESERVED_ENTRIES]
            .iter()
            .step_by(4096 / size_of::<Entry>());
        pages.all(|entry| get_memory(&entry.state));
    }

    /// Takes a path that is relative to the data directory and has no trailing slash. Accepts only the spelling that Postgres uses.
    pub fn directory(&self, path: &[u8]) -> Option<Directory> {
        let path = core::str::from_utf8(path).ok()?;
        if path == "global" {
            return Some((1664, 0));
        }
        if let Some(database) = path.strip_prefix("base/") {
            return Some((1663, positive(database)?));
        }
        let (tablespace, rest) = path.strip_prefix("pg_tblspc/")?.split_once('/')?;
        let (version, database) = rest.split_once('/')?;
        let is_own = padded(version)? == self.head.version.each_ref().map(|word| word.load(SeqCst));
        let tablespace = positive(tablespace).filter(|oid| is_own && ![1663, 1664].contains(oid))?;
        Some((tablespace, positive(database)?))
    }

    /// The same for a relation file.
    pub fn file(&self, path: &[u8]) -> Option<FileId> {
        let slash = path.iter().rposition(|byte| *byte == b'/')?;
        Self::file_in(self.directory(&path[..slash])?, &path[slash + 1..])
    }

    /// `None` unless `name` is that of a relation file.
    pub fn file_in((tablespace, database): Directory, name: &[u8]) -> Option<FileId> {
        let name = FileName::parse(name)?;
        Some(FileId {
            tablespace,
            database,
            name,
        })
    }

    fn index(&self) -> Index<'a> {
        Index(&self.head.buckets, &self.body.overflow)
    }

    /// Those that have memory.
    fn entries(&self) -> &'a [Entry] {
        &self.body.entries[..ENTRIES.min(self.head.count.load(SeqCst) as usize)]
    }

    fn entry(&self, key: [u64; 2]) -> Option<&'a Entry> {
        let mut found = self.index().find(hash_key(key));
        found.find_map(|number| self.entries().get(number as usize).filter(|it| it.key() == key))
    }

    /// Consecutive groups never displace each other.
    fn empty_group(&self, [directory, group]: [u64; 2]) -> &'a [AtomicU64; 2] {
        &self.head.empty_groups[(hash(directory) + group) as usize % EMPTY_GROUPS]
    }

    /// Whether all files of the tier in this file's group have entries. An empty group may be forgotten again.
    pub fn is_published(&self, file: FileId) -> bool {
        let key = group_key(file);
        let [directory, group] = self.empty_group(key);
        let seen = group.load(SeqCst);
        seen as u32 == key[1] as u32 + 1 && directory.load(SeqCst) == key[0] && group.load(SeqCst) == seen
            || self.entry(key).is_some()
    }

    /// Whether the tier may have had the file, as far as that is published.
    pub fn has_entry(&self, file: FileId) -> bool {
        self.entry(file.key()).is_some()
    }

    /// Where a file is now.
    pub fn location(&self, file: FileId) -> Location {
        // In this order, because the entries of a group are added before it is published.
        let is_published = self.is_published(file);
        match self.entry(file.key()) {
            Some(entry) => entry.location(),
            None if is_published => Location::Local,
            None => Location::Unknown,
        }
    }

    /// Whether a file is known to be missing without a look at the disk: the tier lacks it, and nothing has opened its relation.
    pub fn is_missing(&self, file: FileId) -> bool {
        let main = FileId::new((file.tablespace, file.database), file.numbers().0, 0, 0);
        self.is_published(file)
            && !self.has_entry(file)
            && main.is_some_and(|main| matches!(self.location(main), Location::Remote(_)))
    }

    /// Whether a listing of the local directory may lack files.
    pub fn has_files(&self, directory: Directory) -> bool {
        self.entry(directory_key(directory)).is_some()
    }

    /// The next file of a directory that has an entry, with its location. `cursor` starts at 0.
    pub fn next_file(&self, directory: Directory, cursor: &mut usize) -> Option<(FileName, Location)> {
        let (entries, wanted) = (self.entries(), directory_key(directory)[0]);
        while let Some(entry) = entries.get(*cursor) {
            *cursor += 1;
            if let [found, name @ ..GROUP_MARK] = entry.key()
                && found == wanted
            {
                return Some((FileName::from_bits(name), entry.location()));
            }
        }
        None
    }

    fn add(&self, key: [u64; 2], state: u32, get_memory: GetMemory) -> bool {
        if self.entry(key).is_some() {
            return true;
        }
        let number = self.head.count.load(SeqCst);
        let Some(entry) = self.body.entries.get(number as usize) else {
            return false;
        };
        // An entry lies within a page, and the first one in each gets its memory.
        if (core::ptr::from_ref(entry) as usize).is_multiple_of(4096) && !get_memory(&entry.state) {
            return false;
        }
        (0..2).for_each(|at| entry.key[at].store(key[at], SeqCst));
        entry.state.store(state, SeqCst);
        // An entry counts only once it is in the index, so that a listing shows no other.
        let is_added = self.index().insert(hash_key(key), number, get_memory);
        self.head.count.store(number + u32::from(is_added), SeqCst);
        is_added
    }

    /// Publishes the group of `member`, in which the tier may have these `files`. Entries that exist stay as they are.
    /// Returns false if there was no room for all.
    pub fn publish(&self, member: FileId, files: &[(FileId, Location)], get_memory: GetMemory) -> bool {
        let key = group_key(member);
        if files.is_empty() {
            let [directory, group] = self.empty_group(key);
            let serial = (group.load(SeqCst) >> 32).wrapping_add(1) << 32;
            group.store(serial, SeqCst);
            directory.store(key[0], SeqCst);
            group.store(serial | u64::from(key[1] as u32 + 1), SeqCst);
            return true;
        }
        let add = |&(file, location): &(FileId, Location)| {
            assert_eq!(group_key(file), key);
            self.add(file.key(), encode(location), get_memory)
        };
        self.add([key[0], DIRECTORY_MARK], 0, get_memory)
            && files.iter().all(add)
            && self.add(key, 0, get_memory)
    }

    /// Changes the location of a file, unless that is local already. Returns false if it has no entry.
    pub fn advance(&self, file: FileId, location: Location) -> bool {
        let entry = self.entry(file.key());
        if let Some(entry) = entry.filter(|it| it.location() != Location::Local) {
            entry.state.store(encode(location), SeqCst);
        }
        entry.is_some()
    }
}

fn encode(location: Location) -> u32 {
    match location {
        Location::Unknown => UNKNOWN,
        Location::Remote(blocks) => blocks,
        Location::Local => LOCAL,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::tests::region;

    fn file(database: u32, relfilenode: u32) -> FileId {
        FileId::new((1663, database), relfilenode, 0, 0).unwrap()
    }

    #[test]
    fn each_file_has_one_spelling() {
        let region = region(1, 8);
        let stored = region.stored_files();
        stored.set_version_directory("PG_15_202209061");
        for (path, expected) in [
            ("global/1", FileId::new((1664, 0), 1, 0, 0)),
            ("base/5/7_vm.2", FileId::new((1663, 5), 7, 2, 2)),
            (
                "pg_tblspc/9/PG_15_202209061/5/7_init",
                FileId::new((9, 5), 7, 3, 0),
            ),
            ("pg_tblspc/9/PG_16_202307071/5/7", None),
            ("pg_tblspc/1663/PG_15_202209061/5/7", None),
            ("base/05/7", None),
            ("base/5/7.0", None),
            ("pg_xact/0001", None),
        ] {
            assert_eq!(stored.file(path.as_bytes()), expected, "{path}");
        }
    }

    #[test]
    fn only_the_files_of_the_tier_take_room() {
        let region = region(1, 8);
        let stored = region.stored_files();
        let locations = || [1023, 1024, 1025, 1026].map(|number| stored.location(file(5, number)));
        let files = [
            (file(5, 1024), Location::Remote(3)),
            (file(5, 1025), Location::Unknown),
        ];
        assert!(!stored.publish(file(5, 1026), &files, |_| false));
        assert_eq!(locations(), [Location::Unknown; 4]);
        assert!(stored.publish(file(5, 1026), &files, |_| true));
        assert_eq!(
            locations(),
            [
                Location::Unknown,
                Location::Remote(3),
                Location::Unknown,
                Location::Local
            ]
        );
        let map = |relfilenode| FileId::new((1663, 5), relfilenode, 1, 0).unwrap();
        let missing = || [file(5, 1024), map(1024), map(1025), map(1026)].map(|it| stored.is_missing(it));
        assert_eq!(missing(), [false, true, false, false]);
        for late in [Location::Local, Location::Remote(1)] {
            assert!(stored.advance(file(5, 1025), late));
        }
        let mut cursor = 0;
        let listed = core::iter::from_fn(|| stored.next_file((1663, 5), &mut cursor));
        assert!(
            listed
                .map(|(_, it)| it)
                .eq([Location::Remote(3), Location::Local])
        );

        // A year of new databases and relations.
        for number in 2..30_000 {
            for new in [file(5, number * GROUP), file(number + 5, 1)] {
                assert_eq!(stored.location(new), Location::Unknown);
                assert!(stored.publish(new, &[], |_| false));
                assert_eq!(stored.location(new), Location::Local);
            }
        }
        assert_eq!(stored.entries().len(), 4);
        assert_eq!(
            locations()[1..],
            [Location::Remote(3), Location::Local, Location::Local]
        );
    }
}
