//! The directory of kept files while a compute has claimed it. Postgres's user can change it, so no link in it is followed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context, ensure};
use lakebed_fs::discard::{DISCARDED, discard};
use lakebed_fs::owner::{Owner, make_directories};
use lakebed_scratch::kept::{CLAIMED, KEPT, RECORD, check_writeback};
use lakebed_shim_abi::SEGMENT_BLOCKS;
use lakebed_types::PAGE_SIZE;
use rustix::fd::AsFd;
use rustix::fs::{AtFlags, CWD, FallocateFlags, Mode, OFlags, fallocate, openat, renameat, unlinkat};
use tokio_util::sync::CancellationToken;

use super::record::{BlockMap, Entry, MAX_BYTES, Record, Stamp};
use super::sample::Sample;
use super::{refuse, rules};

/// The length of the map of a whole segment.
const SEGMENT_MAP_BYTES: usize = SEGMENT_BLOCKS as usize / 8;
/// A takeover overwrites a hole up to this long with zeros. Punching one can take milliseconds.
const ZEROED_BLOCKS: usize = 256;

pub(crate) fn offset(block: u32) -> u64 {
    u64::from(block) * PAGE_SIZE as u64
}

/// The adopted files that Postgres has not opened yet. The default has none.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    home: PathBuf,
    user: u32,
    /// Open if the record was accepted.
    directory: Option<File>,
    /// Why it was not.
    refusal: Option<String>,
    entries: Mutex<BTreeMap<String, Entry>>,
    bytes: AtomicU64,
    pub(crate) pages_adopted: AtomicU64,
    pub(crate) sample: Sample,
}

impl Pool {
    pub(crate) fn empty(home: &Path, owner: Owner) -> Pool {
        Pool {
            home: home.to_owned(),
            user: owner.map_or(rustix::process::geteuid().as_raw(), |(user, _)| user),
            ..Pool::default()
        }
    }

    /// Consumes the files that are kept in `home`, and discards them unless `check` accepts their record.
    pub(crate) fn claim(
        home: &Path,
        owner: Owner,
        check: impl FnOnce(&Record) -> anyhow::Result<()>,
    ) -> Pool {
        let mut pool = Pool::empty(home, owner);
        let loaded = match fs::rename(home.join(KEPT), home.join(CLAIMED)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return pool,
            renamed => renamed.context("claiming them").and_then(|()| pool.load(check)),
        };
        match loaded {
            Ok(()) => {
                let files = pool.entries().len();
                tracing::info!(
                    files,
                    bytes = pool.bytes(),
                    "adopted the kept files: the branch is unchanged since their stop"
                );
                pool
            }
            Err(error) => pool.refuse(&error),
        }
    }

    /// Discards the files of a pool that has loaded none.
    pub(crate) fn refuse(mut self, error: &anyhow::Error) -> Pool {
        let (reason, home) = (format!("{error:#}"), &self.home);
        tracing::info!(reason, "discarded the kept files");
        if let Err(error) = discard(&[home.join(KEPT), home.join(CLAIMED)], &home.join(DISCARDED)) {
            tracing::warn!(%error, "cannot remove the kept files");
        }
        self.refusal = Some(reason);
        self
    }

    /// Consumes a standby's files. The caller checks their record.
    pub(crate) fn claim_unchecked(home: &Path, owner: Owner) -> anyhow::Result<(Pool, Record)> {
        fs::rename(home.join(KEPT), home.join(CLAIMED)).context("claiming them")?;
        let (mut pool, mut found) = (Pool::empty(home, owner), Record::default());
        pool.load(|record| {
            found.clone_from(record);
            Ok(())
        })?;
        Ok((pool, found))
    }

    /// Moves the claimed files to another compute's directory.
    pub(crate) fn move_to(self, home: &Path) -> io::Result<Pool> {
        fs::rename(self.home.join(CLAIMED), home.join(CLAIMED))?;
        Ok(Pool {
            home: home.to_owned(),
            ..self
        })
    }

    fn load(&mut self, check: impl FnOnce(&Record) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let (directory, mut bytes) = (self.open_directory()?, Vec::new());
        let file = self
            .open(&directory, Path::new(RECORD))
            .context("opening their record")?;
        unlinkat(&directory, RECORD, AtFlags::empty())?;
        file.take(MAX_BYTES as u64).read_to_end(&mut bytes)?;
        let record = Record::from_bytes(&bytes)?;
        check(&record)?;
        let entries = BTreeMap::from_iter(record.files.into_iter().map(|entry| (entry.path.clone(), entry)));
        self.bytes = AtomicU64::new(entries.values().map(Entry::bytes).sum());
        self.sample = Sample::of(self.bytes() / offset(1));
        (self.entries, self.directory) = (entries.into(), Some(directory));
        Ok(())
    }

    fn open_directory(&self) -> io::Result<File> {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(openat(CWD, self.home.join(CLAIMED), flags, Mode::empty())?.into())
    }

    fn open(&self, directory: impl AsFd, path: &Path) -> anyhow::Result<File> {
        let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(openat(directory, path, flags, Mode::empty())?);
        let status = file.metadata()?;
        ensure!(
            status.is_file() && status.nlink() == 1 && status.uid() == self.user,
            "it is a special file, has another name or belongs to another user"
        );
        Ok(file)
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    pub(crate) fn status_json(&self) -> serde_json::Value {
        let state = match (&self.directory, &self.refusal) {
            (Some(_), _) => "adopted",
            (None, Some(_)) => "discarded",
            (None, None) => "none",
        };
        serde_json::json!({
            "state": state,
            "reason": self.refusal,
            "pages_adopted": self.pages_adopted.load(Relaxed),
            "pages_compared": self.sample.compared.load(Relaxed),
            "pages_differing": self.sample.differing.load(Relaxed),
            "unopened_bytes": self.bytes(),
        })
    }

    /// Takes the entry of a path. The caller then installs, deletes or keeps its file.
    pub(crate) fn take(&self, path: &str) -> Option<Entry> {
        let entry = self.entries().remove(path)?;
        self.bytes.fetch_sub(entry.bytes(), Relaxed);
        Some(entry)
    }

    pub(crate) fn take_any(&self) -> Option<Entry> {
        let (_, entry) = self.entries().pop_last()?;
        self.bytes.fetch_sub(entry.bytes(), Relaxed);
        Some(entry)
    }

    fn check(&self, entry: &Entry, blocks: u32) -> anyhow::Result<(File, BlockMap)> {
        let file = self.open(
            self.directory.as_ref().context("no files were adopted")?,
            &name(entry),
        )?;
        refuse(rules::against_adopting_file(entry, stamp(&file)?, blocks))?;
        check_writeback(&file).context("the disk has lost a write")?;
        let mut map = BlockMap::full(entry.blocks);
        if entry.present < entry.blocks {
            file.read_exact_at(&mut map.0, offset(entry.blocks))?;
        }
        ensure!(
            crc32c::crc32c(&map.0) == entry.map_checksum,
            "its block map is corrupt"
        );
        Ok((file, map))
    }

    /// Removes blocks from a standby's file. After a failure or at `hurry`, it gives up the file.
    pub(crate) fn punch(&self, path: &str, mut holes: Vec<Range<u32>>, hurry: &CancellationToken) {
        let Some(entry) = self.take(path) else { return };
        holes.sort_unstable_by_key(|hole| hole.start);
        holes.dedup_by(|next, hole| {
            let is_adjacent = next.start <= hole.end;
            if is_adjacent {
                hole.end = hole.end.max(next.end);
            }
            is_adjacent
        });
        let punched = self.check(&entry, SEGMENT_BLOCKS).and_then(|(file, mut map)| {
            for hole in holes {
                ensure!(
                    !hurry.is_cancelled() && hole != (0..SEGMENT_BLOCKS),
                    "nothing of it can be used"
                );
                if hole.len() > ZEROED_BLOCKS {
                    punch(&file, hole.clone())?;
                } else {
                    for block in hole.clone().filter(|block| map.has(*block)) {
                        file.write_all_at(&[0; PAGE_SIZE], offset(block))?;
                    }
                }
                map.clear_all(hole);
            }
            Ok(describe_segment(&file, path.to_owned(), map)?)
        });
        match punched {
            Ok(entry) if entry.present > 0 => {
                self.bytes.fetch_add(entry.bytes(), Relaxed);
                self.entries().insert(path.to_owned(), entry);
            }
            // Deleting a large file takes long, so the agent does that with the standby's directory.
            _ => drop(self.install(&entry, &self.home.join(name(&entry)))),
        }
    }

    /// Checks a file, and cuts it to the size that it has in the tier.
    pub(crate) fn prepare(&self, entry: &Entry, blocks: u32) -> anyhow::Result<(File, BlockMap)> {
        let (file, map) = self.check(entry, blocks)?;
        if entry.stamp.length != offset(blocks) {
            file.set_len(offset(blocks))?;
        }
        Ok((file, map))
    }

    pub(crate) fn install(&self, entry: &Entry, to: &Path) -> anyhow::Result<()> {
        let directory = self.directory.as_ref().context("no files were adopted")?;
        Ok(renameat(directory, name(entry), CWD, to)?)
    }

    pub(crate) fn delete(&self, entry: &Entry) {
        // The agent may have evicted it.
        let _ = self
            .directory
            .as_ref()
            .map(|directory| unlinkat(directory, name(entry), AtFlags::empty()));
    }

    /// Deletes the file of a path that Postgres removes.
    pub(crate) fn forget(&self, path: &str) {
        if let Some(entry) = self.take(path) {
            self.delete(&entry);
        }
    }

    /// Frees `wanted` bytes, or all that are left, and returns their size. A file that has more keeps its first pages.
    pub(crate) fn evict(&self, wanted: u64) -> u64 {
        let mut freed = 0;
        while freed < wanted {
            // An entry that was away while Postgres opened its path would come back with old pages.
            let mut entries = self.entries();
            let Some((path, entry)) = entries.pop_last() else {
                break;
            };
            let keep = entry.bytes().saturating_sub(wanted - freed) / offset(1);
            let rest = (keep > 0).then(|| self.shorten(&entry, keep).ok()).flatten();
            let bytes = entry.bytes() - rest.as_ref().map_or(0, Entry::bytes);
            self.bytes.fetch_sub(bytes, Relaxed);
            freed += bytes;
            match rest {
                Some(rest) => drop(entries.insert(path, rest)),
                None => {
                    drop(entries);
                    self.delete(&entry);
                }
            }
        }
        freed
    }

    /// Turns all but the first `keep` pages into holes. After an error, the file must not be used.
    fn shorten(&self, entry: &Entry, keep: u64) -> anyhow::Result<Entry> {
        let (file, mut map) = self.check(entry, entry.blocks)?;
        let first = (0..entry.blocks)
            .filter(|block| map.has(*block))
            .nth(keep as usize);
        let holes = first.context("it has fewer pages than its record says")?..entry.blocks;
        punch(&file, holes.clone())?;
        map.clear_all(holes);
        file.write_all_at(&map.0, offset(entry.blocks))?;
        Ok(describe(&file, entry.path.clone(), entry.blocks, &map)?)
    }

    /// Begins the set of this compute's stop. The calling thread has the rights of Postgres's user.
    pub(crate) fn next_set(&self) -> io::Result<NextSet<'_>> {
        make_directories(&self.home.join(CLAIMED), None)?;
        Ok(NextSet {
            pool: self,
            directory: self.open_directory()?,
        })
    }
}

/// Nothing of it can be adopted before [`NextSet::publish`].
pub(crate) struct NextSet<'a> {
    pool: &'a Pool,
    directory: File,
}

impl NextSet<'_> {
    /// Moves in a file that can no longer change.
    pub(crate) fn add(&self, data: &Path, path: &str, blocks: u32, map: &BlockMap) -> anyhow::Result<Entry> {
        let (file, holes) = (self.pool.open(CWD, &data.join(path))?, map.holes());
        ensure!(file.metadata()?.len() == offset(blocks), "it ends inside a block");
        if holes > 0 {
            file.write_all_at(&map.0, offset(blocks))?;
        }
        let entry = describe(&file, path.to_owned(), blocks, map)?;
        renameat(CWD, data.join(path), &self.directory, name(&entry))?;
        Ok(entry)
    }

    fn create(&self, name: &str) -> io::Result<File> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = File::from(openat(&self.directory, name, flags, Mode::RUSR | Mode::WUSR)?);
        if file.metadata()?.uid() != self.pool.user {
            fchown(
                &file,
                Some(self.pool.user),
                Some(self.directory.metadata()?.gid()),
            )?;
        }
        Ok(file)
    }

    /// A file of holes, with room for a whole segment and its map.
    pub(crate) fn create_segment(&self) -> io::Result<File> {
        const NEW: &str = "new";
        let file = self.create(NEW)?;
        file.set_len(offset(SEGMENT_BLOCKS) + SEGMENT_MAP_BYTES as u64)?;
        renameat(
            &self.directory,
            NEW,
            &self.directory,
            stamp(&file)?.inode.to_string(),
        )?;
        Ok(file)
    }

    pub(crate) fn remove(&self, file: &File) -> io::Result<()> {
        Ok(unlinkat(
            &self.directory,
            stamp(file)?.inode.to_string(),
            AtFlags::empty(),
        )?)
    }

    pub(crate) fn publish(self, record: &Record) -> io::Result<()> {
        self.create(RECORD)?.write_all(&record.to_bytes())?;
        fs::rename(self.pool.home.join(CLAIMED), self.pool.home.join(KEPT))
    }
}

/// An absent block must read as zeros.
pub(crate) fn punch(file: &File, blocks: Range<u32>) -> io::Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(fallocate(
        file,
        flags,
        offset(blocks.start),
        offset(blocks.end - blocks.start),
    )?)
}

/// Writes the map of a file from [`NextSet::create_segment`], which must not change afterwards.
pub(crate) fn describe_segment(file: &File, path: String, mut map: BlockMap) -> io::Result<Entry> {
    file.write_all_at(&map.0, offset(SEGMENT_BLOCKS))?;
    map.0.resize(SEGMENT_MAP_BYTES, 0);
    describe(file, path, SEGMENT_BLOCKS, &map)
}

fn describe(file: &File, path: String, blocks: u32, map: &BlockMap) -> io::Result<Entry> {
    Ok(Entry {
        path,
        stamp: stamp(file)?,
        blocks,
        present: blocks - map.holes(),
        map_checksum: crc32c::crc32c(&map.0),
    })
}

fn name(entry: &Entry) -> PathBuf {
    entry.stamp.inode.to_string().into()
}

fn stamp(file: &File) -> io::Result<Stamp> {
    let status = file.metadata()?;
    Ok(Stamp {
        inode: status.ino(),
        length: status.len(),
        modified_ns: status
            .mtime()
            .wrapping_mul(1_000_000_000)
            .wrapping_add(status.mtime_nsec()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(home: &Path) -> Pool {
        Pool::claim(home, None, |_| Ok(()))
    }

    /// Keeps the file `1`, whose second of three blocks is a hole. Returns where it is now.
    fn stopped() -> (tempfile::TempDir, PathBuf) {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("1"), [7; 3 * PAGE_SIZE]).unwrap();
        let (pool, mut map) = (claim(home.path()), BlockMap::full(3));
        map.clear(1);
        let set = pool.next_set().unwrap();
        let entry = set.add(home.path(), "1", 3, &map).unwrap();
        let path = home.path().join(KEPT).join(name(&entry));
        set.publish(&Record {
            files: vec![entry],
            ..Record::default()
        })
        .unwrap();
        (home, path)
    }

    #[test]
    fn a_record_is_used_once_and_a_file_gets_the_size_that_the_tier_has() {
        let (home, _) = stopped();
        let pool = claim(home.path());
        assert_eq!((pool.bytes(), claim(home.path()).bytes()), (offset(2), 0));
        let entry = pool.take("1").unwrap();
        pool.prepare(&entry, 4).unwrap_err();
        let (file, map) = pool.prepare(&entry, 2).unwrap();
        assert_eq!(
            (file.metadata().unwrap().len(), map.has(0), map.has(1)),
            (offset(2), true, false)
        );
        assert_eq!((pool.take("1"), pool.bytes()), (None, 0));
    }

    #[test]
    fn a_file_loses_only_the_pages_that_must_go() {
        let (home, _) = stopped();
        let pool = claim(home.path());
        assert_eq!((pool.evict(1), pool.bytes()), (offset(1), offset(1)));
        let entry = pool.take("1").unwrap();
        let (_, map) = pool.prepare(&entry, 3).unwrap();
        assert_eq!([0, 1, 2].map(|block| map.has(block)), [true, false, false]);
        let bytes = fs::read(home.path().join(CLAIMED).join(name(&entry))).unwrap();
        assert!(bytes[0] == 7 && bytes[2 * PAGE_SIZE..] == [0; PAGE_SIZE]);

        let (home, _) = stopped();
        assert_eq!(claim(home.path()).evict(offset(1) + 1), offset(2));
        assert_eq!(fs::read_dir(home.path().join(CLAIMED)).unwrap().count(), 0);
    }

    #[test]
    fn a_file_that_was_linked_copied_or_changed_is_refused() {
        fn overwrite(path: &Path, at: u64, later_s: u64) -> io::Result<()> {
            let file = File::options().write(true).open(path)?;
            let modified = file.metadata()?.modified()?;
            file.write_all_at(&[u8::MAX], at)?;
            file.set_modified(modified + std::time::Duration::from_secs(later_s))
        }
        let changes: [fn(&Path, &Path) -> io::Result<()>; 6] = [
            |file, _| fs::remove_file(file),
            |file, other| fs::hard_link(file, other),
            |file, other| fs::rename(file, other).and_then(|()| std::os::unix::fs::symlink(other, file)),
            |file, other| fs::copy(file, other).and_then(|_| fs::rename(other, file)),
            |file, _| overwrite(file, 0, 1),
            |file, _| overwrite(file, offset(3), 0),
        ];
        for (number, change) in changes.into_iter().enumerate() {
            let (home, file) = stopped();
            change(&file, &home.path().join("other")).unwrap();
            let pool = claim(home.path());
            assert!(
                pool.prepare(&pool.take("1").unwrap(), 3).is_err(),
                "change {number}"
            );
        }
    }

    #[test]
    fn a_linked_directory_and_that_of_another_user_are_discarded() {
        let ((home, file), other) = (stopped(), tempfile::tempdir().unwrap());
        std::os::unix::fs::symlink(home.path().join(KEPT), other.path().join(KEPT)).unwrap();
        assert!(claim(other.path()).refusal.is_some() && file.exists());
        assert!(
            Pool::claim(home.path(), Some((4711, 4711)), |_| Ok(()))
                .refusal
                .is_some()
        );
        assert!(!file.exists() && !home.path().join(CLAIMED).exists());
    }
}
