//! Works out the layers that a flush or compaction would write.

use std::collections::BTreeMap;
use std::ops::Range;

use lakebed_layer::{
    LayerDesc, LayerId, LayerKind, LayerMap, Merged, PageRange, PartitionJob, Revision, RewriteJob,
    RewriteKind, Superseded,
};
use lakebed_types::{Generation, Lsn, PageKey};

use crate::Scenario;
use crate::clock::Clock;
use crate::table::{Extent, Retained, extents};

/// Header, footer, filter and index of the smallest layer.
const OVERHEAD_BYTES: u64 = 400;
/// A full layer is made of about this many extents, between which it can be cut.
const EXTENTS: f64 = 16.0;

/// The versions of an extent that were superseded during some time.
type Versions<'a> = (Extent<'a>, Range<f64>);

/// A layer in the making.
#[derive(Default)]
struct Output<'a> {
    span: Option<(PageKey, PageKey)>,
    pages: f64,
    bytes: f64,
    versions: Vec<Versions<'a>>,
    superseded: Superseded,
}

impl Output<'_> {
    fn add(&mut self, (low, high): (PageKey, PageKey), pages: f64, bytes: f64) {
        self.span = Some(
            self.span
                .map_or((low, high), |own| (own.0.min(low), own.1.max(high))),
        );
        self.pages += pages;
        self.bytes += bytes;
    }
}

pub(crate) struct Compactor<'a> {
    scenario: &'a Scenario,
    pub clock: Clock,
    pub flushes: Vec<f64>,
    layers: u64,
    /// What each history layer has, and how often that has been written.
    history: BTreeMap<LayerId, (Vec<Versions<'a>>, u32)>,
}

impl<'a> Compactor<'a> {
    pub fn new(scenario: &'a Scenario, clock: Clock) -> Self {
        Compactor {
            scenario,
            clock,
            flushes: Vec::new(),
            layers: 0,
            history: BTreeMap::new(),
        }
    }

    pub fn writes(&self, layers: impl IntoIterator<Item = LayerId>) -> u32 {
        layers
            .into_iter()
            .filter_map(|id| Some(self.history.get(&id)?.1))
            .max()
            .unwrap_or_default()
    }

    pub fn forget(&mut self, layers: &[LayerId]) {
        for id in layers {
            self.history.remove(id);
        }
    }

    pub fn describe(&mut self, kind: LayerKind, (first, last): (Lsn, Lsn), bytes: u64) -> LayerDesc {
        self.layers += 1;
        let id = LayerId {
            generation: Generation(1),
            number: self.layers,
        };
        LayerDesc {
            id,
            kind,
            first,
            last,
            pages_span: None,
            pages: 0,
            values: 0,
            bytes: bytes + OVERHEAD_BYTES,
        }
    }

    fn finish(&mut self, output: &Output<'_>, kind: LayerKind, lsns: (Lsn, Lsn)) -> Option<LayerDesc> {
        let (pages_span, pages) = (Some(output.span?), output.pages.ceil() as u64);
        Some(LayerDesc {
            pages_span,
            pages,
            values: pages,
            ..self.describe(kind, lsns, output.bytes as u64)
        })
    }

    /// The time of an LSN range without what a partition has taken over, and the number of flushes in it.
    fn left(&self, (first, last): (Lsn, Lsn), taken: Lsn) -> (Range<f64>, usize) {
        let during = self.clock.time(first.max(taken).min(last))..self.clock.time(last);
        let until = |time| self.flushes.partition_point(|flush| *flush <= time);
        let flushes = until(during.end) - until(during.start);
        (during, flushes)
    }

    /// About how many bytes a layer has of these pages.
    pub fn bytes_of(&self, desc: &LayerDesc, pages: PageRange) -> u64 {
        let Some((low, high)) = desc
            .pages_span
            .filter(|(low, high)| !pages.contains(low) || !pages.contains(high))
        else {
            return desc.bytes;
        };
        let (during, flushes) = self.left((desc.first, desc.last), Lsn(0));
        let own = PageRange {
            from: low,
            to: Some(high),
        };
        let weight = |pages| {
            let extents =
                extents(&self.scenario.tables, own, during.end).filter_map(|extent| extent.within(pages));
            let weight = |extent: Extent<'_>| match desc.kind {
                LayerKind::Level0 => extent.level0_bytes(&during, flushes),
                LayerKind::Current if extent.table.dropped <= during.end => 0.0,
                _ => extent.pages(),
            };
            extents.map(weight).sum::<f64>()
        };
        (desc.bytes as f64 * weight(pages) / weight(own)) as u64
    }

    /// Level-0 layers of at most `limit` bytes. Each range of pages comes with the LSN that it has taken over.
    pub fn level0(
        &mut self,
        lsns: (Lsn, Lsn),
        ranges: impl IntoIterator<Item = (PageRange, Lsn)>,
        limit: f64,
        is_gap: impl Fn(&PageKey, &PageKey) -> bool,
    ) -> Vec<LayerDesc> {
        let (mut layers, mut output) = (Vec::new(), Output::default());
        for (range, taken) in ranges {
            let (during, flushes) = self.left(lsns, taken);
            for extent in
                extents(&self.scenario.tables, range, during.end).filter_map(|extent| extent.changed(&during))
            {
                let parts = extent.level0_bytes(&during, flushes) / limit * EXTENTS;
                for part in extent.split(parts) {
                    if output.bytes >= limit
                        || output.span.is_some_and(|(_, last)| is_gap(&last, &part.span().0))
                    {
                        layers.extend(self.finish(&std::mem::take(&mut output), LayerKind::Level0, lsns));
                    }
                    output.add(
                        part.span(),
                        part.changed_pages(&during),
                        part.level0_bytes(&during, flushes),
                    );
                }
            }
        }
        layers.extend(self.finish(&output, LayerKind::Level0, lsns));
        layers
    }

    /// The cuts of a partition's compaction.
    pub fn partition(&mut self, map: &LayerMap, job: &PartitionJob, retained: &Retained) -> Vec<Merged> {
        let (mut during, _) = self.left((job.of.through, job.through), Lsn(0));
        if job.reclaims.is_some() {
            during.start = 0.0;
        }
        let limit = self.scenario.plan.layer_bytes;
        let before = job
            .of
            .current
            .and_then(|id| map.get(id))
            .map_or(0, |desc| desc.bytes);
        let mut cut_bytes = PartitionJob::first_cut(before, limit);
        let mut cuts = Vec::new();
        let (mut from, mut current, mut history) = (job.pages.from, Output::default(), Output::default());
        let extents = extents(&self.scenario.tables, job.pages, during.end);
        for extent in extents.filter(|extent| extent.table.dropped > during.start) {
            let old: f64 = extent
                .history(&during, retained)
                .iter()
                .map(|(_, bytes)| bytes)
                .sum();
            let parts = old.max(extent.current_bytes(during.end)) / limit as f64 * EXTENTS;
            for part in extent.split(parts) {
                if current.bytes >= cut_bytes as f64 || history.bytes >= limit as f64 {
                    let pages = PageRange {
                        from,
                        to: Some(part.span().0),
                    };
                    cuts.push(self.cut(
                        job,
                        pages,
                        &std::mem::take(&mut current),
                        std::mem::take(&mut history),
                    ));
                    (from, cut_bytes) = (part.span().0, limit);
                }
                if part.table.dropped > during.end {
                    current.add(part.span(), part.pages(), part.current_bytes(during.end));
                }
                self.keep(&mut history, (part, during.clone()), retained);
            }
        }
        cuts.push(self.cut(job, PageRange { from, ..job.pages }, &current, history));
        cuts
    }

    fn cut(
        &mut self,
        job: &PartitionJob,
        pages: PageRange,
        current: &Output<'_>,
        history: Output<'a>,
    ) -> Merged {
        let (history, superseded) = self.finish_history(history, &job.inputs).unzip();
        let mut of = job.of.clone();
        of.from = pages.from;
        Merged {
            pages,
            of,
            through: job.through,
            current: self.finish(current, LayerKind::Current, (Lsn(1), job.through)),
            history,
            superseded,
            pinned: Vec::new(),
            reclaimed: job.reclaims.clone(),
        }
    }

    /// Adds the versions that stay readable to a history layer.
    fn keep(&self, output: &mut Output<'a>, (extent, during): Versions<'a>, retained: &Retained) {
        let kept = extent.history(&during, retained);
        for (until, bytes) in &kept {
            let is_point = *until < retained.horizon;
            output.superseded.add(
                Lsn(self.clock.lsn(*until).0 + u64::from(is_point)),
                bytes.ceil() as u64,
            );
        }
        if !kept.is_empty() {
            let bytes: f64 = kept.iter().map(|(_, bytes)| bytes).sum();
            let pages = extent.pages() * (bytes / extent.current_bytes(during.end)).min(1.0);
            output.add(extent.span(), pages, bytes);
            output.versions.push((extent, during));
        }
    }

    fn finish_history(&mut self, output: Output<'a>, inputs: &[LayerId]) -> Option<(LayerDesc, Superseded)> {
        let oldest = output
            .versions
            .iter()
            .map(|(extent, during)| self.clock.lsn(extent.oldest(during.start)));
        let newest = output
            .versions
            .iter()
            .map(|(extent, _)| self.clock.lsn(extent.last_change()));
        let lsns = (
            oldest.min()?,
            newest.max()?.min(Lsn(output.superseded.until()?.0 - 1)),
        );
        let desc = self.finish(&output, LayerKind::History, (lsns.0.min(lsns.1), lsns.1))?;
        self.history.insert(
            desc.id,
            (output.versions, self.writes(inputs.iter().copied()) + 1),
        );
        Some((desc, output.superseded))
    }

    pub fn rewrite(&mut self, map: &LayerMap, job: &RewriteJob, retained: &Retained) -> Revision {
        let inputs: Vec<&LayerDesc> = job.inputs.iter().filter_map(|id| map.get(*id)).collect();
        let versions = job
            .inputs
            .iter()
            .filter_map(|id| self.history.get(id))
            .flat_map(|(versions, _)| versions);
        let versions =
            versions.filter_map(|(extent, during)| Some((extent.within(job.pages)?, during.clone())));
        let mut output = Output::default();
        if job.kind == RewriteKind::Thin {
            versions.for_each(|versions| self.keep(&mut output, versions, retained));
            return job.revision(self.finish_history(output, &job.inputs));
        }
        let (versions, mut lsns) = (versions.collect(), (Lsn::MAX, Lsn(0)));
        for desc in &inputs {
            let span = desc.pages_span.expect("a layer of pages");
            output.add(span, desc.pages as f64, (desc.bytes - OVERHEAD_BYTES) as f64);
            lsns = (lsns.0.min(desc.first), lsns.1.max(desc.last));
        }
        let desc = self
            .finish(&output, inputs[0].kind, lsns)
            .expect("a job has inputs");
        if desc.kind == LayerKind::History {
            self.history
                .insert(desc.id, (versions, self.writes(job.inputs.iter().copied()) + 1));
        }
        job.revision(Some((desc, output.superseded)))
    }
}
