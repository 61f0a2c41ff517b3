//! Reads of layers that are not there: what a read misses is fetched, and the read made again.
//!
//! A read ([`super::read`]) goes through layers that are open in memory, without waiting for anything. What it cannot have so,
//! because the layer is not on local disk, or because its file is damaged, is a [`Miss`] in its error. Here is who waits for
//! the remedy: [`super::Timeline::obtaining`] in tasks, [`super::Timeline::obtaining_here`] in threads that may block. Layers that came are
//! held until the read is through, so that one that needs several gets them all, however small the disk is.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lakebed_layer::LayerId;
use lakebed_layer::format::{ReadError, WriteError};
use lakebed_types::Generation;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Layers, TimelineError};
use crate::storage::layer_disk::Urgency;
use crate::storage::layer_handle::{LayerHandle, Miss};
use crate::storage::layer_store::{Layer, LayerStoreError};
use crate::storage::manifest::Place;

/// How long a read waits for all layers that it misses together.
pub const OBTAIN_WAIT: Duration = Duration::from_secs(30);

/// An error that may be about layers that can be had.
pub trait MayMiss: From<TimelineError> {
    /// What is missing.
    fn miss(&self) -> Option<&Miss>;
}

impl MayMiss for TimelineError {
    fn miss(&self) -> Option<&Miss> {
        match self {
            TimelineError::Missing(miss) => Some(miss),
            _ => None,
        }
    }
}

impl TimelineError {
    /// Whether the same may succeed later, here or at a newer owner: nothing is said about the data.
    pub fn may_pass(&self) -> bool {
        match self {
            TimelineError::Missing(_) | TimelineError::Blob(_) | TimelineError::Manifest(_) => true,
            TimelineError::Read(ReadError::Io { .. }) | TimelineError::Write(WriteError::Io { .. }) => true,
            TimelineError::Key(_) => true,
            TimelineError::Layer(error) => !error.is_damage(),
            TimelineError::Unobtainable(error) => !error.is_damage(),
            _ => false,
        }
    }
}

impl Layers {
    /// An open layer.
    pub(super) fn reader(&self, id: LayerId) -> Result<Arc<Layer>, TimelineError> {
        self.opened(id, LayerHandle::local)
    }

    /// A layer for reads of single pages, which may fetch only the ranges that they need.
    pub(super) fn page_reader(&self, id: LayerId) -> Result<Arc<Layer>, TimelineError> {
        self.opened(id, LayerHandle::for_pages)
    }

    fn opened(
        &self,
        id: LayerId,
        open: impl FnOnce(&Arc<LayerHandle>) -> Result<Arc<Layer>, Miss>,
    ) -> Result<Arc<Layer>, TimelineError> {
        let found = self.open.get(&id);
        let handle = found.ok_or_else(|| TimelineError::Internal(format!("layer {id} is not known")))?;
        open(handle).map_err(|miss| match miss.key_error() {
            Some(error) => TimelineError::Key(error),
            None => TimelineError::Missing(miss),
        })
    }

    /// The sections of a layer of the catalogue.
    pub(super) fn sections(&self, id: LayerId) -> Result<Vec<Bytes>, TimelineError> {
        let sections = self.reader(id)?.sections();
        sections.map_err(|error| self.blame(error.into()))
    }

    /// An error of reading these layers, with a remedy if it is the fault of one of their files.
    pub(super) fn blame(&self, error: TimelineError) -> TimelineError {
        let TimelineError::Read(error) = error else {
            return error;
        };
        let id = match &error {
            ReadError::Damaged(damage) => damage.layer,
            ReadError::Io { source, .. } if source.kind() == io::ErrorKind::WouldBlock => {
                return TimelineError::Cold;
            }
            ReadError::Io { layer, .. } => *layer,
        };
        match self.open.get(&id) {
            Some(handle) => TimelineError::Missing(handle.miss(error)),
            None => TimelineError::Read(error),
        }
    }
}

/// Downloads the layers that a read misses, and repeats the read.
#[derive(Debug)]
pub(super) struct Fetcher {
    manifests: Place,
    generation: Generation,
    /// Set for a provisional timeline, which downloads nothing. Cancelled when it is closed.
    provisional: Option<CancellationToken>,
}

impl Fetcher {
    pub fn new(manifests: Place, generation: Generation, provisional: Option<CancellationToken>) -> Fetcher {
        Fetcher {
            manifests,
            generation,
            provisional,
        }
    }

    pub fn provisional(&self) -> Option<&CancellationToken> {
        self.provisional.as_ref()
    }

    pub async fn obtaining<T, E: MayMiss>(&self, mut read: impl FnMut() -> Result<T, E>) -> Result<T, E> {
        let error = match read() {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        self.obtaining_after(error, read).await
    }

    pub async fn obtaining_after<T, E: MayMiss>(
        &self,
        mut error: E,
        mut read: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        let (deadline, mut held) = (Instant::now() + OBTAIN_WAIT, Vec::new());
        loop {
            let Some(miss) = error.miss() else {
                return Err(error);
            };
            held.extend(self.cure(miss, deadline).await?);
            error = match read() {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            if Instant::now() >= deadline {
                return Err(error);
            }
        }
    }

    pub fn obtaining_here<T, E: MayMiss>(&self, mut read: impl FnMut() -> Result<T, E>) -> Result<T, E> {
        match read() {
            Err(error) if error.miss().is_some() => {
                tokio::runtime::Handle::current().block_on(self.obtaining_after(error, read))
            }
            done => done,
        }
    }

    async fn cure(&self, miss: &Miss, deadline: Instant) -> Result<Option<Arc<Layer>>, TimelineError> {
        if let Some(closed) = &self.provisional {
            // The layer may be obsolete, so only the claimed timeline can serve this read. The client retries.
            closed
                .run_until_cancelled(tokio::time::sleep_until(deadline))
                .await;
            return Err(TimelineError::Missing(miss.clone()));
        }
        match miss.cure(Urgency::Read, deadline).await {
            Ok(layer) => Ok(layer),
            Err(error) => Err(self.unobtainable(error).await),
        }
    }

    /// Why a layer is not to be had. An object that is gone was deleted by a newer owner, if there is one.
    async fn unobtainable(&self, error: Arc<LayerStoreError>) -> TimelineError {
        if error.is_missing_object()
            && let Err(superseded) = self.manifests.current(self.generation).await
        {
            return superseded.into();
        }
        TimelineError::Unobtainable(error)
    }
}
