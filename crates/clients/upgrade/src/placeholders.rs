//! Sparse files that stand for a branch's tables and indexes, and the proof that `pg_upgrade` only linked them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;

use anyhow::ensure;
use lakebed_types::data_directory::{FileKind, RELATION_SEGMENT_BLOCKS, classify, database_directory};
use lakebed_types::{ForkNumber, PAGE_SIZE, PgVersion, RelTag};

use crate::workspace::files_below;

/// The path of a segment, relative to the data directory.
pub(crate) fn segment_path(version: PgVersion, rel: RelTag, segment: u32) -> String {
    let fork = match rel.fork {
        ForkNumber::Main => "",
        ForkNumber::Fsm => "_fsm",
        ForkNumber::Vm => "_vm",
        ForkNumber::Init => "_init",
    };
    let directory = database_directory(version, rel.spcnode, rel.dbnode);
    match segment {
        0 => format!("{directory}/{}{fork}", rel.relnode),
        _ => format!("{directory}/{}{fork}.{segment}", rel.relnode),
    }
}

/// The number and the size in blocks of each segment of a fork. An empty fork has one.
pub(crate) fn segments(blocks: u32) -> impl Iterator<Item = (u32, u32)> {
    let size = move |segment: u32| (blocks - segment * RELATION_SEGMENT_BLOCKS).min(RELATION_SEGMENT_BLOCKS);
    (0..blocks.div_ceil(RELATION_SEGMENT_BLOCKS).max(1)).map(move |segment| (segment, size(segment)))
}

/// The placeholders of a skeleton.
pub(crate) struct Placeholders {
    version: PgVersion,
    blocks: BTreeMap<RelTag, u32>,
}

impl Placeholders {
    /// They have their true sizes, because `pg_upgrade` skips an empty visibility map.
    pub fn create(
        old: &Path,
        version: PgVersion,
        blocks: BTreeMap<RelTag, u32>,
    ) -> anyhow::Result<Placeholders> {
        for (&rel, &size) in &blocks {
            for (segment, size) in segments(size) {
                let file = File::create(old.join(segment_path(version, rel, segment)))?;
                file.set_len(u64::from(size) * PAGE_SIZE as u64)?;
                // Any write or truncation changes this.
                file.set_modified(SystemTime::UNIX_EPOCH)?;
            }
        }
        Ok(Placeholders { version, blocks })
    }

    /// The forks of the upgraded cluster that are whole, untouched placeholders, and the bytes of all its other forks.
    pub fn inherited(
        &self,
        old: &Path,
        new: &Path,
        version: PgVersion,
    ) -> anyhow::Result<(BTreeSet<RelTag>, u64)> {
        let mut by_inode = BTreeMap::new();
        for (&rel, &size) in &self.blocks {
            for (segment, _) in segments(size) {
                let path = segment_path(self.version, rel, segment);
                let file = fs::metadata(old.join(&path))?;
                ensure!(
                    file.mtime() == 0,
                    "the table or index in {path} was modified during pg_upgrade, perhaps by a preloaded library; \
                     remove that library from the settings for the upgrade"
                );
                by_inode.insert(file.ino(), (rel, segment));
            }
        }
        let (mut linked, mut written, mut new_bytes) = (BTreeMap::<RelTag, usize>::new(), BTreeSet::new(), 0);
        for path in files_below(new)? {
            // A tablespace has the directories of both versions.
            if let FileKind::Relation { rel, segment } = classify(&path)
                && path == segment_path(version, rel, segment)
            {
                let file = fs::metadata(new.join(&path))?;
                if let Some(source) = by_inode.get(&file.ino()) {
                    ensure!(
                        *source == (rel, segment),
                        "pg_upgrade has moved {source:?} to {path}"
                    );
                    *linked.entry(rel).or_default() += 1;
                } else {
                    written.insert(rel);
                    new_bytes += file.len();
                }
            }
        }
        for (rel, count) in &linked {
            let is_whole = *count == segments(self.blocks[rel]).count() && !written.contains(rel);
            ensure!(is_whole, "pg_upgrade has linked only a part of {rel:?}");
        }
        Ok((linked.into_keys().collect(), new_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_untouched_fork_under_its_own_name_is_inherited() {
        let rel = RelTag {
            spcnode: 1663,
            dbnode: 5,
            relnode: 20_000,
            fork: ForkNumber::Main,
        };
        let after = |change: fn(&Path) -> std::io::Result<()>| {
            let home = tempfile::tempdir().unwrap();
            let [old, new] = ["old", "new"].map(|name| home.path().join(name));
            for data in [&old, &new] {
                fs::create_dir_all(data.join("base/5")).unwrap();
            }
            let blocks = [(rel, RELATION_SEGMENT_BLOCKS + 1)].into();
            let placeholders = Placeholders::create(&old, PgVersion::V15, blocks).unwrap();
            for path in files_below(&old).unwrap() {
                fs::hard_link(old.join(&path), new.join(&path)).unwrap();
            }
            change(&new.join("base/5")).unwrap();
            placeholders
                .inherited(&old, &new, PgVersion::V18)
                .map_err(|error| error.to_string())
        };
        assert_eq!(
            after(|at| fs::write(at.join("1259"), "new")),
            Ok(([rel].into(), 3))
        );
        for (result, expected) in [
            (
                after(|at| fs::write(at.join("20000.1"), [1; PAGE_SIZE])),
                "modified",
            ),
            (after(|at| fs::remove_file(at.join("20000.1"))), "only a part"),
            (after(|at| fs::write(at.join("20000.2"), "")), "only a part"),
            (
                after(|at| fs::rename(at.join("20000"), at.join("20001"))),
                "moved",
            ),
        ] {
            assert!(result.unwrap_err().contains(expected), "{expected}");
        }
    }
}
