//! Ingest's side of a timeline: changes enter the active memtable, which is frozen for a flush.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lakebed_layer::{Memtable, SpareMemory, Unflushed};
use lakebed_redo::PageBytes;
use lakebed_types::{Lsn, PageKey};
use tokio::sync::watch;

use super::image::Added;
use super::{Changes, Common, NotTaken, TimelineError, empty_table};
use crate::catalogue::Encoded;
use crate::catalogue::below::is_prewarm_list;

/// Whether ingest has ever stopped in this process. Until then, a health check need not visit the timelines.
pub(crate) static ANY_STOPPED: AtomicBool = AtomicBool::new(false);

/// The changes that are in no layer yet.
#[derive(Debug)]
pub(super) struct Memtables {
    active: Memtable,
    /// The active table has more than images that reads can create again.
    has_changes: bool,
    /// Values that are not in the active table are at or before this LSN.
    begin: Lsn,
    /// Catalogue entries that belong with the active table.
    pending: Encoded,
    frozen: Option<Frozen>,
    /// Paths of the auxiliary files among the pending entries.
    pending_files: BTreeSet<String>,
    /// The same for the frozen entries.
    frozen_files: BTreeSet<String>,
    /// A batch was refused or applied in part, so nothing more may be stored.
    broken: bool,
    /// Another shard is about to take over, so auxiliary files are refused.
    retired: bool,
    /// Why ingest stopped.
    stopped: Option<String>,
}

/// The input of one flush. After a failure, the next flush stores it again.
#[derive(Clone, Debug)]
pub(super) struct Frozen {
    pub table: Arc<Memtable>,
    pub entries: Arc<Encoded>,
    pub last: Lsn,
}

impl Memtables {
    pub fn new(begin: Lsn) -> Memtables {
        Memtables {
            active: empty_table(),
            has_changes: false,
            begin,
            pending: Encoded::default(),
            frozen: None,
            pending_files: BTreeSet::new(),
            frozen_files: BTreeSet::new(),
            broken: false,
            retired: false,
            stopped: None,
        }
    }

    pub fn active(&self) -> &Memtable {
        &self.active
    }

    pub fn frozen(&self) -> Option<&Memtable> {
        self.frozen.as_ref().map(|frozen| &*frozen.table)
    }

    /// Drops the frozen table, whose values are in committed layers now.
    pub fn drop_frozen(&mut self) {
        self.frozen = None;
        self.frozen_files.clear();
    }

    pub fn note_file(&mut self, path: &str) {
        self.pending_files.insert(path.to_owned());
    }

    /// Whether a change of this auxiliary file is in no layer yet.
    pub fn has_file(&self, path: &str) -> bool {
        self.pending_files.contains(path) || self.frozen_files.contains(path)
    }

    pub fn bytes(&self) -> usize {
        self.active.bytes() + self.active.spare_bytes() + self.frozen().map_or(0, Memtable::bytes)
    }

    /// As [`Memtables::bytes`], with the catalogue entries.
    pub fn buffered_bytes(&self) -> usize {
        self.bytes() + self.pending.bytes() + self.frozen.as_ref().map_or(0, |frozen| frozen.entries.bytes())
    }

    pub fn retire(&mut self) {
        self.retired = true;
    }

    /// The entries of the next flush, for adding one that no WAL carries.
    pub fn pending_entries(&mut self) -> Result<&mut Encoded, NotTaken> {
        (!self.retired)
            .then_some(&mut self.pending)
            .ok_or(NotTaken::Retired)
    }
}

/// Fills and freezes the memtables.
#[derive(Debug)]
pub(super) struct Writer {
    common: Arc<Common>,
    last_record: watch::Sender<Lsn>,
}

impl Writer {
    pub fn new(common: &Arc<Common>, last_record: Lsn) -> Arc<Self> {
        Arc::new(Writer {
            common: common.clone(),
            last_record: watch::Sender::new(last_record),
        })
    }

    fn change<T>(&self, change: impl FnOnce(&mut Memtables) -> T) -> T {
        self.common.write(|state| change(&mut state.memtables))
    }

    pub fn last_record(&self) -> Lsn {
        *self.last_record.borrow()
    }

    pub fn watch_last_record(&self) -> watch::Receiver<Lsn> {
        self.last_record.subscribe()
    }

    pub fn stopped(&self) -> Option<String> {
        self.common.read(|state| state.memtables.stopped.clone())
    }

    pub fn stop(&self, reason: String) {
        ANY_STOPPED.store(true, Ordering::SeqCst);
        self.change(|tables| tables.stopped.get_or_insert(reason).clone());
    }

    pub fn publish_first(&self, images: Memtable, mut changes: Changes, end: Lsn) {
        self.change(|tables| {
            debug_assert!(tables.active.is_empty(), "a timeline begins once");
            (tables.active, tables.has_changes) = (images, true);
        });
        self.publish(&mut changes, end);
    }

    /// Makes `changes` visible and advances the last record to `end`. Empties `changes` and keeps their memory.
    pub fn publish(&self, changes: &mut Changes, end: Lsn) {
        self.change(|tables| {
            let last = self.last_record();
            tables.has_changes |= !changes.is_empty();
            let stored = match end >= last {
                true => changes
                    .store(&mut tables.active)
                    .map_err(|error| error.to_string()),
                false => Err(format!("changes end at {end}, before the last record at {last}")),
            };
            if let Err(reason) = stored {
                // A part of the batch may be in the table. Reads do not see it, and it must not be stored.
                tables.broken = true;
                tables.stopped.get_or_insert(reason);
                ANY_STOPPED.store(true, Ordering::SeqCst);
            }
            if tables.broken {
                return;
            }
            if !changes.entries.is_empty() {
                self.common
                    .catalogue
                    .change(|catalogue| catalogue.add_all(&changes.entries));
                for (lsn, entry) in &changes.entries {
                    tables.pending.add(*lsn, entry);
                }
            }
            // Inside the lock, so that a flush sees values and LSN together.
            self.last_record.send_replace(end);
        });
        changes.clear();
    }

    /// Freezes the active table, unless a failed flush left a frozen one. `flushed` is `None` before the first manifest.
    pub fn freeze(&self, flushed: Option<Lsn>) -> Result<Frozen, TimelineError> {
        let (frozen, lsns) = self.change(|tables| {
            if tables.broken {
                let reason = tables.stopped.clone().unwrap_or_default();
                return Err(TimelineError::Internal(reason));
            }
            let frozen = tables.frozen.take().unwrap_or_else(|| {
                // Without a new record the table holds only images, and their layer would have no LSN range.
                let only_images = flushed == Some(self.last_record());
                let mut table = empty_table();
                if !only_images {
                    // Spare memory stays with the active table.
                    table.replace_spare(tables.active.replace_spare(SpareMemory::default()));
                    std::mem::swap(&mut table, &mut tables.active);
                    tables.has_changes = false;
                }
                tables.frozen_files = std::mem::take(&mut tables.pending_files);
                Frozen {
                    table: Arc::new(table),
                    entries: Arc::new(std::mem::take(&mut tables.pending)),
                    last: self.last_record(),
                }
            });
            let lsns = [
                flushed.unwrap_or_default(),
                tables.begin,
                frozen.last,
                self.last_record(),
            ];
            tables.begin = frozen.last;
            tables.frozen = Some(frozen.clone());
            Ok((frozen, lsns))
        })?;
        // Outside the lock, whose poisoning would spread to other tenants.
        assert!(lsns.is_sorted(), "a flush's LSNs are out of order: {lsns:?}");
        Ok(frozen)
    }

    /// Keeps a full table's memory for the next one, which will probably fill too. Any other flush frees it, so an idle
    /// timeline keeps none.
    pub fn keep_memory(&self, flushed: Option<Memtable>) {
        let most = self.common.thresholds.flush_bytes;
        let spare = match flushed {
            Some(table) if table.bytes() >= most => table.into_spare(most),
            _ => SpareMemory::default(),
        };
        // Given back to the system outside of the lock.
        let before = self.change(|tables| tables.active.replace_spare(spare));
        drop(before);
    }

    pub fn release_memory(&self) {
        // Freed outside of the lock.
        let _released = self.change(|tables| {
            let spare = tables.active.replace_spare(SpareMemory::default());
            let images = (!tables.has_changes).then(|| std::mem::replace(&mut tables.active, empty_table()));
            (spare, images)
        });
    }

    /// Whether the memtables have nothing but page images, and ingest has not stopped.
    pub fn is_flushed(&self, flushed: Lsn) -> bool {
        self.common.read(|state| {
            let tables = &state.memtables;
            self.last_record() == flushed
                && !tables.has_changes
                && tables.pending.is_empty()
                && tables.frozen.is_none()
                && tables.stopped.is_none()
        })
    }

    pub fn unflushed(&self, flushed: Lsn) -> Unflushed {
        self.common.read(|state| {
            let (tables, last) = (&state.memtables, self.last_record());
            let segment = |lsn: Lsn| {
                lsn.0
                    .checked_div(self.common.identity.cluster.wal_segment_bytes.into())
            };
            let has_wal = last > flushed;
            let mut unflushed = Unflushed::default();
            unflushed.table_bytes = tables.active.bytes() as u64;
            unflushed.wal_bytes = last.0.saturating_sub(flushed.0);
            unflushed.spans_segments = segment(last) > segment(flushed);
            unflushed.awaited = (has_wal && self.common.flush_schedule.requested() > flushed)
                || tables.pending_files.iter().any(|path| !(has_wal && is_prewarm_list(path)))
                || tables.active.spare_bytes() > 0
                // Another task's flush may fail.
                || tables.frozen.is_some();
            unflushed
        })
    }

    /// Adds an image that was built at `newest`, of a page whose last change is at `changed`. See [`super::image`].
    pub fn insert_image(
        &self,
        key: &PageKey,
        page: &PageBytes,
        changed: Lsn,
        newest: Lsn,
    ) -> Result<Added, TimelineError> {
        self.change(|tables| {
            if tables.begin > newest || tables.broken {
                return Ok(Added::Late);
            }
            if tables.active.bytes() >= self.common.thresholds.flush_bytes
                || !self.common.account.has_spare_room()
            {
                return Ok(Added::NoRoom);
            }
            let added = tables
                .active
                .insert_image(key, changed.max(tables.begin), &page[..]);
            added.map_err(|error| TimelineError::Internal(error.to_string()))?;
            Ok(Added::Yes)
        })
    }
}
