//! Reads of layers that are not there: what a read misses is fetched, and the read made again.
//!
//! A read ([`super::read`]) goes through layers that are open in memory, without waiting for anything. What it cannot have so,
//! because the layer is not on local disk, or because its file is damaged, is a [`Miss`] in its error. Here is who waits for
//! the remedy: [`super::Timeline::obtaining`] in tasks, [`super::Timeline::obtaining_here`] in threads that may block. A read that keeps
//! missing holds everything that was fetched for it, so it finishes however small the disk is.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join, join_all};
use lakebed_fair::Owner;
use lakebed_layer::format::{ReadError, WriteError};
use lakebed_layer::{LayerId, LayerKind};
use lakebed_types::{Generation, Lsn, PageKey};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Layers, TimelineError};
use crate::storage::layer_disk::Urgency;
use crate::storage::layer_handle::{Held, LayerHandle, Miss, Purpose};
use crate::storage::layer_store::{Layer, LayerStoreError};
use crate::storage::manifest::Place;
use crate::time_slices::TimeSlices;

/// How long a read waits for all layers that it misses together.
pub const OBTAIN_WAIT: Duration = Duration::from_secs(30);
/// Up to this many misses, a read relies on the order of eviction. Thousands of reads may wait, and must not fill the disk.
const UNPINNED_MISSES: usize = 32;
/// History layers that are opened together with a missing one.
const MOST_ALONG: usize = 15;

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
    pub(super) fn of_miss(miss: Miss) -> TimelineError {
        match miss.key_error() {
            Some(error) => TimelineError::Key(error),
            None => TimelineError::Missing(miss),
        }
    }

    /// Names the page whose read failed, so that a scan fetches ahead.
    pub(super) fn of_page(self, key: &PageKey) -> TimelineError {
        match self {
            TimelineError::Missing(miss) => TimelineError::Missing(miss.with(Purpose::Page(*key))),
            other => other,
        }
    }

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
        self.handle(id)?.local().map_err(TimelineError::of_miss)
    }

    /// A layer for reads of single pages, which may fetch only the ranges that they need.
    pub(super) fn page_reader(&self, id: LayerId) -> Result<Arc<Layer>, TimelineError> {
        self.handle(id)?.for_pages().map_err(TimelineError::of_miss)
    }

    pub(super) fn handle(&self, id: LayerId) -> Result<&Arc<LayerHandle>, TimelineError> {
        let found = self.open.get(&id);
        found.ok_or_else(|| TimelineError::Internal(format!("layer {id} is not known")))
    }

    /// As [`Layers::page_reader`], for a read of `key` at `upto`. A read of the past may need the filters of hundreds of history
    /// layers. So a miss there also opens as many of the next ones as the read has passed.
    pub(super) fn page_reader_at(
        &self,
        id: LayerId,
        key: &PageKey,
        upto: Lsn,
    ) -> Result<Arc<Layer>, TimelineError> {
        self.handle(id)?.for_pages().map_err(|mut miss| {
            let mut history = self
                .map
                .read_order(key, upto)
                .filter(|desc| desc.kind == LayerKind::History);
            let passed = history.position(|desc| desc.id == id).unwrap_or_default();
            let next = history.take(passed.min(MOST_ALONG));
            miss.along = next
                .filter_map(|desc| self.open.get(&desc.id)?.for_pages().err())
                .collect();
            TimelineError::of_miss(miss)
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

/// Downloads the layers that a read misses, and repeats the read. Both are charged to this timeline, even in an ancestor's layers.
#[derive(Debug)]
pub(super) struct Fetcher {
    owner: Owner,
    manifests: Place,
    generation: Generation,
    /// Set for a provisional timeline, which downloads nothing. Cancelled when it is closed.
    provisional: Option<CancellationToken>,
}

impl Fetcher {
    pub fn new(manifests: Place, generation: Generation, provisional: Option<CancellationToken>) -> Fetcher {
        Fetcher {
            owner: lakebed_blobstore::owner_of(manifests.directory()),
            manifests,
            generation,
            provisional,
        }
    }

    pub fn provisional(&self) -> Option<&CancellationToken> {
        self.provisional.as_ref()
    }

    pub async fn obtaining<T, E: MayMiss>(&self, mut read: impl FnMut() -> Result<T, E>) -> Result<T, E> {
        let error = match self.owner.run(&mut read) {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        self.obtaining_after(error, None, read).await
    }

    pub async fn obtaining_after<T, E: MayMiss>(
        &self,
        mut error: E,
        slices: Option<&TimeSlices>,
        mut read: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        let (deadline, mut held, mut misses) = (Instant::now() + OBTAIN_WAIT, Vec::new(), 0);
        loop {
            let Some(miss) = error.miss() else {
                return Err(error);
            };
            misses += 1;
            if misses <= UNPINNED_MISSES {
                held.retain(Held::is_small);
            }
            held.extend(self.owner.scope(Box::pin(self.cure(miss, deadline))).await?);
            let outcome = match slices {
                Some(slices) => Box::pin(slices.run(self.owner, 1, &mut read)).await,
                None => self.owner.run(&mut read),
            };
            error = match outcome {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            if Instant::now() >= deadline {
                return Err(error);
            }
        }
    }

    pub fn obtaining_here<T, E: MayMiss>(&self, mut read: impl FnMut() -> Result<T, E>) -> Result<T, E> {
        match self.owner.run(&mut read) {
            Err(error) if error.miss().is_some() => {
                tokio::runtime::Handle::current().block_on(self.obtaining_after(error, None, read))
            }
            done => done,
        }
    }

    async fn cure(&self, miss: &Miss, deadline: Instant) -> Result<Option<Held>, TimelineError> {
        if let Some(closed) = &self.provisional {
            // The layer may be obsolete, so only the claimed timeline can serve this read. The client retries.
            closed
                .run_until_cancelled(tokio::time::sleep_until(deadline))
                .await;
            return Err(TimelineError::Missing(miss.clone()));
        }
        // Their errors matter only if the read gets there.
        let along = join_all(miss.along.iter().map(|miss| miss.fetch(Urgency::Read, deadline)));
        match join(miss.fetch(Urgency::Read, deadline), along).await.0 {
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
