//! What is in memory becomes layers.

use std::sync::Arc;

use bytes::Bytes;
use lakebed_layer::format::{Codec, LayerWriter};
use lakebed_layer::{Chain, Edit, LayerDesc, LayerKind, Memtable, SpareMemory, TablePage, ValueKind};
use lakebed_redo::PageBytes;
use lakebed_types::Lsn;
use tracing::Instrument;

use super::commit::{Commits, blocking};
use super::read::Cost;
use super::{Layers, Timeline, TimelineError, empty_table};
use crate::catalogue::Encoded;
use crate::read::reconstruct;
use crate::storage::layer_handle::LayerHandle;
use crate::storage::layer_store::{LayerSink, LayerStoreError};

/// What one flush stores. After a failure the next flush stores the same again.
#[derive(Clone, Debug)]
pub(super) struct Frozen {
    pub table: Arc<Memtable>,
    /// Catalogue entries that came with it.
    entries: Arc<Encoded>,
    last: Lsn,
}

impl Timeline {
    /// Whether enough is in memory for a flush.
    pub fn wants_flush(&self) -> bool {
        self.read(|state| state.active.bytes() >= self.thresholds.flush_bytes)
    }

    /// Returns when a file has changed since the last call. That does not move the last record, but needs a flush.
    pub(crate) async fn file_changed(&self) {
        self.file_news.notified().await;
    }

    /// Moves what is in memory into layers, and those to object storage. Returns when the manifest is stored. A
    /// timeline that is not stored yet is stored by its first flush, also when there is nothing in memory.
    ///
    /// # Errors
    /// See [`TimelineError`]. Nothing is lost: what was in memory stays readable, and the next flush tries again.
    pub async fn flush(self: &Arc<Self>) -> Result<(), TimelineError> {
        let mut commits = self.commits.clone().lock_owned().await;
        let timeline = self.clone();
        let flush = async move {
            // What an earlier attempt left is without what came since.
            if timeline.read(|state| state.frozen.is_some()) {
                timeline.flush_frozen(&mut commits).await?;
            }
            timeline.flush_frozen(&mut commits).await
        };
        // To its end, also when who asked for it goes away: nobody else knows of the files that it has written.
        let done = tokio::spawn(flush.in_current_span()).await;
        done.map_err(|error| TimelineError::Internal(format!("a flush: {error}")))?
    }

    /// Stores what an earlier attempt left; if there is nothing of that, what is in memory.
    async fn flush_frozen(self: &Arc<Self>, commits: &mut Commits) -> Result<(), TimelineError> {
        self.check_owner(commits)?;
        let first = self.disk_consistent();
        let Frozen { table, entries, last } = self.freeze(commits.stored())?;
        if commits.stored() && table.is_empty() && entries.is_empty() && last == first {
            self.write(|state| state.frozen = None);
            self.keep_memory(None);
            return Ok(());
        }
        let new = if table.is_empty() && entries.is_empty() {
            Vec::new()
        } else {
            let (timeline, table) = (self.clone(), table.clone());
            let write = move || timeline.write_layers(&table, &entries, (first, last));
            blocking("a flush", write).await?
        };
        let edit = (!new.is_empty()).then(|| Edit::Flush(new.clone()));
        let stored = self.commit(commits, edit, &new, last, |state| state.frozen = None);
        if let Err(error) = stored.await {
            // The next attempt writes its own.
            self.remove_new(&new);
            return Err(error);
        }
        self.disk_consistent.send_replace(last);
        self.keep_memory(Arc::into_inner(table));
        Ok(())
    }

    /// Keeps memory of a table that was flushed because it was full, for the next one: it is probably full soon. Any other
    /// flush lets go what was kept, and there is one now and then, so a timeline at rest keeps nothing.
    fn keep_memory(&self, flushed: Option<Memtable>) {
        let most = self.thresholds.flush_bytes;
        let spare = match flushed {
            Some(table) if table.bytes() >= most => table.into_spare(most),
            _ => SpareMemory::default(),
        };
        // Given back to the system outside of the lock.
        let before = self.write(|state| state.active.replace_spare(spare));
        drop(before);
    }

    /// What there is to flush: what the last attempt did not store, or what is in memory now.
    fn freeze(&self, stored: bool) -> Result<Frozen, TimelineError> {
        self.write(|state| {
            if state.broken {
                let reason = state.stopped.clone().unwrap_or_default();
                return Err(TimelineError::Internal(reason));
            }
            let frozen = state.frozen.take().unwrap_or_else(|| {
                // When no record came, what may be in memory are images, and a layer of nothing else has no LSNs of its own.
                let only_images = stored && self.last_record() == self.disk_consistent();
                let mut table = empty_table();
                if !only_images {
                    // Memory that is left of earlier tables is for the one that is filled from now on.
                    table.replace_spare(state.active.replace_spare(SpareMemory::default()));
                    std::mem::swap(&mut table, &mut state.active);
                }
                Frozen {
                    table: Arc::new(table),
                    entries: Arc::new(std::mem::take(&mut state.pending)),
                    last: self.last_record(),
                }
            });
            state.begin = frozen.last;
            state.frozen = Some(frozen.clone());
            Ok(frozen)
        })
    }

    /// Stores images of an import, all at the start, as a layer of its own. Nobody sees it before the first
    /// [`Timeline::flush`] has stored the manifest that names it. Gives back what the next images can use of their memory.
    ///
    /// # Errors
    /// See [`TimelineError`].
    pub async fn store_portion(self: &Arc<Self>, images: Memtable) -> Result<SpareMemory, TimelineError> {
        let _one = self.commits.lock().await;
        let (timeline, start) = (self.clone(), self.identity.start);
        let write = move || {
            let new = timeline.write_layers(&images, &Encoded::default(), (start, start))?;
            Ok((new, images.into_spare(usize::MAX)))
        };
        let (new, spare) = blocking("an import", write).await?;
        let layers = self.read(|state| state.layers.clone());
        let (map, _) = layers.map.apply(&Edit::Flush(new.clone()))?;
        let mut open = layers.open.clone();
        for desc in &new {
            self.files.upload(desc).await?;
            open.insert(desc.id, LayerHandle::of_new(desc, &self.files)?);
        }
        let map = Arc::new(map);
        self.write(|state| state.layers = Arc::new(Layers { map, open }));
        Ok(spare)
    }

    /// Writes what is in memory to local disk: a layer of level 0, and one of the catalogue.
    fn write_layers(
        self: &Arc<Self>,
        table: &Memtable,
        entries: &Encoded,
        lsns: (Lsn, Lsn),
    ) -> Result<Vec<LayerDesc>, TimelineError> {
        let (mut new, mut gives_images) = (Vec::new(), true);
        if !table.is_empty() {
            new.push(self.write_layer(LayerKind::Level0, lsns, &[], |writer| {
                table.for_each_page(|page| {
                    page.write(writer)?;
                    match gives_images.then(|| self.image_for(page, lsns.0)).transpose() {
                        Ok(Some(Some((lsn, image)))) => {
                            writer.body(&page.key, lsn, ValueKind::Image, &image[..])?
                        }
                        Ok(_) => {}
                        // Readers of the page hear of it. The others must not wait for it, nor what comes after; and what cannot be had
                        // for one may be waited for in vain for each.
                        Err(error) => {
                            gives_images = matches!(error, TimelineError::Reconstruct { .. });
                            tracing::warn!(page = %page.key, %error, "could not create a page image");
                        }
                    }
                    Ok(())
                })
            })?);
        }
        if !entries.is_empty() {
            let layer = self.write_layer(LayerKind::Catalogue, lsns, &entries.to_sections(), |_| Ok(()));
            new.push(layer.inspect_err(|_| self.remove_new(&new))?);
        }
        Ok(new)
    }

    /// Writes a layer to local disk.
    pub(super) fn write_layer(
        &self,
        kind: LayerKind,
        (first, last): (Lsn, Lsn),
        sections: &[Bytes],
        fill: impl FnOnce(&mut LayerWriter<LayerSink>) -> Result<(), TimelineError>,
    ) -> Result<LayerDesc, TimelineError> {
        let (id, sink) = self.files.begin().map_err(LayerStoreError::Create)?;
        let mut writer = LayerWriter::new(sink, id, kind, Codec::of(kind))?;
        fill(&mut writer)?;
        let (sink, desc) = writer.finish(first, last, sections)?;
        self.files.seal(id, sink)?;
        Ok(desc)
    }

    /// An image of the newest version of a page in a table, if its chain has become long there.
    /// Older values are at or below `begin`.
    ///
    /// The table's values are replayed from where they are: to collect them as a read does would take longer than the replay.
    fn image_for(
        self: &Arc<Self>,
        table: &TablePage<'_>,
        begin: Lsn,
    ) -> Result<Option<(Lsn, Box<PageBytes>)>, TimelineError> {
        if !table.since.is_due(&self.image_policy()) {
            return Ok(None);
        }
        let (key, newest) = (&table.key, table.newest);
        let life = self.life(key, newest);
        // There may be hundreds of thousands, so they are gone through once more and not remembered.
        let (mut own, mut has_base) = (0, false);
        for (at, value) in table.values().enumerate() {
            if value.lsn <= life.floor {
                (own, has_base) = (at + 1, false);
            } else if value.kind.stands_alone() {
                (own, has_base) = (at, true);
            }
        }
        let mut page = match has_base {
            true => reconstruct::zeros(),
            false => self.obtaining_here(|| {
                let (mut chain, mut cost) = (Chain::new(life.floor, begin), Cost::default());
                self.collect(key, &mut chain, &mut cost.layers, &mut ())?;
                self.page_of_chain(key, (life, newest), chain, &mut cost)
            })?,
        };
        // A branch was detached meanwhile, and the page may be what it became later.
        if !has_base && self.life(key, newest) != life {
            return Ok(None);
        }
        let cluster = &self.identity.cluster;
        let own = table.values().skip(own);
        let replayed = reconstruct::replay(cluster, &self.managers, key, &mut page, own);
        replayed.map_err(|source| TimelineError::Reconstruct { key: *key, source })?;
        Ok(Some((newest, page)))
    }
}
