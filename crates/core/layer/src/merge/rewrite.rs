//! Runs a [`RewriteJob`] a page at a time. It copies values and needs no redo.

use std::io::Write;
use std::sync::Arc;

use lakebed_types::{Lsn, PageKey};

use super::inputs::Inputs;
use super::output::{Output, put, put_history};
use super::{MergeCount, MergeError, MergeRules, NewLayers};
use crate::format::{LayerReader, ReadAt};
use crate::segments::{Cut, Segments};
use crate::{
    Chain, ImagePolicy, LayerDesc, LayerId, LayerKind, MakeImage, Revision, RewriteJob, RewriteKind,
};

const NO_IMAGES: ImagePolicy = ImagePolicy {
    deltas: u32::MAX,
    bytes: u64::MAX,
};

/// Reads layers of the map that are no inputs.
pub trait ReadLayer: MakeImage {
    /// What one layer has for a read of a page at `upto`.
    ///
    /// # Errors
    /// The layer cannot be read. The rewrite ends.
    fn read_layer(&mut self, layer: LayerId, key: &PageKey, upto: Lsn) -> Result<Chain, Self::Error>;
}

/// A rewrite that runs.
#[derive(Debug)]
pub struct Rewrite<R, S> {
    job: RewriteJob,
    rules: MergeRules,
    inputs: Inputs<R>,
    output: Option<Output<S>>,
    count: MergeCount,
}

/// The result of a rewrite, to be made durable.
#[derive(Debug)]
#[non_exhaustive]
pub struct Rewritten<S> {
    /// The change of the map.
    pub revision: Revision,
    /// The new layer, unless no value is left.
    pub layer: Option<(S, LayerDesc)>,
}

impl<R: ReadAt, S: Write> Rewrite<R, S> {
    /// Begins a job. `readers` are those of its inputs, in that order.
    pub fn new(job: RewriteJob, rules: MergeRules, readers: Vec<Arc<LayerReader<R>>>) -> Self {
        Rewrite {
            inputs: Inputs::new(readers, job.pages.from),
            job,
            rules,
            output: None,
            count: MergeCount::default(),
        }
    }

    /// What was done so far.
    pub fn count(&self) -> MergeCount {
        MergeCount {
            bytes_read: self.inputs.bytes_read(),
            ..self.count
        }
    }

    /// Rewrites the next page, or returns the result. After that it must not be called again.
    ///
    /// # Errors
    /// See [`MergeError`].
    pub fn step<T: ReadLayer>(
        &mut self,
        layers: &mut impl NewLayers<Sink = S>,
        timeline: &mut T,
    ) -> Result<Option<Rewritten<S>>, MergeError<T::Error>> {
        let Some(key) = self
            .inputs
            .next_page()?
            .filter(|key| self.job.pages.contains(key))
        else {
            let superseded = self.output.as_ref().map(|output| output.superseded.clone());
            let layer = self.output.take().map(Output::finish).transpose()?;
            let desc = layer.as_ref().map(|(_, desc)| *desc);
            self.count.bytes_written += desc.map_or(0, |desc| desc.bytes);
            let revision = self.job.revision(desc.zip(superseded));
            return Ok(Some(Rewritten { revision, layer }));
        };
        if !self.rules.shard.owns(&key) {
            self.inputs.leave_out(&key, &mut self.count)?;
            return Ok(None);
        }
        self.count.pages += 1;
        match self.job.kind {
            RewriteKind::Thin => self.thin(key, layers, timeline)?,
            RewriteKind::Concatenate => self.copy(key, layers, LayerKind::History)?,
            RewriteKind::Join => self.copy(key, layers, LayerKind::Current)?,
        }
        Ok(None)
    }

    fn copy<E>(
        &mut self,
        key: PageKey,
        layers: &mut impl NewLayers<Sink = S>,
        kind: LayerKind,
    ) -> Result<(), MergeError<E>> {
        while let Some(piece) = self.inputs.piece_of(&key)? {
            self.count.values += piece.values.len() as u64;
            for (lsn, value) in &piece.values {
                put(&mut self.output, layers, kind, (key, *lsn, value))?;
            }
        }
        Ok(())
    }

    fn thin<T: ReadLayer>(
        &mut self,
        key: PageKey,
        layers: &mut impl NewLayers<Sink = S>,
        timeline: &mut T,
    ) -> Result<(), MergeError<T::Error>> {
        let failed = |source| MergeError::Image { key, source };
        let mut segments = Segments::new(timeline.ends(&key));
        while let Some(piece) = self.inputs.piece_of(&key)? {
            self.count.values += piece.values.len() as u64;
            for (lsn, value) in piece.values {
                let cut = segments.push((&key, lsn, value), (&NO_IMAGES, &self.rules.points), timeline);
                self.keep(key, cut.map_err(failed)?, layers)?;
            }
        }
        let since = segments.open_since().expect("a page in a layer has a value");
        let until = self.superseded_by(&key, since, timeline).map_err(failed)?;
        let cut = segments.end_at(until, &self.rules.points);
        self.keep(key, cut, layers)
    }

    /// An LSN by which the page's last segment in this layer, which begins at `since`, is superseded. The layer's own limit is
    /// safe, but would keep the segment for every read point before that, so newer layers are searched for its successor.
    fn superseded_by<T: ReadLayer>(
        &self,
        key: &PageKey,
        since: Lsn,
        timeline: &mut T,
    ) -> Result<Lsn, T::Error> {
        let (points, superseded) = (&self.rules.points, &self.job.superseded);
        let mut until = superseded.until().expect("only dated layers are thinned");
        // Little was superseded before the first step, so an old snapshot causes no searches.
        let earliest = since.max(superseded.first().unwrap_or_default());
        let horizon = points
            .horizon()
            .map_or(Lsn::MAX, |horizon| Lsn(horizon.0.saturating_add(1)));
        'points: while let Some(point) = points.newest_in(earliest, until.min(horizon)) {
            for desc in self
                .job
                .newer
                .iter()
                .filter(|desc| desc.first <= point && desc.spans(key))
            {
                let chain = timeline.read_layer(desc.id, key, point)?;
                if let Some(base) = chain.values().next().filter(|_| chain.has_base()) {
                    until = base.lsn;
                    continue 'points;
                }
                // The successor is after the point, and so is everything in the remaining layers.
                if !timeline.read_layer(desc.id, key, Lsn::MAX)?.is_empty() {
                    break;
                }
            }
            break;
        }
        Ok(until)
    }

    fn keep<E>(
        &mut self,
        key: PageKey,
        cut: Cut,
        layers: &mut impl NewLayers<Sink = S>,
    ) -> Result<(), MergeError<E>> {
        self.count.dropped += cut.dropped;
        put_history(&mut self.output, layers, key, &cut)
    }
}
