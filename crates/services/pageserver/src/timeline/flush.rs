//! A flush writes the frozen memtable as layers, with images of pages whose chains have grown long.

use std::ops::RangeInclusive;
use std::sync::Arc;

use lakebed_layer::{Chain, LayerDesc, LayerKind, Memtable, SpareMemory, TablePage, ValueKind};
use lakebed_redo::PageBytes;
use lakebed_types::Lsn;
use tracing::Instrument;

use super::layer_set::LayerSet;
use super::manifests::ManifestWriter;
use super::read::{Cost, Reader};
use super::writer::{Frozen, Writer};
use super::{Common, TimelineError, blocking};
use crate::catalogue::Encoded;
use crate::read::reconstruct;

/// Moves changes from the writer to the layer set.
#[derive(Debug)]
pub(super) struct Flusher {
    common: Arc<Common>,
    writer: Arc<Writer>,
    reader: Arc<Reader>,
    layers: Arc<LayerSet>,
}

impl Flusher {
    pub fn new(
        common: &Arc<Common>,
        writer: &Arc<Writer>,
        reader: &Arc<Reader>,
        layers: &Arc<LayerSet>,
    ) -> Arc<Self> {
        Arc::new(Flusher {
            common: common.clone(),
            writer: writer.clone(),
            reader: reader.clone(),
            layers: layers.clone(),
        })
    }

    pub async fn flush(self: &Arc<Self>) -> Result<(), TimelineError> {
        let mut manifests = self.layers.lock().await;
        let this = self.clone();
        let flush = async move {
            // A table that a failed flush left frozen lacks the later changes.
            if this.common.read(|state| state.memtables.frozen().is_some()) {
                this.flush_frozen(&mut manifests).await?;
            }
            this.flush_frozen(&mut manifests).await
        };
        // Spawned, so that a cancelled caller leaves no orphaned files.
        let done = tokio::spawn(flush.in_current_span()).await;
        done.map_err(|error| TimelineError::Internal(format!("a flush: {error}")))?
    }

    /// Stores the frozen table. If there is none, it freezes the active one first.
    async fn flush_frozen(self: &Arc<Self>, manifests: &mut ManifestWriter) -> Result<(), TimelineError> {
        manifests.check_owner()?;
        let first = self.layers.disk_consistent();
        let Frozen { table, entries, last } = self.writer.freeze(manifests.flushed())?;
        if manifests.flushed() == Some(last) && table.is_empty() && entries.is_empty() {
            self.common.write(|state| state.memtables.drop_frozen());
            self.writer.keep_memory(None);
            return Ok(());
        }
        let memory = self.common.account.memory();
        let _buffers = memory
            .reserve_upload(self.common.identity.owner(), table.bytes() + entries.bytes())
            .await;
        let _room = self
            .layers
            .files()
            .disk()
            .room_to_flush(self.common.identity.owner(), table.bytes() as u64)
            .await;
        let new = if table.is_empty() && entries.is_empty() {
            Vec::new()
        } else {
            let (this, table) = (self.clone(), table.clone());
            let write = move || this.write_layers(&table, &entries, first..=last);
            blocking("a flush", write).await?
        };
        self.layers.commit_flush(manifests, &new, last).await?;
        self.writer.keep_memory(Arc::into_inner(table));
        Ok(())
    }

    pub async fn store_portion(self: &Arc<Self>, images: Memtable) -> Result<SpareMemory, TimelineError> {
        let _one = self.layers.lock().await;
        let _room = self
            .layers
            .files()
            .disk()
            .room_to_flush(self.common.identity.owner(), images.bytes() as u64)
            .await;
        let (this, start) = (self.clone(), self.common.identity.start);
        let write = move || {
            let new = this.write_layers(&images, &Encoded::default(), start..=start)?;
            Ok((new, images.into_spare(usize::MAX)))
        };
        let (new, spare) = blocking("an import", write).await?;
        self.layers.add_imported(&new).await?;
        Ok(spare)
    }

    /// Writes what is in memory to local disk: a layer of level 0, and one of the catalogue.
    fn write_layers(
        &self,
        table: &Memtable,
        entries: &Encoded,
        lsns: RangeInclusive<Lsn>,
    ) -> Result<Vec<LayerDesc>, TimelineError> {
        let (mut new, mut gives_images) = (Vec::new(), true);
        if !table.is_empty() {
            let (mut writer, begin) = (self.layers.begin_layer(LayerKind::Level0)?, *lsns.start());
            table.for_each_page(|page| {
                page.write(&mut writer)?;
                match gives_images.then(|| self.image_for(page, begin)).transpose() {
                    Ok(Some(Some((lsn, image)))) => {
                        writer.body(&page.key, lsn, ValueKind::Image, &image[..])?
                    }
                    Ok(_) => {}
                    // One page must not block the flush; its readers get the error. After a failed download no more images
                    // are tried, because each could wait for the timeout again.
                    Err(error) => {
                        gives_images = matches!(error, TimelineError::Reconstruct { .. });
                        tracing::warn!(page = %page.key, %error, "could not create a page image");
                    }
                }
                Ok::<_, TimelineError>(())
            })?;
            new.push(self.layers.finish_layer(writer, lsns.clone(), &[])?);
        }
        if !entries.is_empty() {
            let layer = self.layers.write_catalogue(entries, lsns);
            new.push(layer.inspect_err(|_| self.layers.discard(&new))?);
        }
        Ok(new)
    }

    /// An image of the newest version of a page in a table, if its chain has become long there.
    /// Older values are at or below `begin`.
    ///
    /// The table's values are replayed from where they are: to collect them as a read does would take longer than the replay.
    fn image_for(
        &self,
        table: &TablePage<'_>,
        begin: Lsn,
    ) -> Result<Option<(Lsn, Box<PageBytes>)>, TimelineError> {
        if !table.since.is_due(&self.common.images.policy()) {
            return Ok(None);
        }
        let (key, newest) = (&table.key, table.newest);
        let life = self.reader.life(key, newest);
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
            false => self.common.fetcher.obtaining_here(|| {
                let (mut chain, mut cost) = (Chain::new(life.floor, begin), Cost::default());
                self.reader.collect(key, &mut chain, &mut cost.layers, &mut ())?;
                self.reader.page_of_chain(key, (life, newest), chain, &mut cost)
            })?,
        };
        // A branch was detached meanwhile, and the page may be what it became later.
        if !has_base && self.reader.life(key, newest) != life {
            return Ok(None);
        }
        self.reader.redo(key, &mut page, table.values().skip(own))?;
        Ok(Some((newest, page)))
    }
}
