//! A partition's merge: level-0 layers, its current layer and perhaps history go in; a current layer and one of history come
//! out.
//!
//! It holds of the page one segment, of each output one block. Outputs that have grown large are cut before the next page, so
//! that a merge of a large partition is many changes, each of use; the one that is given up is planned again from the
//! last cut on.

use std::io::Write;
use std::sync::Arc;

use lakebed_types::{Lsn, PageKey};

use super::inputs::Inputs;
use super::output::{Output, put, put_history};
use super::{Finished, MergeCount, MergeError, MergeRules, NewLayers, Step};
use crate::format::{LayerReader, ReadAt, WriteError};
use crate::segments::{Cut, Segments};
use crate::{Edit, LayerKind, MakeImage, Merged, PageRange, PartitionJob};

/// See the module header.
#[derive(Debug)]
pub struct PartitionMerge<R, S> {
    job: PartitionJob,
    rules: MergeRules,
    pub(super) inputs: Inputs<R>,
    current: Option<Output<S>>,
    history: Option<Output<S>>,
    /// Where the outputs begin.
    from: PageKey,
    /// Size of the current layer at which the next cut is made.
    cut_bytes: u64,
    /// Later values are dropped.
    pub(super) keep_until: Lsn,
    pub(super) count: MergeCount,
}

impl<R: ReadAt, S: Write> PartitionMerge<R, S> {
    /// Begins a job. `readers` are those of the job's inputs, in that order.
    pub fn new(job: PartitionJob, rules: MergeRules, readers: Vec<Arc<LayerReader<R>>>) -> Self {
        let from = job.pages.from;
        let mut inputs = readers.iter().map(|reader| reader.desc());
        let current = inputs.find(|desc| Some(desc.id) == job.of.current);
        PartitionMerge {
            cut_bytes: PartitionJob::first_cut(current.map_or(0, |desc| desc.bytes), rules.layer_bytes),
            inputs: Inputs::new(readers, from),
            job,
            rules,
            current: None,
            history: None,
            from,
            keep_until: Lsn::MAX,
            count: MergeCount::default(),
        }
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
        let next = self
            .inputs
            .next_page()?
            .filter(|key| self.job.pages.contains(key));
        let Some(key) = next else {
            return Ok(Step::Done(Box::new(self.finish(self.job.pages.to)?)));
        };
        let size = |output: &Option<Output<S>>| output.as_ref().map_or(0, Output::bytes);
        if size(&self.current) >= self.cut_bytes || size(&self.history) >= self.rules.layer_bytes {
            self.cut_bytes = self.rules.layer_bytes;
            return Ok(Step::Cut(Box::new(self.finish(Some(key))?)));
        }
        if self.rules.shard.owns(&key) {
            self.page(key, layers, images)?;
        } else {
            self.inputs.leave_out(&key, &mut self.count)?;
        }
        Ok(Step::Page)
    }

    fn page<M: MakeImage>(
        &mut self,
        key: PageKey,
        layers: &mut impl NewLayers<Sink = S>,
        images: &mut M,
    ) -> Result<(), MergeError<M::Error>> {
        let failed = |source| MergeError::Image { key, source };
        // What ended later is of no account to the layers that come out: they say nothing of it.
        let mut ends = images.ends(&key);
        ends.retain(|end| *end <= self.job.through);
        let mut segments = Segments::new(ends);
        self.count.pages += 1;
        while let Some(piece) = self.inputs.piece_of(&key)? {
            self.count.values += piece.values.len() as u64;
            for (lsn, value) in piece.values {
                if lsn > self.keep_until {
                    self.count.dropped += 1;
                    continue;
                }
                let rules = (&self.rules.images, &self.rules.points);
                let cut = segments.push((&key, lsn, value), rules, images);
                self.old_values(key, cut.map_err(failed)?, layers)?;
            }
        }
        let mut newest = self.rules.images;
        if self.job.read_often {
            newest.deltas = 1;
        }
        let rules = (&newest, &self.rules.points);
        let (cut, current) = segments.end(&key, rules, images).map_err(failed)?;
        self.old_values(key, cut, layers)?;
        for (lsn, value) in current {
            put(&mut self.current, layers, LayerKind::Current, (key, lsn, &value))?;
        }
        Ok(())
    }

    fn old_values<E>(
        &mut self,
        key: PageKey,
        cut: Cut,
        layers: &mut impl NewLayers<Sink = S>,
    ) -> Result<(), MergeError<E>> {
        self.count.images += cut.images;
        self.count.dropped += cut.dropped;
        put_history(&mut self.history, layers, key, &cut)
    }

    /// Ends the outputs before the page `to`.
    fn finish(&mut self, to: Option<PageKey>) -> Result<Finished<S>, WriteError> {
        let mut sinks = Vec::new();
        let mut end = |output: Option<Output<S>>| {
            let finished = output.map(Output::finish).transpose()?;
            let desc = finished.as_ref().map(|(_, desc)| *desc);
            sinks.extend(finished);
            Ok(desc)
        };
        let superseded = self.history.as_mut();
        let superseded = superseded.map(|history| std::mem::take(&mut history.superseded));
        let (current, history) = (end(self.current.take())?, end(self.history.take())?);
        let from = to.map_or(self.from, |to| std::mem::replace(&mut self.from, to));
        let merged = Merged {
            pages: PageRange { from, to },
            of: self.job.of.clone(),
            through: self.job.through,
            current,
            history,
            superseded,
            pinned: Vec::new(),
            reclaimed: self.job.reclaims.clone(),
        };
        // What is left of the partition once this is applied.
        self.job.of.from = self.from;
        self.count.bytes_written += sinks.iter().map(|(_, desc)| desc.bytes).sum::<u64>();
        let edit = Edit::Merge(Box::new(merged));
        Ok(Finished { edit, sinks })
    }
}
