//! Compares the extension files of a data directory with those in the tier. Everything here blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use lakebed_fs::beneath::is_unavailable;
use lakebed_fs::owner::{Owner, as_owner, make_directories};
use lakebed_pghost::extension_files::{Origin, origin};

use super::index::{INDEX_FILE, Index, named};
use super::scan::{Entry, Listing, Stamp, Tree};

/// Restored files are made this much older, so that a write changes their time on any file system.
const BACKDATING: Duration = Duration::from_secs(2);

/// What is known of a file in the tier: its local stamp, and a hash of its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stored {
    /// It came with an import and does not count towards the limits.
    Imported(Stamp, u64),
    Saved(Stamp, u64),
    /// A request for it has not completed, or it was stored as configuration.
    Unknown,
}

/// Requests that bring the tier up to date.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// `None` deletes the file.
    pub files: Vec<(String, Option<Vec<u8>>)>,
    saved: BTreeMap<String, Stored>,
}

#[derive(Debug)]
pub(super) struct Tracker {
    tree: Tree,
    stored: BTreeMap<String, Stored>,
    /// `None` if it is not known.
    stored_index: Option<Index>,
    index: Index,
    listing: Listing,
    previous: BTreeMap<String, Entry>,
    /// [`Listing::unreferenced`] at the start.
    unreferenced: BTreeMap<String, Stamp>,
    hasher: RandomState,
}

impl Tracker {
    /// Completes a new data directory, before Postgres runs in it. Also returns notices about what it lacks.
    pub fn restore(tree: Tree, owner: Owner, after_crash: bool) -> io::Result<(Tracker, Vec<String>)> {
        let mut notices = Vec::new();
        let stored_index = take_index(&tree.data)?
            .inspect_err(|error| {
                notices.push(format!(
                    "empty directories and execute permissions in the data directory are not restored, because \
                     {INDEX_FILE} cannot be read: {error}"
                ));
            })
            .ok();
        let index = stored_index.clone().unwrap_or_default();
        // A database or tablespace may have been dropped since.
        let has_place = |path: &&String| {
            let mut parents = path.match_indices('/').map(|(end, _)| &path[..end]);
            parents.all(|parent| origin(parent) != Origin::Shared || tree.data.join(parent).is_dir())
        };
        for path in index.directories.iter().filter(has_place) {
            // The link to the logs leads to where an earlier Postgres may have left links. A failure is reported below.
            let _ = as_owner(owner, || make_directories(&tree.data.join(path), None));
        }
        let expected = index.files.iter().chain(&index.directories).filter(has_place);
        let missing = named(expected.filter(|path| !tree.data.join(path).exists()));
        notices.extend(missing.map(|paths| {
            format!("these files of the data directory are missing, because they are not stored for the point at which this compute starts: {paths}")
        }));
        notices.extend(
            index
                .omissions()
                .map(|paths| format!("these files of the previous data directory were not kept: {paths}")),
        );
        let mut tracker = Tracker {
            listing: tree.list(&index.files)?,
            tree,
            stored: BTreeMap::new(),
            stored_index,
            index,
            previous: BTreeMap::new(),
            unreferenced: BTreeMap::new(),
            hasher: RandomState::new(),
        };
        tracker.adopt_files()?;
        let saved = tracker
            .index
            .files
            .iter()
            .filter(|path| after_crash && tracker.stored.contains_key(*path));
        notices.extend(named(saved).map(|paths| {
            format!("this compute starts from a point at which Postgres was running, so these files of the data directory are as last stored and may lack their latest changes: {paths}")
        }));
        Ok((tracker, notices))
    }

    fn adopt_files(&mut self) -> io::Result<()> {
        let adopt = |path: &String, stamp: &mut Stamp| {
            let file = self.tree.open(path)?;
            if self.index.executable.contains(path) {
                file.set_permissions(Permissions::from_mode(0o700))?;
            }
            file.set_modified(SystemTime::now() - BACKDATING)?;
            *stamp = Stamp::of(&file.metadata()?);
            io::Result::Ok(file)
        };
        for (path, stamp) in &mut self.listing.unreferenced {
            adopt(path, stamp)?;
        }
        self.unreferenced.clone_from(&self.listing.unreferenced);
        for (path, entry) in &mut self.listing.entries {
            let Entry::File(stamp) = entry else { continue };
            let mut file = adopt(path, stamp)?;
            let mut content = Vec::new();
            file.read_to_end(&mut content)?;
            let hash = self.hasher.hash_one(&content);
            let stored = match self.index.files.contains(path) {
                true => Stored::Saved(*stamp, hash),
                false => Stored::Imported(*stamp, hash),
            };
            self.stored.insert(path.clone(), stored);
        }
        Ok(())
    }

    /// Takes over files that were stored as configuration. A scan must follow.
    pub fn take_over(&mut self, paths: BTreeSet<String>) {
        self.stored
            .extend(paths.into_iter().map(|path| (path, Stored::Unknown)));
    }

    /// Whether the last scan found nothing new, and another would not either.
    pub fn is_current(&self) -> bool {
        self.previous == self.listing.entries && self.listing.scanned.is_current()
    }

    /// Lists the files, and decides which of them are kept.
    pub fn scan(&mut self) -> io::Result<()> {
        let listing = self.tree.list(&self.stored.keys().cloned().collect())?;
        self.previous = std::mem::replace(&mut self.listing, listing).entries;
        self.stored
            .retain(|path, _| !self.listing.configuration.contains_key(path));
        self.compare_imported()?;
        self.index = self
            .index
            .next(&self.listing, |path, entry| self.is_imported(path, entry));
        Ok(())
    }

    /// An imported file may exceed the limits, so it would be lost if a new time or mode counted as a change.
    fn compare_imported(&mut self) -> io::Result<()> {
        for (path, stored) in &mut self.stored {
            if let Stored::Imported(then, hash) = *stored
                && let Some(&Entry::File(now)) = self.listing.entries.get(path)
                && now != then
                && now.bytes == then.bytes
                && let Some(content) = read(&self.tree, path, now)?
                && self.hasher.hash_one(&content) == hash
            {
                *stored = Stored::Imported(now, hash);
            }
        }
        Ok(())
    }

    fn is_imported(&self, path: &str, entry: Entry) -> bool {
        matches!(self.stored.get(path), Some(Stored::Imported(stamp, _)) if entry == Entry::File(*stamp))
    }

    pub fn omissions(&self) -> Option<String> {
        self.index.omissions()
    }

    /// The files that were written since they were stored, for a notice.
    pub fn written(&self) -> Option<String> {
        let written =
            self.listing
                .entries
                .iter()
                .filter(|(path, entry)| match (entry, self.stored.get(*path)) {
                    (Entry::File(now), Some(Stored::Imported(then, _) | Stored::Saved(then, _))) => {
                        now != then
                    }
                    (Entry::File(_), _) | (_, Some(_)) => true,
                    _ => self.unreferenced.contains_key(*path),
                });
        let unreferenced = self.listing.unreferenced.iter();
        let edited = unreferenced.filter(|(path, now)| self.unreferenced.get(*path) != Some(now));
        named(written.map(|(path, _)| path).chain(edited.map(|(path, _)| path)))
    }

    /// The changes as of the last scan. While Postgres runs, only those that the scan before saw too: a file may be
    /// half written, or absent for a moment.
    pub fn changes(&mut self, has_stopped: bool) -> io::Result<Changes> {
        let mut changes = Changes::default();
        let is_settled =
            |path: &String| has_stopped || self.previous.get(path) == self.listing.entries.get(path);
        for path in self.index.files.clone().into_iter().filter(is_settled) {
            let Some(&Entry::File(stamp)) = self.listing.entries.get(&path) else {
                continue;
            };
            let before = match self.stored.get(&path) {
                // A write through a mapping may change no time, so a stop compares contents.
                Some(Stored::Saved(then, _)) if *then == stamp && !has_stopped => continue,
                Some(Stored::Saved(_, hash)) => Some(*hash),
                _ => None,
            };
            match read(&self.tree, &path, stamp)? {
                Some(content) => {
                    let hash = self.hasher.hash_one(&content);
                    changes.saved.insert(path.clone(), Stored::Saved(stamp, hash));
                    changes
                        .files
                        .extend((before != Some(hash)).then_some((path, Some(content))));
                }
                None if has_stopped => self.index.omit(&path, "it was still being written"),
                None => {}
            }
        }
        for path in self
            .stored
            .keys()
            .filter(|path| is_settled(path) && !self.index.files.contains(*path))
        {
            // The earlier content of a file that is no longer kept must not pass for its present one.
            if !self
                .listing
                .entries
                .get(path)
                .is_some_and(|entry| self.is_imported(path, *entry))
            {
                changes.files.push((path.clone(), None));
            }
        }
        self.stored.extend(
            changes
                .files
                .iter()
                .map(|(path, _)| (path.clone(), Stored::Unknown)),
        );
        if self.stored_index.as_ref() != Some(&self.index) {
            self.stored_index = None;
            // First, so that the next start can name the files that an interruption has left out.
            changes
                .files
                .insert(0, (INDEX_FILE.to_owned(), self.index.encode()));
        }
        Ok(changes)
    }

    /// Notes that the tier has all of the last [`Tracker::changes`].
    pub fn confirm(&mut self, changes: Changes) {
        let sent: BTreeSet<_> = changes.files.into_iter().map(|(path, _)| path).collect();
        self.stored.retain(|path, _| !sent.contains(path));
        self.stored.extend(changes.saved);
        self.stored_index = Some(self.index.clone());
    }
}

/// Reads and removes the index. A corrupt one must not lock the branch.
fn take_index(data: &Path) -> io::Result<anyhow::Result<Index>> {
    let path = data.join(INDEX_FILE);
    match fs::read(&path) {
        Ok(bytes) => fs::remove_file(path).map(|()| Index::decode(&bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Ok(Index::default())),
        Err(error) => Ok(Err(error.into())),
    }
}

/// `None` if the file has changed since it had this stamp.
fn read(tree: &Tree, path: &str, stamp: Stamp) -> io::Result<Option<Vec<u8>>> {
    let file = match tree.open(path) {
        Err(error) if is_unavailable(&error) => return Ok(None),
        file => file?,
    };
    let mut content = Vec::new();
    (&file).take(stamp.bytes).read_to_end(&mut content)?;
    Ok((Stamp::of(&file.metadata()?) == stamp).then_some(content))
}

#[cfg(test)]
mod tests {
    use lakebed_fs::beneath::Beneath;
    use lakebed_types::PgVersion;

    use super::*;

    #[test]
    fn only_settled_changes_are_sent_and_unconfirmed_ones_are_sent_again() {
        let home = tempfile::tempdir().unwrap();
        let data = home.path().join("data");
        fs::create_dir(&data).unwrap();
        let write = |path, text| fs::write(data.join(path), text).unwrap();
        write("imported", "1");
        let tree = Tree {
            home: Beneath::open(home.path()).unwrap(),
            data: data.clone(),
            version: PgVersion::V15,
            log_link: None,
        };
        let (mut tracker, _) = Tracker::restore(tree, None, false).unwrap();
        let mut round = |has_stopped, succeeds| {
            tracker.scan().unwrap();
            let changes = tracker.changes(has_stopped).unwrap();
            let sign = |content: &Option<_>| if content.is_some() { '+' } else { '-' };
            let sent: String = changes
                .files
                .iter()
                .map(|(path, content)| format!("{}{path}", sign(content)))
                .collect();
            if succeeds {
                tracker.confirm(changes);
            }
            sent
        };
        write("own.conf", "");
        assert_eq!(round(true, true), "");
        write("a", "1");
        fs::remove_file(data.join("imported")).unwrap();
        assert_eq!(round(false, true), "+lakebed.files");
        assert_eq!(round(false, true), "+a-imported");
        write("a", "1");
        assert_eq!(round(true, true), "");
        write("a", "2");
        assert_eq!(round(true, false), "+a");
        write("a", "1");
        assert_eq!(round(true, true), "+a");
        write("postgresql.conf", "include 'a'");
        assert_eq!(round(true, true), "-lakebed.files");
    }
}
