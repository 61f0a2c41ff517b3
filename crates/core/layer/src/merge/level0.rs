//! Level-0 layers become one, so that reads ask fewer of them.
//!
//! Where a database is large beside what is written to it, a merge of its partitions for every few flushes would write all of it
//! again for next to nothing. So level 0 is merged with itself first, as long as that is so ([`crate::plan()`]).
//!
//! Everything in the window stays: values are copied. But for those that a partition has taken over already: its current layer
//! has them, and a read that found them here too would replay them twice. A page whose chain has become long gets an image, as
//! from any other merge.

use std::io::Write;
use std::sync::Arc;

use lakebed_types::{Lsn, PageKey};

use super::inputs::Inputs;
use super::{Finished, MergeCount, MergeError, MergeRules, NewLayers, Step, new_layer};
use crate::format::{LayerReader, LayerWriter, ReadAt, WriteError};
use crate::{Edit, Joined, LayerDesc, LayerKind, Level0Job, MakeImage, SinceImage, Value, ValueKind};

/// See the module header.
#[derive(Debug)]
pub struct Level0Merge<R, S> {
    job: Level0Job,
    rules: MergeRules,
    pub(super) inputs: Inputs<R>,
    input_bytes: u64,
    output: Option<LayerWriter<S>>,
    /// The last page in `output`.
    last_page: Option<PageKey>,
    /// All finished outputs: pages ascend from one to the next.
    finished: Vec<LayerDesc>,
    /// Those that the caller has not taken yet.
    sinks: Vec<(S, LayerDesc)>,
    pub(super) count: MergeCount,
}

impl<R: ReadAt, S: Write> Level0Merge<R, S> {
    /// Begins a job. `readers` are those of the job's inputs, in that order.
    pub fn new(job: Level0Job, rules: MergeRules, readers: Vec<Arc<LayerReader<R>>>) -> Self {
        Level0Merge {
            input_bytes: readers.iter().map(|reader| reader.desc().bytes).sum(),
            inputs: Inputs::new(readers, PageKey::LOWEST),
            job,
            rules,
            output: None,
            last_page: None,
            finished: Vec::new(),
            sinks: Vec::new(),
            count: MergeCount::default(),
        }
    }

    /// Takes the outputs that are finished so far, so that they can be stored early. The final edit names them too.
    pub fn take_outputs(&mut self) -> Vec<(S, LayerDesc)> {
        std::mem::take(&mut self.sinks)
    }

    /// As [`super::Merge::step`].
    pub fn step<M: MakeImage>(
        &mut self,
        layers: &mut impl NewLayers<Sink = S>,
        images: &mut M,
    ) -> Result<Step<S>, MergeError<M::Error>> {
        let Some(key) = self.inputs.next_page()? else {
            self.end_output()?;
            let joined = Joined {
                of: self.job.clone(),
                with: std::mem::take(&mut self.finished),
            };
            return Ok(Step::Done(Box::new(Finished {
                edit: Edit::Join(Box::new(joined)),
                sinks: std::mem::take(&mut self.sinks),
            })));
        };
        let bytes = self.output.as_ref().map_or(0, LayerWriter::bytes);
        let limit = self.rules.layer_bytes;
        let is_gap = |last| self.job.cuts_between((&last, &key), self.input_bytes, limit);
        if bytes >= limit || self.last_page.is_some_and(is_gap) {
            self.end_output()?;
        } else if self.rules.shard.owns(&key) {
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
        let (taken, mut since, mut newest) = (self.job.taken(&key), SinceImage::default(), None);
        self.count.pages += 1;
        while let Some(piece) = self.inputs.piece_of(&key)? {
            self.count.values += piece.values.len() as u64;
            for (lsn, value) in piece.values {
                if lsn <= taken {
                    self.count.dropped += 1;
                    continue;
                }
                since.add(value.kind, value.body.len());
                newest = Some(lsn);
                self.put(layers, (key, lsn, &value))?;
            }
        }
        let Some(lsn) = newest.filter(|_| since.is_due(&self.rules.images)) else {
            return Ok(());
        };
        let image = images.read(&key, lsn);
        if let Some(body) = image.map_err(|source| MergeError::Image { key, source })? {
            let kind = ValueKind::Image;
            self.put(layers, (key, lsn, &Value { kind, body }))?;
            self.count.images += 1;
        }
        Ok(())
    }

    fn put<E>(
        &mut self,
        layers: &mut impl NewLayers<Sink = S>,
        (key, lsn, value): (PageKey, Lsn, &Value),
    ) -> Result<(), MergeError<E>> {
        let writer = match &mut self.output {
            Some(writer) => writer,
            None => self.output.insert(new_layer(layers, LayerKind::Level0)?),
        };
        self.last_page = Some(key);
        Ok(writer.value(&key, lsn, value)?)
    }

    fn end_output(&mut self) -> Result<(), WriteError> {
        self.last_page = None;
        if let Some(writer) = self.output.take() {
            let (first, last) = self.job.lsns;
            let (sink, desc) = writer.finish(first, last, &[])?;
            self.count.bytes_written += desc.bytes;
            self.finished.push(desc);
            self.sinks.push((sink, desc));
        }
        Ok(())
    }
}
