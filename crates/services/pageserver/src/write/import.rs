//! The first images of a timeline: what `initdb` made, or a cluster that was shut down cleanly.
//!
//! Every page becomes an image at L0, the end of the shutdown checkpoint; a page of zeros needs none. Each shard keeps
//! its own pages, shard 0 also sizes, files, places of tablespaces and the control state. Images go into a memory table, and
//! whenever that is full it becomes a layer, all of the same LSN: so memory does not grow with the cluster.
//!
//! **A base backup of a running server** ([`Running`]) is made of pages of different moments, some of them torn. Its
//! pages become images at the LSN where the backup's checkpoint begins to replay, although some are newer: the server
//! wrote a full image of each page before its first change after that LSN (it does during every backup), so replay to
//! the backup's end repairs what is newer or torn, as Postgres recovery does. Before that end nothing is read.

pub(crate) mod branch;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use lakebed_ingest::ControlState;
use lakebed_layer::{Memtable, SpareMemory, ValueKind};
use lakebed_redo::{checksum, page};
use lakebed_types::data_directory::RELATION_SEGMENT_BLOCKS;
use lakebed_types::data_directory::tablespace_directory;
use lakebed_types::{ForkNumber, Lsn, PAGE_SIZE, PageKey, PgVersion, RelTag, ShardIdentity};
use lakebed_wal::boot::first_record_position;
use lakebed_wal::control::{ControlError, ControlFile};
use lakebed_wal::page::WalFormat;
use lakebed_wal::stream::WalDecoder;

use crate::catalogue::Entry;
use crate::storage::manifest::Cluster;
use crate::timeline::{Changes, TimelineError, empty_table};
use crate::write::data_directory::{DataDirectoryError, Item, visit_spool};
use crate::write::spool_cipher::SpoolCipher;

/// Path of the control file, relative to the data directory.
pub const CONTROL_FILE: &str = "global/pg_control";

/// Why a data directory cannot become a timeline.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// A file is odd or unreadable.
    #[error(transparent)]
    Directory(#[from] DataDirectoryError),
    /// The operating system refused.
    #[error("{path}: {source}")]
    Io {
        /// File or directory.
        path: PathBuf,
        /// What the operating system said.
        source: std::io::Error,
    },
    /// The control file does not decode.
    #[error("global/pg_control: {0}")]
    Control(#[from] ControlError),
    /// The cluster is not one that the tier can take over.
    #[error("the cluster cannot be imported: {0}")]
    Unsuitable(&'static str),
    /// A portion of it could not be stored.
    #[error(transparent)]
    Store(#[from] TimelineError),
}

/// Which WAL makes a base backup of a running server consistent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Running {
    /// Record boundary at which replay begins. The backup's control file holds the checkpoint whose redo LSN this is.
    pub start: Lsn,
    /// Start of the record that ends there.
    pub last_record_start: Lsn,
    /// End of the backup.
    pub consistent: Lsn,
}

/// What comes with the files of a data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Circumstances {
    /// Set for a base backup of a running server.
    pub running: Option<Running>,
    /// Tablespaces by oid, with the place that each had on its server; empty for one inside of the data directory
    /// (`allow_in_place_tablespaces`).
    pub tablespaces: BTreeMap<u32, Bytes>,
}

/// A data directory that can become a timeline.
#[derive(Debug)]
pub struct Import {
    /// Whose WAL it is.
    pub cluster: Cluster,
    /// L0: end of the shutdown checkpoint, first LSN of the timeline.
    pub start: Lsn,
    /// Start of that checkpoint record: `xl_prev` of the next one.
    pub last_record_start: Lsn,
    /// First LSN that may be read.
    pub consistent: Lsn,
    /// Sizes of the forks whose pages are stored already, and are not in the directory.
    pub(crate) streamed_sizes: BTreeMap<RelTag, u32>,
    root: PathBuf,
    cipher: Arc<SpoolCipher>,
    shard: ShardIdentity,
    circumstances: Circumstances,
    control: ControlFile,
}

impl Import {
    /// Looks at the control file of a data directory: of a cluster that was shut down, or a base backup of a running
    /// one.
    ///
    /// # Errors
    /// See [`ImportError`].
    pub fn open(
        root: &Path,
        shard: ShardIdentity,
        circumstances: Circumstances,
    ) -> Result<Import, ImportError> {
        Import::open_spool(root, Arc::default(), shard, circumstances)
    }

    /// As [`Import::open`], for files that were written through `cipher`.
    pub(crate) fn open_spool(
        root: &Path,
        cipher: Arc<SpoolCipher>,
        shard: ShardIdentity,
        circumstances: Circumstances,
    ) -> Result<Import, ImportError> {
        let control_path = root.join(CONTROL_FILE);
        let read = cipher.read(&control_path).map_err(|source| ImportError::Io {
            path: control_path,
            source,
        })?;
        let control = ControlFile::decode(&read)?;
        let (last_record_start, start, consistent) = match circumstances.running {
            Some(running) => {
                check_positions(&control, &running)?;
                (running.last_record_start, running.start, running.consistent)
            }
            None if !control.is_shut_down() => {
                return Err(ImportError::Unsuitable("it was not shut down cleanly"));
            }
            None => {
                let (last_record_start, start) = shutdown_checkpoint(root, &cipher, &control)?;
                (last_record_start, start, start)
            }
        };
        Ok(Import {
            cluster: Cluster {
                system_identifier: control.system_identifier(),
                postgres_major: control.version(),
                wal_segment_bytes: control.segment_bytes(),
                data_checksums: control.has_data_checksums(),
            },
            start,
            last_record_start,
            consistent,
            streamed_sizes: BTreeMap::new(),
            root: root.to_owned(),
            cipher,
            shard,
            circumstances,
            control,
        })
    }

    /// Reads every file. Images go to `store` as soon as they take `portion_bytes`, so that no more is in memory,
    /// whatever the cluster's size; it gives back memory for the next ones. The last images are returned, with everything that
    /// is no page. All of it is as of the start.
    ///
    /// # Errors
    /// See [`ImportError`].
    pub fn read(
        &self,
        portion_bytes: usize,
        store: &mut impl FnMut(Memtable) -> Result<SpareMemory, TimelineError>,
    ) -> Result<(Memtable, Changes), ImportError> {
        self.read_from(None, portion_bytes, store)
    }

    /// As [`Import::read`]. The portions of a [`branch`] have consecutive LSNs from `portion_lsn` on.
    fn read_from(
        &self,
        portion_lsn: Option<Lsn>,
        portion_bytes: usize,
        store: &mut impl FnMut(Memtable) -> Result<SpareMemory, TimelineError>,
    ) -> Result<(Memtable, Changes), ImportError> {
        let mut reading = Reading {
            portion_lsn,
            import: self,
            images: empty_table(),
            changes: Changes::default(),
            segment_ends: self.streamed_sizes.clone().into_iter().collect(),
        };
        visit_spool(&self.root, &self.cipher, &mut |item| {
            reading.take(item)?;
            if reading.images.bytes() >= portion_bytes && reading.portion_lsn < Some(self.last_record_start) {
                reading.portion_lsn = reading.portion_lsn.map(|lsn| Lsn(lsn.0 + 1));
                let full = std::mem::replace(&mut reading.images, empty_table());
                reading.images.replace_spare(store(full)?);
            }
            Ok::<(), ImportError>(())
        })?;
        let changes = reading.rest();
        Ok((reading.images, changes))
    }
}

/// Verifies the checksum of a relation's page. One that changed after `backup_start` may be torn, and has a full image in the WAL.
pub(crate) fn check_page(
    cluster: Cluster,
    backup_start: Option<Lsn>,
    key: PageKey,
    bytes: &[u8; PAGE_SIZE],
) -> Result<(), ImportError> {
    if let PageKey::Rel { block, .. } = key
        && cluster.data_checksums
        && backup_start.is_none_or(|start| page::lsn(bytes) <= start)
        && !checksum::is_right(bytes, block)
    {
        return Err(DataDirectoryError::Checksum { key }.into());
    }
    Ok(())
}

/// Postgres 19 gives unlogged B-trees fake LSNs, which they do not need to keep. A compute would take one beyond the `end` of the
/// cluster's WAL for that of a logged change; see [`lakebed_wal::control::HIGH_UNLOGGED_LSN`].
fn without_fake_lsn(end: Lsn, key: PageKey, bytes: &[u8; PAGE_SIZE]) -> Option<Box<[u8; PAGE_SIZE]>> {
    let PageKey::Rel { rel, block } = key else {
        return None;
    };
    (rel.fork == ForkNumber::Main && page::lsn(bytes) > end && page::btree_cycle(bytes).is_some()).then(
        || {
            let mut changed = Box::new(*bytes);
            page::set_lsn(&mut changed, Lsn(0));
            checksum::update(bytes, &mut changed, block);
            changed
        },
    )
}

/// An import under way.
struct Reading<'a> {
    import: &'a Import,
    /// The LSN of the images, if this is a branch.
    portion_lsn: Option<Lsn>,
    /// Those that are not stored yet.
    images: Memtable,
    /// What is no page.
    changes: Changes,
    /// The block after the last of each segment.
    segment_ends: BTreeSet<(RelTag, u32)>,
}

impl Reading<'_> {
    fn take(&mut self, item: Item<'_>) -> Result<(), ImportError> {
        let keeps = self.import.shard.keeps_catalogue();
        match item {
            Item::Page(key, bytes) => {
                let backup_start = self.import.circumstances.running.map(|running| running.start);
                check_page(self.import.cluster, backup_start, key, bytes)?;
                if let (PageKey::Slru { kind, page }, true) = (key, keeps) {
                    self.entry(Entry::SlruPage(kind, page, true));
                }
                let hides_parent = self.portion_lsn.is_some() && matches!(key, PageKey::Slru { .. });
                if self.import.shard.owns(&key) && (hides_parent || *bytes != [0; PAGE_SIZE]) {
                    let lsn = self.portion_lsn.unwrap_or(self.import.start);
                    let has_fakes =
                        backup_start.is_none() && self.import.cluster.postgres_major > PgVersion::V18;
                    let changed = has_fakes
                        .then(|| without_fake_lsn(self.import.start, key, bytes))
                        .flatten();
                    let taken =
                        self.images
                            .push(key, lsn, ValueKind::Image, changed.as_deref().unwrap_or(bytes));
                    taken.map_err(|error| TimelineError::Internal(error.to_string()))?;
                }
            }
            Item::Fork { rel, blocks } => {
                self.segment_ends.insert((rel, blocks));
            }
            Item::File(path, content) => {
                if keeps {
                    let content = Bytes::copy_from_slice(content);
                    self.entry(Entry::File(path.to_owned(), Some(content)));
                }
            }
            Item::Directory(_) => {}
        }
        Ok(())
    }

    fn entry(&mut self, entry: Entry) {
        self.changes.entries.push((self.import.start, entry));
    }

    /// Everything but images.
    fn rest(&mut self) -> Changes {
        if self.import.shard.keeps_catalogue() {
            let mut sizes = BTreeMap::new();
            for (rel, end) in std::mem::take(&mut self.segment_ends) {
                let size: &mut u32 = sizes.entry(rel).or_default();
                // Postgres stops at the first segment that is not full. In a base backup, the WAL may yet fill that one.
                let first = end.saturating_sub(1) / RELATION_SEGMENT_BLOCKS * RELATION_SEGMENT_BLOCKS;
                if first == *size || self.import.circumstances.running.is_some() {
                    *size = end;
                } else {
                    tracing::warn!(%rel, first, "ignoring a segment that follows a short one, as Postgres does");
                }
            }
            for (rel, blocks) in sizes {
                self.entry(Entry::Size(rel, blocks));
            }
            for (oid, place) in &self.import.circumstances.tablespaces {
                self.entry(Entry::File(tablespace_directory(*oid), Some(place.clone())));
            }
            let control = ControlState::from_whole_checkpoint(&self.import.control.whole_checkpoint());
            self.changes.control(self.import.start, &control);
        }
        std::mem::take(&mut self.changes)
    }
}

/// Whether what the sender says of a base backup fits its control file.
fn check_positions(control: &ControlFile, running: &Running) -> Result<(), ImportError> {
    let redo = control.checkpoint().redo;
    let fits = running.last_record_start < running.start
        && first_record_position(running.start, control.segment_bytes()) == redo
        && running.consistent > redo;
    match fits {
        true => Ok(()),
        false => Err(ImportError::Unsuitable(
            "the LSNs of the base backup do not match the checkpoint in its control file",
        )),
    }
}

/// Start and end of the last checkpoint record, read from the directory's own WAL.
fn shutdown_checkpoint(
    root: &Path,
    cipher: &SpoolCipher,
    control: &ControlFile,
) -> Result<(Lsn, Lsn), ImportError> {
    let start = control.checkpoint_lsn();
    let segment = u64::from(control.segment_bytes());
    let format = WalFormat {
        version: control.version(),
        timeline: control.checkpoint().timeline,
        system_identifier: control.system_identifier(),
        segment_bytes: control.segment_bytes(),
    };
    let mut decoder = WalDecoder::new(format, start, Lsn(0));
    for number in start.0 / segment..=start.0 / segment + 1 {
        let path = root.join("pg_wal").join(format.segment_file_name(number));
        let bytes = cipher
            .read(&path)
            .map_err(|source| ImportError::Io { path, source })?;
        let skip = if number == start.0 / segment {
            (start.0 % segment) as usize
        } else {
            0
        };
        decoder.feed(bytes.get(skip..).unwrap_or_default());
        match decoder.next_raw() {
            Ok(Some(record)) => return Ok((start, record.end)),
            Ok(None) => {}
            Err(_) => break,
        }
    }
    Err(ImportError::Unsuitable(
        "its WAL does not hold the checkpoint that its control file names",
    ))
}
