//! The expected bytes of a table's pages in each kind of layer. Times are seconds since the start of the simulation.

use std::ops::Range;

use lakebed_layer::{ImagePolicy, PageRange, SinceImage, ValueKind};
use lakebed_types::{ForkNumber, PageKey, RelTag};

/// One shard's part of a relation whose pages behave alike.
#[derive(Clone, Debug)]
pub struct Table {
    pub(crate) pages: u32,
    image_bytes: f64,
    delta_bytes: f64,
    /// Deltas between two images.
    chain: f64,
    /// Deltas a second for each page.
    rate: f64,
    /// Its pages are created evenly over this time.
    loaded: Range<f64>,
    pub(crate) dropped: f64,
}

impl Table {
    /// A table that was loaded long ago. The sizes are those of a stored image and a stored delta.
    pub fn new(pages: f64, image_bytes: f64, delta_bytes: f64) -> Table {
        let mut since = SinceImage::default();
        while !since.is_due(&ImagePolicy::default()) {
            since.add(ValueKind::Delta, delta_bytes as usize);
        }
        Table {
            pages: pages.ceil() as u32,
            image_bytes,
            delta_bytes,
            chain: f64::from(since.deltas),
            rate: 0.0,
            loaded: -1e8 - 1.0..-1e8,
            dropped: f64::INFINITY,
        }
    }

    /// Once it is loaded, random pages get this many bytes of deltas a second.
    pub fn updated(mut self, bytes_per_second: f64) -> Table {
        self.rate = bytes_per_second / self.delta_bytes / f64::from(self.pages);
        self
    }

    /// It is loaded during this time.
    pub fn loaded(self, loaded: Range<f64>) -> Table {
        Table { loaded, ..self }
    }

    /// It is dropped at this time.
    pub fn dropped(self, dropped: f64) -> Table {
        Table { dropped, ..self }
    }

    fn pages_at(&self, time: f64) -> u32 {
        let done = (time - self.loaded.start) / (self.loaded.end - self.loaded.start);
        (f64::from(self.pages) * done.clamp(0.0, 1.0)) as u32
    }

    /// Deltas of each page until then.
    fn deltas(&self, time: f64) -> f64 {
        self.rate * (time.min(self.dropped) - self.loaded.end).max(0.0)
    }

    /// Images of each page until then. On average, half a chain follows the last one.
    fn images(&self, time: f64) -> f64 {
        (self.deltas(time) / self.chain - 0.5).max(0.0)
    }

    /// Bytes of WAL until then.
    pub(crate) fn wal(&self, time: f64) -> f64 {
        f64::from(self.pages_at(time)) * self.image_bytes
            + f64::from(self.pages) * self.deltas(time) * self.delta_bytes
    }
}

/// The times that stay readable.
pub(crate) struct Retained {
    pub horizon: f64,
    /// Ascending, and before the horizon.
    pub points: Vec<f64>,
}

/// Neighbouring pages of one table.
#[derive(Clone, Debug)]
pub(crate) struct Extent<'a> {
    number: u32,
    pub table: &'a Table,
    blocks: Range<u32>,
}

pub(crate) const ALL_PAGES: PageRange = PageRange {
    from: PageKey::LOWEST,
    to: None,
};

/// The pages in a range that were created until `time`.
pub(crate) fn extents(tables: &[Table], range: PageRange, time: f64) -> impl Iterator<Item = Extent<'_>> {
    let whole = move |(number, table)| Extent {
        number,
        table,
        blocks: 0..Table::pages_at(table, time),
    };
    (0..)
        .zip(tables)
        .map(whole)
        .filter_map(move |extent| extent.within(range))
}

impl<'a> Extent<'a> {
    fn key(&self, block: u32) -> PageKey {
        let rel = RelTag {
            spcnode: 1663,
            dbnode: 5,
            relnode: self.number,
            fork: ForkNumber::Main,
        };
        PageKey::Rel { rel, block }
    }

    pub fn span(&self) -> (PageKey, PageKey) {
        (self.key(self.blocks.start), self.key(self.blocks.end - 1))
    }

    pub fn range(&self) -> PageRange {
        PageRange {
            from: self.key(self.blocks.start),
            to: Some(self.key(self.blocks.end)),
        }
    }

    pub fn pages(&self) -> f64 {
        self.blocks.len() as f64
    }

    fn cut(&self, start: u32, end: u32) -> Option<Extent<'a>> {
        let blocks = start.max(self.blocks.start)..end.min(self.blocks.end);
        (!blocks.is_empty()).then_some(Extent { blocks, ..*self })
    }

    pub fn within(&self, range: PageRange) -> Option<Extent<'a>> {
        let block = |key| match key {
            PageKey::Rel { rel, block } if rel.relnode == self.number => block,
            PageKey::Rel { rel, .. } if rel.relnode < self.number => 0,
            _ => u32::MAX,
        };
        self.cut(block(range.from), range.to.map_or(u32::MAX, block))
    }

    /// Splits it into about so many equal parts.
    pub fn split(self, parts: f64) -> impl Iterator<Item = Extent<'a>> {
        let step = (self.pages() / parts.max(1.0)).ceil() as u32;
        self.blocks
            .clone()
            .step_by(step as usize)
            .filter_map(move |start| self.cut(start, start + step))
    }

    fn created(&self, during: &Range<f64>) -> Option<Extent<'a>> {
        self.cut(self.table.pages_at(during.start), self.table.pages_at(during.end))
    }

    fn deltas(&self, during: &Range<f64>) -> f64 {
        self.table.deltas(during.end) - self.table.deltas(during.start)
    }

    /// The part that WAL may have changed.
    pub fn changed(&self, during: &Range<f64>) -> Option<Extent<'a>> {
        match self.deltas(during) > 0.0 {
            true => Some(self.clone()),
            false => self.created(during),
        }
    }

    /// The expected number of pages that WAL has changed.
    pub fn changed_pages(&self, during: &Range<f64>) -> f64 {
        let created = self.created(during).map_or(0.0, |created| created.pages());
        created.max(self.pages() * (1.0 - (-self.deltas(during)).exp()))
    }

    /// Its bytes in level 0. Each flush adds at most one image to a page.
    pub fn level0_bytes(&self, during: &Range<f64>, flushes: usize) -> f64 {
        let (table, deltas) = (self.table, self.deltas(during));
        let images = (deltas / table.chain).floor().min(flushes as f64);
        let created = self.created(during).map_or(0.0, |created| created.pages());
        (created + self.pages() * images) * table.image_bytes + self.pages() * deltas * table.delta_bytes
    }

    /// Its newest images and the deltas after them.
    pub fn current_bytes(&self, time: f64) -> f64 {
        let table = self.table;
        self.pages() * (table.image_bytes + table.deltas(time).min(table.chain / 2.0) * table.delta_bytes)
    }

    /// The time of the oldest value that is current at `time`.
    pub fn oldest(&self, time: f64) -> f64 {
        (time - self.table.chain / self.table.rate)
            .max(self.table.loaded.start)
            .max(0.0)
    }

    /// The time after which it gets no new value.
    pub fn last_change(&self) -> f64 {
        match self.table.rate > 0.0 {
            true => self.table.dropped,
            false => self.table.loaded.end,
        }
    }

    /// Of the versions that were superseded during this time, the bytes that stay readable, by the last time that reads them.
    pub fn history(&self, during: &Range<f64>, retained: &Retained) -> Vec<(f64, f64)> {
        let table = self.table;
        let segments = |from: f64, to: f64| {
            let images = table.images(to.min(during.end)) - table.images(from.max(during.start));
            self.pages() * images * (table.image_bytes + table.chain * table.delta_bytes)
        };
        let mut kept = Vec::new();
        let followers = retained.points.iter().skip(1).chain([&retained.horizon]);
        for (&point, &next) in retained.points.iter().zip(followers) {
            kept.push((point, segments(point, next.min(point + table.chain / table.rate))));
        }
        const STEPS: u8 = 16;
        let from = during.start.max(retained.horizon);
        let step = |number| from + (during.end - from) * f64::from(number) / f64::from(STEPS);
        kept.extend((0..STEPS).map(|number| (step(number + 1), segments(step(number), step(number + 1)))));
        if during.start < table.dropped && table.dropped <= during.end {
            let life = table.loaded.start..table.dropped;
            let point = retained
                .points
                .iter()
                .copied()
                .rfind(|point| life.contains(point));
            let until = Some(table.dropped)
                .filter(|dropped| *dropped > retained.horizon)
                .or(point);
            kept.extend(until.map(|until| (until, self.current_bytes(table.dropped))));
        }
        kept.retain(|(_, bytes)| *bytes > 0.0);
        kept
    }
}
