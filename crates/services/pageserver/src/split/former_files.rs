//! Files that no WAL carries, as a shard 0 had them that is about to be replaced.
//!
//! They went to that one until it was retired, so what the new shard has of them is as old as the copies that it began with. And a
//! branch that was made since began on each of the two with what its parent had there. So the catalogue of files is built once more
//! of everything that the former shard has stored, as that one has it, and compared with the new one
//! ([`Timeline::adopt`](crate::timeline::Timeline::adopt)).

use std::collections::HashMap;

use futures::{StreamExt, TryStreamExt};
use lakebed_blobstore::BlobStore;
use lakebed_crypto::Access;
use lakebed_layer::format::LayerReader;
use lakebed_types::{Generation, Lsn, TimelineId};

use crate::catalogue::below::Shared;
use crate::catalogue::{self, Catalogue, Entry};
use crate::node::NodeError;
use crate::split::fill::layers;
use crate::storage::layer_store::{LayerStoreError, open_container};
use crate::storage::manifest::{Parent, Place};
use crate::timeline::TimelineError;

/// Layers of one timeline that are read at a time.
const LAYERS_AT_ONCE: usize = 4;

/// What the former shard has stored of a timeline.
#[derive(Debug)]
pub struct Stored {
    /// Everything up to here.
    pub upto: Lsn,
    parent: Option<Parent>,
    files: Vec<(Lsn, Entry)>,
}

impl Stored {
    /// Reads it, and its files if they are wanted. A branch that is not stored there yet is there what its parent was.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn read(
        store: &BlobStore,
        place: &Place,
        timeline: (TimelineId, Option<Parent>),
        with_files: bool,
    ) -> Result<Stored, NodeError> {
        Stored::decrypt(store, &Access::Plain, place, timeline, with_files).await
    }

    /// As [`Stored::read`], for a tenant that may be encrypted.
    pub(crate) async fn decrypt(
        store: &BlobStore,
        access: &Access,
        place: &Place,
        (timeline, parent): (TimelineId, Option<Parent>),
        with_files: bool,
    ) -> Result<Stored, NodeError> {
        let manifest = place.latest(Generation(u64::MAX)).await;
        let Some(manifest) = manifest.map_err(TimelineError::from)? else {
            let parent = parent.ok_or(NodeError::NeverStored(timeline))?;
            return Ok(Stored {
                upto: parent.lsn,
                parent: Some(parent),
                files: Vec::new(),
            });
        };
        let ids: Vec<_> = manifest
            .map
            .catalogue()
            .iter()
            .copied()
            .filter(|_| with_files)
            .collect();
        let read = ids.into_iter().map(async |id| {
            let object = format!("{}/{id}", layers(place));
            let mut bytes = store.get(&object).await?;
            if let Some(container) = open_container(access, (id, &object), &bytes, bytes.len() as u64)? {
                let content = container.decrypt_all(&bytes);
                bytes = content
                    .map_err(|error| LayerStoreError::of_crypto(id, error))?
                    .into();
            }
            let length = bytes.len() as u64;
            let mut files = Vec::new();
            catalogue::read(LayerReader::open(bytes, id, length)?.sections()?, |lsn, entry| {
                if matches!(entry, Entry::File(..)) {
                    files.push((lsn, entry));
                }
            })?;
            Ok::<_, TimelineError>(files)
        });
        let read: Vec<_> = read.collect();
        let files: Vec<_> = futures::stream::iter(read)
            .buffered(LAYERS_AT_ONCE)
            .try_collect()
            .await?;
        Ok(Stored {
            upto: manifest.disk_consistent,
            parent: manifest.parent,
            files: files.concat(),
        })
    }
}

/// The files of timelines as the former shard has them, built parents first.
#[derive(Debug, Default)]
pub struct FormerFiles(HashMap<TimelineId, (Lsn, Shared)>);

impl FormerFiles {
    /// Those of the next timeline.
    ///
    /// # Errors
    /// Its parent was read before it had stored the branch point ([`NodeError::ParentBehind`]): read all again.
    pub fn add(&mut self, timeline: TimelineId, stored: &Stored) -> Result<Shared, NodeError> {
        let mut files = match stored.parent {
            None => Catalogue::default(),
            Some(Parent {
                timeline: parent,
                lsn,
            }) => {
                let known = self.0.get(&parent).ok_or(NodeError::NoTimeline(parent))?;
                let (reached, files) = known.clone();
                if reached < lsn {
                    return Err(NodeError::ParentBehind { parent, reached, lsn });
                }
                Catalogue::of_branch(files, lsn, timeline)
            }
        };
        files.add_all(&stored.files);
        let files = Shared::new(files);
        self.0.insert(timeline, (stored.upto, files.clone()));
        Ok(files)
    }
}
