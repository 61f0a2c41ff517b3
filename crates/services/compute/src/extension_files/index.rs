//! Which extension files are kept. The decision is stored with them, as JSON in [`INDEX_FILE`], together with what the
//! tier cannot represent: empty directories and execute permissions.

use std::collections::BTreeSet;

use anyhow::ensure;
use lakebed_pghost::extension_files::{Origin, origin};
use lakebed_types::data_directory::is_inside;
use serde::{Deserialize, Serialize};

use super::scan::{Entry, Listing};

pub(super) const INDEX_FILE: &str = "lakebed.files";
const VERSION: u32 = 1;
/// A pageserver has every version of these files in memory for the retention period.
const MAX_BYTES: u64 = 8 << 20;
/// Of those in `pg_stat` it has only the latest.
const MAX_STATISTICS_BYTES: u64 = 63 << 20;
const MAX_ENTRIES: usize = 1000;
/// Paths in one notice.
const MAX_NAMED: usize = 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Index {
    /// Without imported files that no compute has changed.
    pub files: BTreeSet<String>,
    pub executable: BTreeSet<String>,
    pub directories: BTreeSet<String>,
    /// Path and reason of the first entries that are not kept.
    omitted: Vec<(String, String)>,
    omitted_count: usize,
}

impl Index {
    /// Files that are kept already come first, so that a new file never displaces one. Then smaller files come first.
    pub fn next(&self, listing: &Listing, is_imported: impl Fn(&str, Entry) -> bool) -> Index {
        let mut entries: Vec<_> = listing.entries.iter().collect();
        entries.sort_by_key(|(path, entry)| match entry {
            Entry::File(stamp) => (!self.files.contains(*path), stamp.bytes),
            _ => (!self.directories.contains(*path), 0),
        });
        let mut next = Index {
            omitted_count: listing.unlisted,
            ..Index::default()
        };
        let executable = listing
            .unreferenced
            .iter()
            .filter(|(_, stamp)| stamp.is_executable);
        next.executable.extend(executable.map(|(path, _)| path.clone()));
        let mut budgets = [
            (MAX_BYTES, "over the total of 8 MiB"),
            (MAX_STATISTICS_BYTES, "over the total of 63 MiB in pg_stat"),
        ];
        for (path, entry) in entries {
            let (room, exceeded) = &mut budgets[usize::from(path.starts_with("pg_stat/"))];
            match entry {
                Entry::File(stamp) if is_imported(path, *entry) => {
                    next.executable.extend(stamp.is_executable.then(|| path.clone()));
                }
                Entry::Refused(reason) => next.omit(path, reason),
                _ if next.files.len() + next.directories.len() == MAX_ENTRIES => {
                    next.omit(path, "over the limit of 1000 files");
                }
                Entry::EmptyDirectory => drop(next.directories.insert(path.clone())),
                Entry::File(stamp) if stamp.bytes > *room => next.omit(path, exceeded),
                Entry::File(stamp) => {
                    *room -= stamp.bytes;
                    next.files.insert(path.clone());
                    next.executable.extend(stamp.is_executable.then(|| path.clone()));
                }
            }
        }
        next
    }

    pub fn omit(&mut self, path: &str, reason: &str) {
        self.files.remove(path);
        self.omitted_count += 1;
        if self.omitted.len() < MAX_NAMED {
            self.omitted.push((path.to_owned(), reason.to_owned()));
        }
    }

    /// The entries that are not kept, for a notice.
    pub fn omissions(&self) -> Option<String> {
        let named = self
            .omitted
            .iter()
            .map(|(path, reason)| format!("{path:?} ({})", reason.escape_debug()));
        enumerate(named, self.omitted_count)
    }

    /// A branch without extension files has no index.
    pub fn encode(&self) -> Option<Vec<u8>> {
        let mut value = serde_json::json!(self);
        value["version"] = VERSION.into();
        (*self != Index::default()).then(|| value.to_string().into_bytes())
    }

    pub fn decode(bytes: &[u8]) -> anyhow::Result<Index> {
        let value: serde_json::Value = serde_json::from_slice(bytes)?;
        ensure!(value["version"] == VERSION, "it is of a newer release");
        let index: Index = serde_json::from_value(value)?;
        for path in index
            .files
            .iter()
            .chain(&index.executable)
            .chain(&index.directories)
        {
            ensure!(
                is_inside(path) && origin(path) == Origin::Extension,
                "it has the invalid path {path:?}"
            );
        }
        Ok(index)
    }
}

/// Paths for a notice; `None` if there are none.
pub(super) fn named<'a>(paths: impl Iterator<Item = &'a String> + Clone) -> Option<String> {
    enumerate(paths.clone().map(|path| format!("{path:?}")), paths.count())
}

fn enumerate(items: impl Iterator<Item = String>, count: usize) -> Option<String> {
    let mut items: Vec<_> = items.take(MAX_NAMED).collect();
    if count > items.len() {
        items.push(format!("{} more", count - items.len()));
    }
    (count > 0).then(|| items.join(", "))
}

#[cfg(test)]
mod tests {
    use super::super::scan::Stamp;
    use super::*;

    fn listing(files: impl IntoIterator<Item = (impl ToString, u64)>) -> Listing {
        let file = |bytes| {
            Entry::File(Stamp {
                bytes,
                ..Stamp::default()
            })
        };
        Listing {
            entries: files
                .into_iter()
                .map(|(path, bytes)| (path.to_string(), file(bytes)))
                .collect(),
            ..Listing::default()
        }
    }

    #[test]
    fn limits_spare_kept_and_imported_files() {
        let first = Index::default().next(&listing([("old", MAX_BYTES)]), |_, _| false);
        let files = [
            ("old", MAX_BYTES - 1),
            ("a", 2),
            ("b", 1),
            ("imported", 1),
            ("pg_stat/s", MAX_BYTES),
        ];
        let second = first.next(&listing(files), |path, _| path == "imported");
        assert_eq!(Vec::from_iter(&second.files), ["b", "old", "pg_stat/s"]);
        assert_eq!(second.omissions().unwrap(), "\"a\" (over the total of 8 MiB)");
        let many = first.next(&listing((0..1015).map(|name| (name, 0))), |_, _| false);
        assert_eq!(many.files.len(), MAX_ENTRIES);
        assert!(many.omissions().unwrap().ends_with("1000 files), 5 more"));
    }

    #[test]
    fn the_stored_form_is_frozen_and_checked() {
        let golden = include_str!("../../../../../tests/fixtures/extension-files-1.json");
        let encoded = Index::decode(golden.as_bytes()).unwrap().encode().unwrap();
        let json = |bytes| serde_json::from_slice::<serde_json::Value>(bytes).unwrap();
        assert_eq!(json(&encoded), json(golden.as_bytes()));
        for (valid, invalid) in [
            ("spool", "../spool"),
            ("spool", "standby.signal"),
            ("\"version\":1", "\"version\":2"),
        ] {
            assert!(
                Index::decode(golden.replace(valid, invalid).as_bytes()).is_err(),
                "{invalid}"
            );
        }
    }
}
