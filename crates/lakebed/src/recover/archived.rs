//! The WAL that object storage has of one timeline.

use std::collections::BTreeMap;
use std::ops::Range;

use lakebed_placement::recovery::site_of;
use lakebed_safekeeper::backup::BackupError;
use lakebed_safekeeper::backup::archive::Archive;
use lakebed_safekeeper::control_file;
use lakebed_storage_format::wal_objects::WalObject;
use lakebed_types::{Epoch, Generation, Lsn, Term};

/// What an intact object says about its uploader.
struct Origin {
    /// Of its membership.
    generation: Generation,
    /// Its local WAL began here.
    local_start: Lsn,
    terms: Vec<(Term, Lsn)>,
}

/// See the module header.
pub struct ArchivedWal {
    archive: Archive,
    /// The objects that are not known to be unusable.
    pub objects: Vec<WalObject>,
    /// Why the others are.
    pub rejected: Vec<String>,
    /// The end of the last object, usable or not.
    pub reach: Lsn,
    checked: BTreeMap<WalObject, Origin>,
}

impl ArchivedWal {
    pub async fn list(archive: Archive) -> anyhow::Result<ArchivedWal> {
        let objects = archive.list_confirmed().await?;
        Ok(ArchivedWal {
            archive,
            reach: objects
                .iter()
                .map(|object| object.end)
                .fold(Lsn::INVALID, Lsn::max),
            objects,
            rejected: Vec::new(),
            checked: BTreeMap::new(),
        })
    }

    /// Reads every object with WAL in `range`, since a reader may pick any of them. Returns false if it has rejected one.
    pub async fn check(&mut self, range: Range<Lsn>) -> anyhow::Result<bool> {
        let before = self.objects.len();
        // The newest first: a running safekeeper soon replaces them.
        for object in self.objects.clone().into_iter().rev() {
            if object.end <= range.start || object.begin >= range.end || self.checked.contains_key(&object) {
                continue;
            }
            match self.read(&object).await {
                Ok(origin) => drop(self.checked.insert(object, origin)),
                Err(BackupError::Blob(error)) => return Err(error.into()),
                Err(BackupError::Key(error)) => return Err(error.into()),
                Err(corrupt) => self.reject(object, corrupt.to_string()),
            }
        }
        for object in self.late_uploads() {
            let path = self.archive.path(&object);
            self.reject(
                object,
                format!("{path} is from a site that an earlier recovery had replaced"),
            );
        }
        Ok(self.objects.len() == before)
    }

    async fn read(&self, object: &WalObject) -> Result<Origin, BackupError> {
        let (fetched, path) = (self.archive.fetch(object).await?, self.archive.path(object));
        if let Some(source) = fetched.frames().find_map(Result::err) {
            return Err(BackupError::Frame { path, source });
        }
        let state = control_file::decode(&fetched.index.state);
        let state = state.ok_or_else(|| BackupError::NotWal(format!("{path} has no valid control state")))?;
        Ok(Origin {
            generation: state.membership.generation,
            local_start: state.truncate,
            terms: state.term_history.entries().to_vec(),
        })
    }

    /// Before there were epochs, both sides of a recovery uploaded into one directory. The earlier site's WAL counts only up to where
    /// the later one's begins.
    fn late_uploads(&self) -> Vec<WalObject> {
        let first = self.objects.iter().map(|object| object.begin).min();
        let is_late = |(object, origin): &(&WalObject, &Origin)| {
            let mut later = self.checked.iter().filter(|(_, other)| {
                Epoch::of(other.generation) == Epoch::ORIGINAL
                    && site_of(other.generation) > site_of(origin.generation)
            });
            // A safekeeper that was restored by hand has the whole archive, which says nothing about where its site began.
            later.any(|(next, other)| {
                object.end > next.begin || Some(other.local_start) > first && object.end > other.local_start
            })
        };
        self.checked
            .iter()
            .filter(is_late)
            .map(|(object, _)| *object)
            .collect()
    }

    /// Whether a recovery without epochs issued `current`, and the checked WAL that ends at `end` is from the site before it. That
    /// recovery did not record where it ended the timeline, and only an upload of its own site would show it.
    pub fn may_end_in_late_upload(&self, end: Lsn, current: Generation) -> bool {
        let last = self.checked.iter().filter(|(object, _)| object.end == end);
        let site = last.map(|(_, origin)| site_of(origin.generation)).max();
        Epoch::of(current) == Epoch::ORIGINAL && site.is_some_and(|site| site < site_of(current))
    }

    fn reject(&mut self, object: WalObject, why: String) {
        self.objects.retain(|other| *other != object);
        self.checked.remove(&object);
        self.rejected.push(why);
    }

    /// The terms that wrote the checked WAL that ends at `end`.
    pub fn terms(&self, end: Lsn) -> Vec<(Term, Lsn)> {
        let last = self.checked.iter().find(|(object, _)| object.end == end);
        last.map(|(_, origin)| origin.terms.clone()).unwrap_or_default()
    }

    /// Paths of the usable objects within `range`, newest first.
    pub fn paths(&self, range: &Range<Lsn>) -> Vec<String> {
        let within = |object: &&WalObject| range.start <= object.begin && object.end <= range.end;
        self.objects
            .iter()
            .rev()
            .filter(within)
            .map(|object| self.archive.path(object))
            .collect()
    }
}
