//! Layers go in, others come out: a merge.
//!
//! Two kinds ([`Job`]): of a partition ([`partition`]), and of level 0 alone ([`level0`]).
//!
//! It runs a page at a time ([`Merge::step`]) and holds of each input one block, whatever the size of the layers. Between two steps
//! it may rest, or be given up: nothing counts before a [`Finished`] is made durable and applied to the map.

mod inputs;
mod level0;
mod output;
mod partition;
mod rewrite;

use std::io::Write;
use std::sync::Arc;

use lakebed_types::{Lsn, PageKey, ShardIdentity};

use crate::format::{Codec, LayerReader, LayerWriter, ReadAt, ReadError, WriteError};
use crate::{Edit, ImagePolicy, Job, LayerDesc, LayerId, LayerKind, MakeImage, ReadPoints};
use level0::Level0Merge;
use partition::PartitionMerge;
pub use rewrite::{ReadLayer, Rewrite, Rewritten};

/// Where new layers go.
pub trait NewLayers {
    /// What takes a layer's bytes.
    type Sink: Write;

    /// A sink for a new layer, and its name.
    ///
    /// # Errors
    /// The merge ends; it may be planned again.
    fn create(&mut self, kind: LayerKind) -> std::io::Result<(LayerId, Self::Sink)>;
}

/// Why a merge ended. Nothing has changed; what it wrote since the last cut is of no use.
#[derive(Debug, thiserror::Error)]
pub enum MergeError<E> {
    /// An input cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// An output cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// An output cannot be made.
    #[error("cannot create a layer: {0}")]
    Create(std::io::Error),
    /// An image cannot be made.
    #[error("page {key}: {source}")]
    Image {
        /// The page.
        key: PageKey,
        /// Why not.
        source: E,
    },
}

/// What a merge obeys.
#[derive(Clone, Debug)]
pub struct MergeRules {
    /// When pages get images.
    pub images: ImagePolicy,
    /// LSNs that are read.
    pub points: ReadPoints,
    /// Size of an output at which it is cut.
    pub layer_bytes: u64,
    /// Whose pages these are: what inputs have of others, from before a split, is left out.
    pub shard: ShardIdentity,
}

/// What a merge has done, for metrics: bytes in and out are the write amplification.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MergeCount {
    /// Pages.
    pub pages: u64,
    /// Values read.
    pub values: u64,
    /// Values that nobody reads any more.
    pub dropped: u64,
    /// Images made.
    pub images: u64,
    /// Bytes of the blocks that were read.
    pub bytes_read: u64,
    /// Bytes of the layers that were finished.
    pub bytes_written: u64,
}

/// Outputs that are complete: to be made durable, then applied.
#[derive(Debug)]
pub struct Finished<S> {
    /// The change.
    pub edit: Edit,
    /// New layers.
    pub sinks: Vec<(S, LayerDesc)>,
}

/// What a step did.
#[derive(Debug)]
pub enum Step<S> {
    /// It merged a page; more are to come.
    Page,
    /// Outputs are complete up to some page; more are to come.
    Cut(Box<Finished<S>>),
    /// Outputs are complete. There is nothing more to do.
    Done(Box<Finished<S>>),
}

fn new_layer<S: Write, E>(
    layers: &mut impl NewLayers<Sink = S>,
    kind: LayerKind,
) -> Result<LayerWriter<S>, MergeError<E>> {
    let (id, sink) = layers.create(kind).map_err(MergeError::Create)?;
    Ok(LayerWriter::new(sink, id, kind, Codec::of(kind))?)
}

/// A merge that runs.
#[derive(Debug)]
pub enum Merge<R, S> {
    /// Of a partition.
    Partition(Box<PartitionMerge<R, S>>),
    /// Of level 0 alone.
    Level0(Box<Level0Merge<R, S>>),
}

impl<R: ReadAt, S: Write> Merge<R, S> {
    /// Begins a job. `readers` are those of the [job's inputs](Job::inputs), in that order.
    pub fn new(job: Job, rules: MergeRules, readers: Vec<Arc<LayerReader<R>>>) -> Merge<R, S> {
        match job {
            Job::Partition(job) => Merge::Partition(Box::new(PartitionMerge::new(*job, rules, readers))),
            Job::Level0(job) => Merge::Level0(Box::new(Level0Merge::new(job, rules, readers))),
        }
    }

    /// Begins a [`PartitionJob::trim`](crate::PartitionJob::trim). Reads after `keep_until` then find outdated pages.
    pub fn trim(
        job: crate::PartitionJob,
        keep_until: Lsn,
        rules: MergeRules,
        readers: Vec<Arc<LayerReader<R>>>,
    ) -> Merge<R, S> {
        let mut merge = PartitionMerge::new(job, rules, readers);
        merge.keep_until = keep_until;
        Merge::Partition(Box::new(merge))
    }

    /// What was done so far.
    pub fn count(&self) -> MergeCount {
        let (count, bytes_read) = match self {
            Merge::Partition(merge) => (merge.count, merge.inputs.bytes_read()),
            Merge::Level0(merge) => (merge.count, merge.inputs.bytes_read()),
        };
        MergeCount { bytes_read, ..count }
    }

    /// Merges the next page, or ends outputs that are large enough. After [`Step::Done`] it must not be called again.
    ///
    /// # Errors
    /// See [`MergeError`].
    pub fn step<M: MakeImage>(
        &mut self,
        layers: &mut impl NewLayers<Sink = S>,
        images: &mut M,
    ) -> Result<Step<S>, MergeError<M::Error>> {
        match self {
            Merge::Partition(merge) => merge.step(layers, images),
            Merge::Level0(merge) => merge.step(layers, images),
        }
    }
}

#[cfg(test)]
mod tests;
