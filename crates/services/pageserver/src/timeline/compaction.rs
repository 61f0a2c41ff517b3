//! Layers are merged, as [`plan()`] says.
//!
//! The read points are all LSNs from the horizon on, and below it branch points, leases, and the LSNs at which databases
//! were copied ([`super::history`]). Before each plan the horizon rises as far as it may.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lakebed_layer::format::IndexCache;
use lakebed_layer::{
    Chain, DeadBytes, Edit, Finished, Job, LayerDesc, LayerId, MakeImage, MapError, Merge, MergeCount,
    MergeError, MergeRules, Plan, ReadPoints, Step, Value, plan, until_late,
};
use lakebed_redo::PageBytes;
use lakebed_types::{Lsn, PageKey};

use super::detach::Basing;
use super::layer_set::LayerSet;
use super::read::{Cost, Reader};
use super::{Common, Layers, Timeline, TimelineError, blocking, in_background};
use crate::catalogue::Catalogue;
use crate::catalogue::thin::{Progress, ThinnedTimes};
use crate::maintenance::background;
use crate::storage::layer_store::{LayerSink, LayerStoreError};
use crate::storage::local_file::LocalFile;

/// Bytes of index blocks that are kept while one looks for pages that are gone.
const DEAD_INDEX_BYTES: usize = 4 << 20;

/// A merge that runs.
pub struct Running {
    merge: Merge<LocalFile, LayerSink>,
    /// LSNs that it keeps.
    points: ReadPoints,
    read_often: bool,
}

/// What is to be done next.
pub enum Next {
    /// Nothing.
    Nothing,
    /// Catalogue layers become one.
    Catalogue(Vec<LayerId>),
    /// A merge, which has begun.
    Merge(Box<Running>),
    /// The next range of a branch that is being detached.
    Base(Box<Basing>),
}

/// What a slice of a merge did.
pub enum Slice {
    /// Time is up; there is more to do.
    Pause(Box<Running>),
    /// Layers are complete; they count once they are committed. There is more to do.
    Cut(Box<Running>, Box<Finished<LayerSink>>),
    /// The same, and nothing is left.
    Done(Box<Running>, Box<Finished<LayerSink>>),
}

impl Running {
    /// Whether every page gets an image, because reads have paid for it.
    pub fn is_of_read_often(&self) -> bool {
        self.read_often
    }

    /// Whether it is of level 0 alone.
    pub fn is_of_level0(&self) -> bool {
        matches!(self.merge, Merge::Level0(_))
    }

    /// What was done so far.
    pub fn count(&self) -> MergeCount {
        self.merge.count()
    }
}

impl From<MergeError<TimelineError>> for TimelineError {
    fn from(error: MergeError<TimelineError>) -> TimelineError {
        match error {
            MergeError::Read(error) => error.into(),
            MergeError::Write(error) => error.into(),
            MergeError::Create(source) => LayerStoreError::Create(source).into(),
            MergeError::Image { source, .. } => source,
        }
    }
}

/// Plans and runs one timeline's compactions.
#[derive(Debug)]
pub(super) struct Compactor {
    common: Arc<Common>,
    reader: Arc<Reader>,
    layers: Arc<LayerSet>,
    /// Bytes of dropped pages in each layer.
    dead: Mutex<DeadBytes>,
}

impl Compactor {
    pub fn new(common: &Arc<Common>, reader: &Arc<Reader>, layers: &Arc<LayerSet>) -> Arc<Self> {
        Arc::new(Compactor {
            common: common.clone(),
            reader: reader.clone(),
            layers: layers.clone(),
            dead: Mutex::default(),
        })
    }

    pub async fn plan_compaction(self: &Arc<Self>) -> Result<Next, TimelineError> {
        self.reader.check_key()?;
        self.layers.advance_history().await?;
        let points = self.layers.read_points().await;
        self.thin_catalogue(&points).await;
        let layers = self.common.layers();
        let dead = self.count_dead(&layers, &points).await;
        let replayed = self.reader.replays().by_partition().clone();
        let known = (&dead, &replayed);
        let job: Job = match plan(&layers.map, &points, &self.common.thresholds.plan, known) {
            None => return Ok(Next::Nothing),
            Some(Plan::Catalogue(layers)) => return Ok(Next::Catalogue(layers)),
            Some(Plan::Merge(job)) => job,
        };
        let rules = MergeRules {
            images: self.common.images.policy(),
            points,
            layer_bytes: self.common.thresholds.plan.layer_bytes,
            shard: self.common.identity.shard,
        };
        let mut readers = Vec::new();
        // Held by the merge from here on.
        for id in job.inputs() {
            readers.push(self.common.fetcher.obtaining(|| layers.reader(*id)).await?);
        }
        let read_often = matches!(&job, Job::Partition(job) if job.read_often);
        let points = rules.points.clone();
        Ok(Next::Merge(Box::new(Running {
            merge: Merge::new(job, rules, readers),
            points,
            read_often,
        })))
    }

    pub fn layers_until_late(&self) -> usize {
        until_late(&self.layers.map(), &self.common.thresholds.plan)
    }

    pub async fn merge_for(
        self: &Arc<Self>,
        mut running: Box<Running>,
        time: Duration,
    ) -> Result<Slice, TimelineError> {
        self.reader.check_key()?;
        let (this, late) = (self.clone(), self.layers_until_late() == 0);
        let work = move || {
            let begin = Instant::now();
            loop {
                let Running { merge, points, .. } = &mut *running;
                let mut images = Redo {
                    common: &this.common,
                    reader: &this.reader,
                    points,
                };
                match merge.step(&mut this.layers.files(), &mut images)? {
                    Step::Page if begin.elapsed() >= time => return Ok(Slice::Pause(running)),
                    Step::Page if late => {}
                    Step::Page => background::give_way(),
                    Step::Cut(finished) => return Ok(Slice::Cut(running, finished)),
                    Step::Done(finished) => return Ok(Slice::Done(running, finished)),
                }
            }
        };
        let done = match late {
            true => blocking("compaction", work).await,
            false => in_background("compaction", work).await,
        };
        match done {
            // Planned again it finds the layer whole, or says that it cannot be had.
            Err(error @ TimelineError::Read(_)) => {
                let error = self.common.layers().blame(error);
                let damage = error.to_string();
                self.common
                    .fetcher
                    .obtaining_after(error, || Ok::<_, TimelineError>(()))
                    .await?;
                Err(TimelineError::MergeMetDamage(damage))
            }
            done => done,
        }
    }

    pub async fn commit_merge(
        self: &Arc<Self>,
        finished: Box<Finished<LayerSink>>,
    ) -> Result<(), TimelineError> {
        let Finished { edit, sinks } = *finished;
        let new: Vec<LayerDesc> = sinks.iter().map(|(_, desc)| *desc).collect();
        let this = self.clone();
        let seal = move || {
            for (sink, desc) in sinks {
                this.layers.files().seal(desc.id, sink)?;
            }
            Ok(())
        };
        blocking("compaction", seal).await?;
        let partition = match &edit {
            Edit::Merge(merged) => Some(merged.pages.from),
            _ => None,
        };
        self.layers.commit_compaction(edit, &new).await?;
        if let Some(from) = partition {
            self.reader.replays().by_partition().forget(&from);
        }
        Ok(())
    }

    pub async fn merge_catalogue(self: &Arc<Self>, replaced: Vec<LayerId>) -> Result<(), TimelineError> {
        let points = self.layers.read_points().await;
        // Together: a branch that is detached gets what it had from its parent and gives up the other at once.
        let (layers, parent) = self
            .common
            .read(|state| (state.committed.layers(), state.committed.parent()));
        let is_first = layers.map.catalogue().first() == replaced.first();
        let from_the_beginning = is_first && parent.is_none();
        let (this, inputs) = (self.clone(), replaced.clone());
        let merge = move || {
            let whole = this.common.identity.shard.keeps_catalogue();
            let (mut catalogue, mut lsns) = (Catalogue::default(), None);
            for id in &inputs {
                let sections = this.common.fetcher.obtaining_here(|| layers.sections(*id))?;
                // One that was split off shard 0 has all of it.
                catalogue.load(sections, |entry| whole || entry.is_of_lives())?;
                let desc = layers.map.get(*id).ok_or(MapError::Unknown(*id))?;
                let (first, _) = lsns.unwrap_or((desc.first, desc.last));
                lsns = Some((first, desc.last));
            }
            catalogue.thin(&points, from_the_beginning);
            let (first, last) = lsns.unwrap_or_default();
            this.layers.write_catalogue(&catalogue.encoded(), first..=last)
        };
        let with = blocking("compacting timeline metadata", merge).await?;
        self.layers
            .commit_compaction(Edit::Catalogue { replaced, with }, &[with])
            .await
    }

    /// Counts what pages that are gone have in layers, once nobody in the window reads them. A layer that cannot be had now is
    /// no reason to merge nothing: it is looked at again before the next plan.
    async fn count_dead(self: &Arc<Self>, layers: &Arc<Layers>, points: &ReadPoints) -> DeadBytes {
        let settled = self
            .layers
            .disk_consistent()
            .min(points.horizon().unwrap_or_default());
        let ended = self
            .common
            .catalogue
            .ask(|catalogue| catalogue.pages_ended(settled).to_vec());
        let mut dead = self.dead();
        dead.forget_all_but(&layers.map);
        if !ended.is_empty() {
            let (this, layers, mut found, count) = (self.clone(), layers.clone(), dead.clone(), ended.len());
            let look = move || {
                let cache = IndexCache::new(DEAD_INDEX_BYTES);
                for (lsn, pages) in &ended {
                    for desc in layers.map.passed_by(*lsn, pages) {
                        let bytes = || {
                            let counted = layers.page_reader(desc.id)?.bytes_of(pages, &cache);
                            counted.map_err(|error| layers.blame(error.into()))
                        };
                        found.add(desc.id, this.common.fetcher.obtaining_here(bytes)?);
                    }
                }
                Ok(found)
            };
            match blocking("finding dropped pages", look).await {
                Ok(found) => {
                    dead = found;
                    // Entries come at the end only.
                    self.common
                        .catalogue
                        .change(|catalogue| catalogue.forget_ends(count));
                }
                Err(error) => {
                    tracing::warn!(%error, "could not measure the space held by dropped tables")
                }
            }
        }
        let mut known = self.dead.lock().unwrap_or_else(PoisonError::into_inner);
        known.clone_from(&dead);
        dead
    }

    /// Bytes of dropped pages in each layer, as of the last plan.
    pub fn dead(&self) -> DeadBytes {
        let dead = self.dead.lock();
        dead.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Gives up versions of the resident catalogue, if that is worth while.
    async fn thin_catalogue(&self, points: &ReadPoints) {
        let more = self.common.thresholds.catalogue_versions;
        let wants = self
            .common
            .catalogue
            .ask(|catalogue| catalogue.wants_thinning(more));
        if !wants {
            return;
        }
        let mut next = Some(Progress::default());
        while let Some(progress) = next {
            next = self
                .common
                .catalogue
                .change(|catalogue| catalogue.thin_slice(points, progress));
            tokio::task::yield_now().await;
        }
        let times = ThinnedTimes::of(self.common.catalogue.ask(Catalogue::times), points);
        self.common
            .catalogue
            .change(|catalogue| catalogue.replace_times(times));
    }
}

/// Makes the images of a merge.
struct Redo<'a> {
    common: &'a Common,
    reader: &'a Reader,
    /// LSNs that the merge keeps.
    points: &'a ReadPoints,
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
        let read = || self.reader.page_of_life(key, lsn, &mut Cost::default());
        built(key, self.common.fetcher.obtaining_here(read))
    }

    fn ends(&mut self, key: &PageKey) -> Vec<Lsn> {
        match key {
            PageKey::Rel { rel, block } => {
                // Others were the parent's: what began after them is there.
                let start = self.common.identity.start;
                let ends = |catalogue: &Catalogue| catalogue.ends(*rel, *block, start);
                self.common.catalogue.ask(ends)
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
        // Its versions are not steps from one to the next.
        if *key == PageKey::Control || !self.is_read(key, lsn) {
            return Ok(None);
        }
        let life = self.reader.life(key, lsn);
        let page = self.common.fetcher.obtaining_here(|| {
            let (mut chain, mut cost) = (Chain::new(life.floor, lsn), Cost::default());
            chain.offer(values.iter().cloned());
            if !chain.is_complete() {
                // What is below the inputs: the parent's, or after a detachment the own base, in layers of history.
                let start = self.common.identity.start;
                chain.limit(start);
                self.reader.collect(key, &mut chain, &mut cost.layers, &mut ())?;
            }
            self.reader.page_of_chain(key, (life, lsn), chain, &mut cost)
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

/// Runs every step that is due, without pauses.
pub(super) async fn compact(timeline: &Arc<Timeline>) -> Result<MergeCount, TimelineError> {
    let mut total = MergeCount::default();
    loop {
        let mut running = match timeline.plan_compaction().await? {
            Next::Nothing => {
                timeline.leave_parent().await?;
                return Ok(total);
            }
            Next::Catalogue(layers) => {
                timeline.merge_catalogue(layers).await?;
                continue;
            }
            Next::Base(basing) => {
                if let (_, Some(based)) = timeline.base_for(basing, Duration::MAX).await? {
                    timeline.commit_base(based).await?;
                }
                continue;
            }
            Next::Merge(running) => running,
        };
        loop {
            let done;
            (running, done) = match timeline.merge_for(running, Duration::MAX).await? {
                Slice::Pause(running) => (running, false),
                Slice::Cut(running, finished) => {
                    timeline.commit_merge(finished).await?;
                    (running, false)
                }
                Slice::Done(running, finished) => {
                    timeline.commit_merge(finished).await?;
                    (running, true)
                }
            };
            if done {
                break;
            }
        }
        total = sum(total, running.count());
    }
}

fn sum(a: MergeCount, b: MergeCount) -> MergeCount {
    MergeCount {
        pages: a.pages + b.pages,
        values: a.values + b.values,
        dropped: a.dropped + b.dropped,
        images: a.images + b.images,
        bytes_read: a.bytes_read + b.bytes_read,
        bytes_written: a.bytes_written + b.bytes_written,
    }
}
