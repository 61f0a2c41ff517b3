//! Notes by block, in temporary files. Memory holds one map entry for each 8 MiB of a table.
//!
//! Notes are written to the newer of two files. The older one is deleted when all its notes have expired, and the newer takes its place.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use lakebed_types::{Lsn, RelTag};

/// Blocks that share a directory, which is an array of [`Extent`]s in the file.
const DIRECTORY_BLOCKS: u32 = 1024;
const EXTENT_BYTES: usize = 12;

#[derive(Debug)]
pub(super) struct Store {
    path: PathBuf,
    newer: Option<NoteFile>,
    older: Option<NoteFile>,
}

impl Store {
    pub(super) fn new(path: PathBuf) -> Store {
        Store {
            path,
            newer: None,
            older: None,
        }
    }

    /// Replaces a block's note with one that expires at `lsn`. After an error, that block's note is undefined.
    pub(super) fn put(&mut self, rel: RelTag, block: u32, lsn: Lsn, note: &[u8]) -> io::Result<()> {
        let file = match &mut self.newer {
            Some(file) => file,
            none => none.insert(NoteFile::create(&self.path)?),
        };
        file.expires = file.expires.max(lsn);
        file.put(rel, block, note)
    }

    pub(super) fn get(&self, rel: RelTag, block: u32) -> io::Result<Option<Vec<u8>>> {
        let mut files = self.newer.iter().chain(&self.older);
        files
            .find_map(|file| file.get(rel, block).transpose())
            .transpose()
    }

    pub(super) fn expire(&mut self, settled: Lsn) {
        if self.older.as_ref().is_none_or(|file| file.expires <= settled) {
            self.older = self.newer.take().filter(|file| file.expires > settled);
        }
    }
}

/// Where a note is. All zeros if there is none.
struct Extent {
    offset: u64,
    capacity: u16,
    length: u16,
}

impl Extent {
    fn read(file: &File, at: u64) -> io::Result<Extent> {
        let mut bytes = [0; EXTENT_BYTES];
        file.read_exact_at(&mut bytes, at)?;
        let [offset @ .., a, b, c, d] = bytes;
        Ok(Extent {
            offset: u64::from_le_bytes(offset),
            capacity: u16::from_le_bytes([a, b]),
            length: u16::from_le_bytes([c, d]),
        })
    }

    fn write(&self, file: &File, at: u64) -> io::Result<()> {
        let fields: [&[u8]; 3] = [
            &self.offset.to_le_bytes(),
            &self.capacity.to_le_bytes(),
            &self.length.to_le_bytes(),
        ];
        file.write_all_at(&fields.concat(), at)
    }
}

#[derive(Debug)]
struct NoteFile {
    file: File,
    end: u64,
    directories: HashMap<(RelTag, u32), u64>,
    expires: Lsn,
}

impl NoteFile {
    fn create(path: &Path) -> io::Result<NoteFile> {
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path);
        // Also if a killed compute has left it, so that the next attempt succeeds.
        fs::remove_file(path)?;
        Ok(NoteFile {
            file: file?,
            end: 0,
            directories: HashMap::new(),
            expires: Lsn(0),
        })
    }

    fn put(&mut self, rel: RelTag, block: u32, note: &[u8]) -> io::Result<()> {
        let directory = match self.directories.get(&(rel, block / DIRECTORY_BLOCKS)) {
            Some(directory) => *directory,
            None => self.add_directory(rel, block)?,
        };
        let mut extent = Extent::read(&self.file, entry(directory, block))?;
        extent.length = u16::try_from(note.len()).map_err(io::Error::other)?;
        if extent.length > extent.capacity {
            // Doubling limits the space that a growing note leaves behind.
            extent.capacity = extent.length.max(extent.capacity.saturating_mul(2));
            extent.offset = self.end;
            self.end += u64::from(extent.capacity);
        }
        self.file.write_all_at(note, extent.offset)?;
        extent.write(&self.file, entry(directory, block))
    }

    fn add_directory(&mut self, rel: RelTag, block: u32) -> io::Result<u64> {
        // Written out, so that a full disk cannot tear an extent.
        let (directory, empty) = (self.end, [0; DIRECTORY_BLOCKS as usize * EXTENT_BYTES]);
        self.file.write_all_at(&empty, directory)?;
        self.end += empty.len() as u64;
        self.directories
            .insert((rel, block / DIRECTORY_BLOCKS), directory);
        Ok(directory)
    }

    fn get(&self, rel: RelTag, block: u32) -> io::Result<Option<Vec<u8>>> {
        let Some(directory) = self.directories.get(&(rel, block / DIRECTORY_BLOCKS)) else {
            return Ok(None);
        };
        let extent = Extent::read(&self.file, entry(*directory, block))?;
        let mut note = vec![0; extent.length.into()];
        self.file.read_exact_at(&mut note, extent.offset)?;
        Ok((!note.is_empty()).then_some(note))
    }
}

fn entry(directory: u64, block: u32) -> u64 {
    directory + u64::from(block % DIRECTORY_BLOCKS) * EXTENT_BYTES as u64
}

#[cfg(test)]
mod tests {
    use lakebed_types::ForkNumber;
    use rand::{Rng, SeedableRng};

    use super::*;

    #[test]
    fn the_last_note_of_a_block_is_kept_until_it_expires() {
        let home = tempfile::tempdir().unwrap();
        let (mut store, mut model) = (Store::new(home.path().join("notes")), HashMap::new());
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        for lsn in 200..2000 {
            let rel = RelTag {
                spcnode: 1663,
                dbnode: 5,
                relnode: random.random_range(1..3),
                fork: ForkNumber::Main,
            };
            let block = random.random_range(1010..1040);
            let note = vec![lsn as u8; random.random_range(1..2050)];
            store.put(rel, block, Lsn(lsn), &note).unwrap();
            model.insert((rel, block), (lsn, note));
            if lsn % 20 == 0 {
                store.expire(Lsn(lsn - 100));
                model.retain(|_, (expires, _)| *expires > lsn - 100);
                for ((rel, block), (_, note)) in &model {
                    assert_eq!(store.get(*rel, *block).unwrap().as_ref(), Some(note));
                }
                assert_eq!(store.get(rel, 0).unwrap(), None);
            }
        }
        store.expire(Lsn(2000));
        assert!(store.newer.is_none() && store.older.is_none());
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 0);
    }
}
