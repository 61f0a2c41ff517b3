//! A page at an LSN.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lakebed_layer::format::ReadCount;
use lakebed_layer::{Chain, LayerId, LayerKind, MakeImage, ReadPoints, SinceImage, Value, read_by};
use lakebed_redo::{PageBytes, checksum};
use lakebed_types::{Lsn, PageKey};

use super::explain::Source;
use super::{Layers, Link, State, Timeline, TimelineError};
use crate::catalogue::{Catalogue, Life};
use crate::read::reconstruct;
use crate::storage::layer_store::Layer;

/// What a read cost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// Values that were replayed: an image alone is 1, an unchanged page 0.
    pub values: usize,
    /// Layers and blocks.
    pub layers: ReadCount,
    /// Of those, what was replayed on top of an image, or of zeros.
    pub since: SinceImage,
    /// Time of the replay.
    pub redo: Duration,
    /// Time of all of it; a page of several that are read together has its part of what was done for all.
    pub took: Duration,
}

/// Who wants to know how a chain is collected.
pub(super) trait Watch {
    /// What `source` has of the page is in the chain now.
    fn asked(&mut self, timeline: &Timeline, source: Source, chain: &Chain, count: &ReadCount);
}

/// Nobody.
impl Watch for () {
    fn asked(&mut self, _: &Timeline, _: Source, _: &Chain, _: &ReadCount) {}
}

/// What a timeline has on disk, as it is at one moment. Several reads may go through it: each layer is opened once then, and
/// between threads that read, its locks and counts cost as much as a look into it.
pub(super) struct View {
    layers: Arc<Layers>,
    open: Vec<(LayerId, Arc<Layer>)>,
    /// Layers and parent are looked at together: a branch that is detached gets the ones and gives up the other at once.
    next: Option<Arc<Link>>,
    /// Deltas from current layers and those of level 0 that are not counted yet.
    replayed: usize,
}

impl View {
    pub(super) fn of(state: &State) -> View {
        View {
            layers: state.layers.clone(),
            open: Vec::new(),
            next: state.parent.clone(),
            replayed: 0,
        }
    }

    /// The reads through it are done; this page stands for all of them.
    pub(super) fn end(self, timeline: &Timeline, key: &PageKey) -> Option<Arc<Link>> {
        timeline.count_replayed(&self.layers.map, key, self.replayed);
        self.next
    }

    /// Offers `chain` what the layers of `timeline` have of the page.
    fn read(
        &mut self,
        timeline: &Timeline,
        key: &PageKey,
        chain: &mut Chain,
        count: &mut ReadCount,
        watch: &mut impl Watch,
    ) -> Result<(), TimelineError> {
        let View {
            layers,
            open,
            replayed,
            ..
        } = self;
        let read = read_by(&layers.map, key, chain, |desc, page, chain| {
            let at = match open.iter().position(|(id, _)| *id == desc.id) {
                Some(at) => at,
                None => {
                    open.push((desc.id, layers.page_reader(desc.id)?));
                    open.len() - 1
                }
            };
            let before = chain.len();
            if let Some((_, layer)) = open.get(at) {
                layer.read(page, chain, &timeline.index_cache, count)?;
            }
            if desc.kind != LayerKind::History {
                *replayed += (chain.len() - before).saturating_sub(usize::from(chain.has_base()));
            }
            let source = Source::Layer {
                id: desc.id,
                kind: desc.kind,
                first: desc.first,
                last: desc.last,
            };
            watch.asked(timeline, source, chain, count);
            Ok(())
        });
        read.map_err(|error| layers.blame(error))
    }
}

impl Timeline {
    /// Offers `chain` what this timeline and its ancestors have of the page.
    pub(super) fn collect(
        &self,
        key: &PageKey,
        chain: &mut Chain,
        count: &mut ReadCount,
        watch: &mut impl Watch,
    ) -> Result<(), TimelineError> {
        let mut view = self.read(|state| {
            self.collect_from_memory(state, key, chain, count, watch);
            View::of(state)
        });
        let collected = self.collect_from_layers(&mut view, key, chain, count, watch);
        view.end(self, key);
        collected
    }

    pub(super) fn collect_from_memory(
        &self,
        state: &State,
        key: &PageKey,
        chain: &mut Chain,
        count: &ReadCount,
        watch: &mut impl Watch,
    ) {
        state.active.read(key, chain);
        watch.asked(self, Source::Memory, chain, count);
        if let Some(frozen) = &state.frozen {
            frozen.table.read(key, chain);
            watch.asked(self, Source::Frozen, chain, count);
        }
    }

    /// The rest, from what `view` shows and from ancestors.
    pub(super) fn collect_from_layers(
        &self,
        view: &mut View,
        key: &PageKey,
        chain: &mut Chain,
        count: &mut ReadCount,
        watch: &mut impl Watch,
    ) -> Result<(), TimelineError> {
        view.read(self, key, chain, count, watch)?;
        if chain.is_complete() {
            return Ok(());
        }
        let mut next = view.next.clone();
        while let Some(link) = next.filter(|_| !chain.is_complete()) {
            chain.limit(link.lsn);
            let parent = &*link.timeline;
            let mut view = parent.read(|state| {
                parent.collect_from_memory(state, key, chain, count, watch);
                View::of(state)
            });
            let read = view.read(parent, key, chain, count, watch);
            next = view.end(parent, key);
            read?;
        }
        Ok(())
    }

    /// A relation's or SLRU's page at an LSN: zeros if it has no version.
    ///
    /// # Errors
    /// See [`TimelineError`].
    pub fn page(&self, key: &PageKey, lsn: Lsn) -> Result<Box<PageBytes>, TimelineError> {
        self.page_and_cost(key, lsn).map(|(page, _)| page)
    }

    /// As [`Timeline::page`], and what it cost.
    ///
    /// # Errors
    /// See [`TimelineError`].
    pub fn page_and_cost(&self, key: &PageKey, lsn: Lsn) -> Result<(Box<PageBytes>, Cost), TimelineError> {
        if !self.identity.shard.owns(key) {
            return Err(TimelineError::WrongShard(*key));
        }
        let mut cost = Cost::default();
        let page = self.if_kept(lsn, || self.page_of_life(key, lsn, &mut cost))?;
        Ok((page, cost))
    }

    /// A page as it is handed out: with its checksum, if the cluster's pages carry one. Redo leaves that alone, as
    /// Postgres does until it writes the page.
    pub(super) fn sealed(&self, key: &PageKey, mut page: Box<PageBytes>) -> Bytes {
        if let (PageKey::Rel { block, .. }, true) = (key, self.identity.cluster.data_checksums) {
            checksum::set(&mut page, *block);
        }
        Bytes::from(page as Box<[u8]>)
    }

    /// Where the history of the page begins that counts at `lsn`.
    pub(super) fn life(&self, key: &PageKey, lsn: Lsn) -> Life {
        self.catalogue(|catalogue| life(catalogue, key, lsn))
    }

    pub(super) fn page_of_life(
        &self,
        key: &PageKey,
        lsn: Lsn,
        cost: &mut Cost,
    ) -> Result<Box<PageBytes>, TimelineError> {
        let life = self.life(key, lsn);
        let mut chain = Chain::new(life.floor, lsn);
        self.collect(key, &mut chain, &mut cost.layers, &mut ())?;
        self.page_of_chain(key, (life, lsn), chain, cost)
    }

    /// The page that it began as a copy of, with its whole database.
    pub(super) fn copied(&self, key: &PageKey, life: &Life) -> Option<PageKey> {
        match (key, life.copied_from) {
            (PageKey::Rel { block, .. }, Some(rel)) => Some(PageKey::Rel { rel, block: *block }),
            _ => None,
        }
    }

    /// What a chain makes of a page whose life at `lsn` this is.
    pub(super) fn page_of_chain(
        &self,
        key: &PageKey,
        (life, lsn): (Life, Lsn),
        chain: Chain,
        cost: &mut Cost,
    ) -> Result<Box<PageBytes>, TimelineError> {
        let begin = match self.copied(key, &life).filter(|_| !chain.has_base()) {
            // The copy was made of the template's files as of this record, which is after everything before it.
            Some(source) => {
                let page = self.page_of_life(&source, life.floor, cost)?;
                // When a branch is detached, here or further down, nothing before its beginning is found any more, and the page has an
                // image of its own. The catalogue is the first to change.
                if self.life(key, lsn) != life {
                    return self.page_of_life(key, lsn, cost);
                }
                (page, false)
            }
            None => reconstruct::begin(chain.values().next()),
        };
        self.replay(key, chain, begin, cost)
    }

    /// Replays a chain on what its page begins as; that may be the chain's oldest value already.
    pub(super) fn replay(
        &self,
        key: &PageKey,
        chain: Chain,
        (mut page, has_oldest): (Box<PageBytes>, bool),
        cost: &mut Cost,
    ) -> Result<Box<PageBytes>, TimelineError> {
        let begin = Instant::now();
        let cluster = &self.identity.cluster;
        let values = chain.values().skip(usize::from(has_oldest));
        let replayed = reconstruct::replay(cluster, &self.managers, key, &mut page, values);
        cost.values += chain.len();
        cost.since = chain.since_image();
        cost.redo += begin.elapsed();
        match replayed {
            Ok(()) => Ok(page),
            Err(source) => Err(TimelineError::Reconstruct { key: *key, source }),
        }
    }

    /// The control state's bytes at an LSN.
    ///
    /// # Errors
    /// See [`TimelineError`].
    pub fn control(&self, lsn: Lsn) -> Result<Bytes, TimelineError> {
        self.if_kept(lsn, || {
            let mut chain = Chain::new(Lsn(0), lsn);
            self.collect(&PageKey::Control, &mut chain, &mut ReadCount::default(), &mut ())?;
            let newest = chain.into_values().last();
            newest
                .map(|(_, value)| value.body)
                .ok_or(TimelineError::NoControl(lsn))
        })
    }
}

pub(super) fn life(catalogue: &Catalogue, key: &PageKey, lsn: Lsn) -> Life {
    match key {
        PageKey::Rel { rel, block } => catalogue.life(*rel, *block, lsn),
        _ => Life {
            floor: Lsn(0),
            copied_from: None,
        },
    }
}

/// Makes the images of a merge.
pub(super) struct Redo<'a> {
    pub timeline: &'a Timeline,
    /// LSNs that the merge keeps.
    pub points: &'a ReadPoints,
}

impl Redo<'_> {
    /// Whether somebody reads the page between `lsn` and the end of its life. Otherwise its values are given up, and so may be what
    /// they need: the template of a copy, or that it was one.
    fn is_read(&mut self, key: &PageKey, lsn: Lsn) -> bool {
        let end = self.ends(key).into_iter().find(|end| *end >= lsn);
        self.points.newest_in(lsn, end.unwrap_or(Lsn::MAX)).is_some()
    }
}

impl MakeImage for Redo<'_> {
    type Error = TimelineError;

    fn read(&mut self, key: &PageKey, lsn: Lsn) -> Result<Option<Bytes>, TimelineError> {
        if !self.is_read(key, lsn) {
            return Ok(None);
        }
        let read = || self.timeline.page_of_life(key, lsn, &mut Cost::default());
        built(key, self.timeline.obtaining_here(read))
    }

    fn ends(&mut self, key: &PageKey) -> Vec<Lsn> {
        match key {
            PageKey::Rel { rel, block } => {
                // Others were the parent's: what began after them is there.
                let start = self.timeline.identity.start;
                let ends = |catalogue: &Catalogue| catalogue.ends(*rel, *block, start);
                self.timeline.catalogue(ends)
            }
            _ => Vec::new(),
        }
    }

    fn image(
        &mut self,
        key: &PageKey,
        lsn: Lsn,
        values: &[(Lsn, Value)],
    ) -> Result<Option<Bytes>, TimelineError> {
        let timeline = self.timeline;
        // Its versions are not steps from one to the next.
        if *key == PageKey::Control || !self.is_read(key, lsn) {
            return Ok(None);
        }
        let life = timeline.life(key, lsn);
        let page = timeline.obtaining_here(|| {
            let (mut chain, mut cost) = (Chain::new(life.floor, lsn), Cost::default());
            chain.offer(values.iter().cloned());
            if !chain.is_complete() {
                // What is below the inputs: the parent's, or after a detachment the own base, in layers of history.
                let start = timeline.identity.start;
                chain.limit(start);
                timeline.collect(key, &mut chain, &mut cost.layers, &mut ())?;
            }
            timeline.page_of_chain(key, (life, lsn), chain, &mut cost)
        });
        built(key, page)
    }
}

/// The image of a merge. Without one it keeps the page's values, and readers of a page that cannot be replayed hear of it; the others
/// must not wait for it.
fn built(key: &PageKey, page: Result<Box<PageBytes>, TimelineError>) -> Result<Option<Bytes>, TimelineError> {
    match page {
        Ok(page) => Ok(Some(Bytes::from(page as Box<[u8]>))),
        Err(error @ TimelineError::Reconstruct { .. }) => {
            tracing::warn!(page = %key, %error, "could not create a page image");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}
