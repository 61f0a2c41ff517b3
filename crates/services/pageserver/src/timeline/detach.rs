//! A branch becomes independent of its parent: what it reads there becomes its own.
//!
//! ```text
//!   a page at an LSN ─► own layers ─► base: the page as it was at the branch point      instead of ─► parent
//! ```
//!
//! A *base* is layers of history with an image of every page at the branch point, below everything that the branch has.
//! They are made range by range, in the order of the pages, as the last thing that compaction does, and each counts when
//! its manifest is stored. The manifest says how far it is ([`crate::storage::manifest::Manifest::based`]), so whatever interrupts
//! it, the next one goes on there, and no layer is ever without a manifest that names it for long. With the last range the
//! same manifest gives up the parent and has a catalogue layer with everything as of the branch point.
//!
//! **Which pages there are** nobody keeps a list of; the indexes of the ancestors' layers tell how far each relation may
//! reach, and databases that were copied have what their template has. A page that turns out to be zeros needs no image.
//!
//! **Who still reads the parent** began before, and holds the [`Link`]. Only when the last of them is through does the
//! parent forget the branch point, and may give up what was kept for it. Should the process end in between, the next owner
//! finds a manifest without a parent and has it forget then.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lakebed_layer::format::LayerWriter;
use lakebed_layer::{Base, LayerDesc, LayerKind, ValueKind};
use lakebed_types::{PageKey, RelTag, ShardIdentity, TimelineId};
use tokio::sync::OnceCell;

use super::layer_set::LayerSet;
use super::read::{Cost, Reader};
use super::{Common, Link, TimelineError, blocking, in_background};
use crate::catalogue::below::Shared;
use crate::catalogue::{Catalogue, DatabasePlace, Encoded};
use crate::maintenance::background;
use crate::storage::disk_space::Room;
use crate::storage::layer_store::LayerSink;

/// How long reads of the parent are waited for at a time; a read takes no longer.
const READS_END: Duration = Duration::from_secs(60);
/// Pause between two looks.
const LOOK: Duration = Duration::from_millis(10);

/// How far a branch is, for people.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Detached {
    /// It reads from no parent, durably, and the parent has forgotten it.
    pub done: bool,
    /// Pages that have a base, or need none. Counted since the start of this process.
    pub pages_done: u64,
    /// Pages that there may be; 0 before that is known.
    pub pages_known: u64,
}

/// Pages of which ancestors may have something.
#[derive(Debug, Default)]
struct Pages {
    /// Blocks of each fork.
    relations: BTreeMap<RelTag, u32>,
    /// All others.
    others: BTreeSet<PageKey>,
}

impl Pages {
    fn add(&mut self, key: PageKey) {
        match key {
            PageKey::Rel { rel, block } => self.reach(rel, block.saturating_add(1)),
            PageKey::Slru { .. } | PageKey::Control => {
                self.others.insert(key);
            }
        }
    }

    fn reach(&mut self, rel: RelTag, blocks: u32) {
        let known = self.relations.entry(rel).or_insert(0);
        *known = blocks.max(*known);
    }

    /// A database has what another one has.
    fn copy(&mut self, to: DatabasePlace, from: DatabasePlace) {
        let of_template = |rel: &RelTag| (rel.spcnode, rel.dbnode) == from;
        let copies: Vec<(RelTag, u32)> = self
            .relations
            .iter()
            .filter(|(rel, _)| of_template(rel))
            .map(|(rel, blocks)| {
                let (spcnode, dbnode) = to;
                (
                    RelTag {
                        spcnode,
                        dbnode,
                        ..*rel
                    },
                    *blocks,
                )
            })
            .collect();
        for (rel, blocks) in copies {
            self.reach(rel, blocks);
        }
    }

    fn count(&self) -> u64 {
        let blocks = self.relations.values().map(|blocks| u64::from(*blocks));
        blocks.sum::<u64>() + self.others.len() as u64
    }

    /// Those of the shard, ascending, from one on.
    fn from(&self, from: PageKey, shard: ShardIdentity) -> impl Iterator<Item = PageKey> {
        let (first, block) = match from {
            PageKey::Rel { rel, block } => (Some(rel), block),
            PageKey::Slru { .. } | PageKey::Control => (None, 0),
        };
        let relations = first.into_iter().flat_map(move |first| {
            self.relations.range(first..).flat_map(move |(&rel, &blocks)| {
                let begin = if rel == first { block } else { 0 };
                (begin..blocks).map(move |block| PageKey::Rel { rel, block })
            })
        });
        let all = relations.chain(self.others.range(from..).copied());
        all.filter(move |key| shard.owns(key))
    }
}

/// A range that is being given its base.
pub struct Basing {
    /// Where the range begins.
    from: PageKey,
    /// Where to go on.
    next: PageKey,
    pages: Arc<Pages>,
    writer: Option<LayerWriter<LayerSink>>,
    _room: Room,
}

/// A range that has its base, which counts once it is committed.
pub struct Based {
    from: PageKey,
    /// Where the next one begins; none: this is the last.
    to: Option<PageKey>,
    layer: Option<LayerDesc>,
}

/// Copies the pages that a branch reads from its ancestors, then unlinks it.
#[derive(Debug)]
pub(super) struct Detacher {
    common: Arc<Common>,
    reader: Arc<Reader>,
    layers: Arc<LayerSet>,
    wanted: AtomicBool,
    pages: OnceCell<Arc<Pages>>,
    done: AtomicU64,
    /// The former parent, until it has removed the branch point.
    former: Mutex<Option<Arc<Link>>>,
}

impl Detacher {
    pub fn new(common: &Arc<Common>, reader: &Arc<Reader>, layers: &Arc<LayerSet>) -> Arc<Self> {
        Arc::new(Detacher {
            common: common.clone(),
            reader: reader.clone(),
            layers: layers.clone(),
            wanted: AtomicBool::new(false),
            pages: OnceCell::new(),
            done: AtomicU64::new(0),
            former: Mutex::default(),
        })
    }

    fn former(&self) -> MutexGuard<'_, Option<Arc<Link>>> {
        self.former.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn detach(&self) {
        self.wanted.store(true, Ordering::Relaxed);
        self.common.compaction_due.notify_one();
    }

    pub fn detached(&self) -> Detached {
        let pages = self.pages.get();
        Detached {
            done: self.common.parent().is_none() && self.former().is_none(),
            pages_done: self.done.load(Ordering::Relaxed),
            pages_known: pages.map_or(0, |pages| pages.count()),
        }
    }

    pub fn is_detaching(&self) -> bool {
        self.wanted.load(Ordering::Relaxed) && !self.detached().done
    }

    pub fn hangs_on(&self, timeline: TimelineId) -> bool {
        let links = [self.common.parent(), self.former().clone()];
        links
            .iter()
            .flatten()
            .any(|link| link.timeline.identity.timeline == timeline)
    }

    /// Begins with the next range, if it is to be detached.
    pub async fn next_base(self: &Arc<Self>) -> Result<Option<Box<Basing>>, TimelineError> {
        let Some(link) = self.common.parent() else {
            return Ok(None);
        };
        if !self.wanted.load(Ordering::Relaxed) {
            return Ok(None);
        }
        // What ancestors have in their memory alone would not be found below.
        let mut next = Some(link);
        while let Some(link) = next {
            if link.timeline.disk_consistent() < link.lsn {
                link.timeline.flush().await?;
            }
            next = link.timeline.parent();
        }
        let room = self
            .layers
            .files()
            .disk()
            .room_to_compact(
                self.common.identity.owner(),
                self.common.thresholds.plan.layer_bytes,
            )
            .await;
        let of = self.clone();
        let find = || async move {
            blocking("finding the pages of a branch", move || of.pages_of_ancestors()).await
        };
        let pages = self.pages.get_or_try_init(find).await?.clone();
        let from = self.layers.lock().await.header().based.unwrap_or(PageKey::LOWEST);
        Ok(Some(Box::new(Basing {
            from,
            next: from,
            pages,
            writer: None,
            _room: room,
        })))
    }

    /// Reads the indexes of all layers of the ancestors.
    fn pages_of_ancestors(&self) -> Result<Arc<Pages>, TimelineError> {
        let mut pages = Pages::default();
        let mut link = self.common.parent();
        while let Some(ancestor) = link {
            let timeline = &ancestor.timeline;
            // One layer at a time, so that the others can be evicted. If a compaction replaces one, its outputs are read.
            let (mut seen, mut is_complete) = (BTreeSet::new(), false);
            while !std::mem::replace(&mut is_complete, true) {
                let map = timeline.layer_map();
                for desc in map
                    .layers()
                    .filter(|desc| desc.pages_span.is_some() && seen.insert(desc.id))
                {
                    is_complete &= timeline.obtaining_here(|| {
                        let layers = timeline.common.layers();
                        if layers.map.get(desc.id).is_none() {
                            return Ok(false);
                        }
                        let read = layers.reader(desc.id)?.for_each_page(|key| pages.add(key));
                        read.map(|()| true).map_err(|error| layers.blame(error.into()))
                    })?;
                }
            }
            link = timeline.parent();
        }
        let start = self.common.identity.start;
        for (to, from) in self
            .common
            .catalogue
            .ask(|catalogue| catalogue.copied_databases(start))
        {
            pages.copy(to, from);
        }
        Ok(Arc::new(pages))
    }

    pub async fn base_for(
        self: &Arc<Self>,
        mut basing: Box<Basing>,
        time: Duration,
    ) -> Result<(Box<Basing>, Option<Based>), TimelineError> {
        self.reader.check_key()?;
        let this = self.clone();
        let work = move || {
            let begin = Instant::now();
            let (pages, next, from) = (basing.pages.clone(), basing.next, basing.from);
            let mut to = None;
            for key in pages.from(next, this.common.identity.shard) {
                let full = basing
                    .writer
                    .as_ref()
                    .is_some_and(|writer| writer.bytes() >= this.common.thresholds.plan.layer_bytes);
                if full {
                    to = Some(key);
                    break;
                }
                if begin.elapsed() >= time {
                    basing.next = key;
                    return Ok((basing, None));
                }
                this.base_of(&key, &mut basing.writer)?;
                background::give_way();
                this.done.fetch_add(1, Ordering::Relaxed);
            }
            let mut layer = None;
            if let Some(writer) = basing.writer.take() {
                let start = this.common.identity.start;
                layer = Some(this.layers.finish_layer(writer, start..=start, &[])?);
            }
            Ok((basing, Some(Based { from, to, layer })))
        };
        in_background("the base of a branch", work).await
    }

    /// Writes the page as it was at the branch point.
    fn base_of(
        &self,
        key: &PageKey,
        writer: &mut Option<LayerWriter<LayerSink>>,
    ) -> Result<(), TimelineError> {
        let start = self.common.identity.start;
        let (kind, body) = match key {
            PageKey::Control => {
                let Some(control) = self
                    .common
                    .fetcher
                    .obtaining_here(|| self.reader.control(start))?
                else {
                    return Ok(());
                };
                (ValueKind::State, control)
            }
            _ => {
                let read = || self.reader.page_of_life(key, start, &mut Cost::default());
                let page = self.common.fetcher.obtaining_here(read)?;
                (ValueKind::Image, Bytes::from(page as Box<[u8]>))
            }
        };
        // Zeros are what a page without any version is.
        if kind == ValueKind::Image && body.iter().all(|&byte| byte == 0) {
            return Ok(());
        }
        let writer = match writer {
            Some(writer) => writer,
            None => writer.insert(self.layers.begin_layer(LayerKind::History)?),
        };
        Ok(writer.body(key, start, kind, &body)?)
    }

    pub async fn commit_base(self: &Arc<Self>, based: Based) -> Result<(), TimelineError> {
        let Based { from, to, layer } = based;
        let last = to.is_none();
        // Staging verifies the copies, for which the parent will give up its pages.
        let mut staged = Vec::new();
        if let Some(layer) = &layer {
            staged.push(self.layers.stage(layer).await?);
        }
        let mut catalogue = None;
        if last {
            let this = self.clone();
            let base = blocking("the base of a catalogue", move || this.base_of_catalogue()).await?;
            staged.push(self.layers.stage(&base.0).await?);
            catalogue = Some(base);
        }
        let base = Base {
            from,
            pages: layer,
            catalogue: catalogue.as_ref().map(|(layer, _)| *layer),
        };
        let detached = |parent| {
            if let Some((_, resident)) = catalogue {
                let start = self.common.identity.start;
                self.common.catalogue.change(|own| own.rest_on(resident, start));
                *self.former() = parent;
            }
        };
        self.layers.commit_base(base, to, detached).await?;
        if last {
            tracing::info!(timeline = %self.common.identity.timeline, "the branch is detached from its parent");
        }
        Ok(())
    }

    /// Everything as of the branch point: a catalogue layer, and what stays resident in the parent's place.
    fn base_of_catalogue(&self) -> Result<(LayerDesc, Shared), TimelineError> {
        let start = self.common.identity.start;
        let entries = self.common.catalogue.ask(|catalogue| catalogue.as_of(start));
        let entries: Vec<_> = entries.into_iter().map(|entry| (start, entry)).collect();
        let layer = self
            .layers
            .write_catalogue(&Encoded::of(&entries), start..=start)?;
        let mut base = Catalogue::default();
        base.add_all(&entries);
        Ok((layer, Shared::new(base)))
    }

    pub async fn leave_parent(&self) -> Result<(), TimelineError> {
        let Some(parent) = self.former().as_ref().map(|link| link.timeline.clone()) else {
            return Ok(());
        };
        let deadline = tokio::time::Instant::now() + READS_END;
        let is_read = |link: &Arc<Link>| Arc::strong_count(link) > 1;
        while self.former().as_ref().is_some_and(is_read) {
            if tokio::time::Instant::now() >= deadline {
                return Err(TimelineError::ParentIsRead(parent.identity.timeline));
            }
            tokio::time::sleep(LOOK).await;
        }
        parent.remove_branch(self.common.identity.timeline).await?;
        *self.former() = None;
        Ok(())
    }
}
