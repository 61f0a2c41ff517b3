//! What a branch has of its parent's catalogue: all of it up to the branch point, where it stands.
//!
//! ```text
//!   branch   own versions     ●────●───►
//!                             │ a question that they do not answer, at no later LSN than the branch point
//!   parent   ●───●──────●─────┴───●────►  later ones are never seen from there
//! ```
//!
//! What is at the branch point never changes: entries come at the end, and [`super::thin`] gives up nothing that is read at a
//! branch point, which a parent keeps before its branch is there. A branch that is detached gets a catalogue of its own to
//! stand on, with everything as of the branch point.
//!
//! **Files are copied**, the newest version of each. They are few, and a file that no WAL carries is stored at the LSN of the last
//! record: one that comes to a parent after its branch may have the branch point's, and is none of the branch's business
//! ([`super::kept_files`]).

use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};

use bytes::Bytes;
use lakebed_types::{Lsn, TimelineId};

use super::kept_files::is_of_branch;
use super::{Catalogue, STATISTICS, Versions, version_at};

/// The prefix of the files in which computes list the pages to prewarm.
const PREWARM_LIST: &str = "pg_stat/lakebed.prewarm";

pub(crate) fn is_prewarm_list(path: &str) -> bool {
    path.starts_with(PREWARM_LIST)
}

fn owned((path, content): (&str, &Bytes)) -> (String, Bytes) {
    (path.to_owned(), content.clone())
}

/// A catalogue that its timeline changes, and that branches look at. Who holds one may ask those below it, never the other way
/// round.
#[derive(Clone, Debug, Default)]
pub struct Shared(Arc<RwLock<Catalogue>>);

impl Shared {
    /// Of this one.
    pub fn new(catalogue: Catalogue) -> Shared {
        Shared(Arc::new(RwLock::new(catalogue)))
    }

    /// Asks it.
    pub fn ask<T>(&self, question: impl FnOnce(&Catalogue) -> T) -> T {
        // A poisoned lock means that a thread panicked in the middle of a change; the data is not trustworthy then.
        question(&self.0.read().expect("the catalogue's lock is poisoned"))
    }

    /// Changes it.
    pub fn change<T>(&self, change: impl FnOnce(&mut Catalogue) -> T) -> T {
        change(&mut self.0.write().expect("the catalogue's lock is poisoned"))
    }
}

/// See the module header.
#[derive(Clone, Debug)]
pub(super) struct Below {
    catalogue: Shared,
    /// The branch point.
    upto: Lsn,
}

impl Below {
    /// The branch point.
    pub fn upto(&self) -> Lsn {
        self.upto
    }

    /// Asks about an LSN, or about the branch point, if that is before it.
    pub fn ask<T>(&self, lsn: Lsn, question: impl FnOnce(&Catalogue, Lsn) -> T) -> T {
        let lsn = lsn.min(self.upto);
        self.catalogue.ask(|catalogue| question(catalogue, lsn))
    }
}

impl Catalogue {
    /// That of `branch`, which begins at `lsn`.
    pub fn of_branch(parent: Shared, lsn: Lsn, branch: TimelineId) -> Catalogue {
        let mut catalogue = Catalogue::default();
        catalogue.files = parent.ask(|parent| parent.files_for(branch, lsn));
        catalogue.versions = catalogue.count();
        catalogue.rest_on(parent, lsn);
        catalogue
    }

    /// That of a branch for which nothing was kept.
    #[cfg(test)]
    pub fn branch(parent: Shared, lsn: Lsn) -> Catalogue {
        Catalogue::of_branch(parent, lsn, TimelineId([9; 16]))
    }

    /// The newest version of each file as of a branch point, or what was kept for this branch.
    fn files_for(&self, branch: TimelineId, lsn: Lsn) -> BTreeMap<String, Versions<Option<Bytes>>> {
        let files = self.files.iter().filter(|(path, _)| !is_of_branch(path));
        let newest = files.filter_map(|(path, versions)| {
            let (version, content) = version_at(versions, lsn)?;
            let content = content.as_ref()?;
            Some((path.clone(), vec![(*version, Some(content.clone()))]))
        });
        let mut files: BTreeMap<_, _> = newest.collect();
        for (_, path, content) in self.kept_for(branch) {
            match content {
                Some(content) => files.insert(path, vec![(lsn, Some(content))]),
                None => files.remove(&path),
            };
        }
        files
    }

    /// The files of a base backup at `lsn`. A list of pages to prewarm is a hint that is valid at any LSN, so the backup gets
    /// the newest one, from the nearest ancestor if this branch has none.
    pub(crate) fn backup_files(&self, lsn: Lsn) -> BTreeMap<String, Bytes> {
        self.files(lsn).map(owned).chain(self.prewarm_list()).collect()
    }

    fn prewarm_list(&self) -> Vec<(String, Bytes)> {
        let statistics = self.files_below(STATISTICS, Lsn::MAX);
        let own: Vec<_> = statistics
            .filter(|(path, _)| is_prewarm_list(path))
            .map(owned)
            .collect();
        match &self.below {
            Some(below) if own.is_empty() => below.catalogue.ask(Catalogue::prewarm_list),
            _ => own,
        }
    }

    /// Has it ask another one for what it has not, as of `lsn`.
    pub fn rest_on(&mut self, catalogue: Shared, lsn: Lsn) {
        let upto = lsn;
        self.below = Some(Below { catalogue, upto });
    }

    /// Asks what is below, if there is something, at no later LSN than the branch point.
    pub(super) fn ask_below<T>(&self, lsn: Lsn, question: impl FnOnce(&Catalogue, Lsn) -> T) -> Option<T> {
        self.below.as_ref().map(|below| below.ask(lsn, question))
    }
}

#[cfg(test)]
#[path = "below_tests.rs"]
mod tests;
