//! A tenant gets more shards: what a node does for it.
//!
//! ```text
//!  old owner     serving, ingesting ──────────────────────► retire ─────────────────► dropped
//!  new owner         filled with copies ──► attached, ingesting ──► caught up, files ──► serving
//!  controllers   Split ───────────────────────────────────────────────────────► computes are sent to the new ones
//! ```
//!
//! Each step is asked for by the controllers, may be repeated, and is asked for again when an owner has restarted. Old and
//! new shards ingest side by side and share nothing; what a shard 0 has and no WAL carries, configuration files and the like,
//! is what [`Node::retire_shard`] and [`Node::take_over`] are for.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt};
use lakebed_types::{Generation, TimelineId};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::attachments::parents_first;
use super::{Attached, Node, NodeError, ShardKey, wait_for};
use crate::split::fill::{self, FillError, Progress};
use crate::split::former_files::{FormerFiles, Stored};
use crate::split::rename::Renamer;
use crate::storage::manifest::Place;

/// How long a new shard may take to catch up, before the controllers ask again.
const CATCH_UP: Duration = Duration::from_secs(30);
/// Timelines whose files are read at a time. No compute can start before all are taken over.
const READ_AT_ONCE: usize = 64;
/// Timelines that store what they took over at a time.
const STORED_AT_ONCE: usize = 16;

/// A shard that is being filled. The task ends with the node, or when it is cancelled.
#[derive(Debug)]
struct Filling {
    generation: Generation,
    progress: Arc<Progress>,
    /// What came of it.
    outcome: watch::Receiver<Option<Result<(), Arc<FillError>>>>,
    stop: CancellationToken,
}

/// How far a shard is that is being filled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Filled {
    /// It has everything that it begins with, durably.
    pub done: bool,
    /// Layers that are copied. Counted since the start of this process.
    pub layers_done: u64,
    /// Layers that are known to be needed.
    pub layers_known: u64,
}

/// The tasks that fill new shards. Callers have the shard's turn.
#[derive(Default)]
pub(super) struct Fills(Mutex<HashMap<ShardKey, Filling>>);

impl Fills {
    fn lock(&self) -> MutexGuard<'_, HashMap<ShardKey, Filling>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Cancels a shard's task, and waits for its end.
    pub async fn cancel(&self, key: ShardKey) {
        let filling = self.lock().remove(&key);
        if let Some(mut filling) = filling {
            filling.stop.cancel();
            // The channel closes when the task has ended.
            while filling.outcome.changed().await.is_ok() {}
        }
    }
}

impl Node {
    /// Has a new shard filled with copies of timelines of the one that it is a part of, parents first, in the background; tells
    /// how far that is. After a failure the next call begins again.
    ///
    /// # Errors
    /// The shard is owned at a higher generation, or why filling it failed.
    pub async fn fill_shard(
        self: &Arc<Self>,
        key: ShardKey,
        generation: Generation,
        from: ShardKey,
        timelines: Vec<TimelineId>,
    ) -> Result<Filled, NodeError> {
        let _one = self.table.turn(key).await;
        self.claim(key, generation)?;
        let mut filling = self.fills.lock();
        if let Some(running) = filling.get(&key)
            && running.generation == generation
        {
            let outcome = running.outcome.borrow().clone();
            if let Some(Err(error)) = outcome {
                filling.remove(&key);
                return Err(NodeError::NotFilled(error));
            }
            let layers_done = running.progress.done.load(Ordering::Relaxed);
            let layers_known = running.progress.known.load(Ordering::Relaxed);
            return Ok(Filled {
                done: outcome.is_some(),
                layers_done,
                layers_known,
            });
        }
        let (tell, outcome) = watch::channel(None);
        let progress = Arc::new(Progress {
            copied: self.metrics.layers_copied.clone(),
            ..Progress::default()
        });
        let stop = self.shutdown.child_token();
        let (store, counts, ended) = (self.storage.store(generation), progress.clone(), stop.clone());
        let renamer = Renamer {
            directory: self.storage.shard_directory(key),
            disk: self.storage.disk().clone(),
        };
        self.tasks.spawn(async move {
            let fill = async {
                for timeline in timelines {
                    let from = Place::new(&store, from.0, from.1, timeline);
                    let to = Place::new(&store, key.0, key.1, timeline);
                    let begin = Instant::now();
                    let found =
                        fill::fill_with(&store, (&from, &to), generation, &counts, &ended, Some(&renamer)).await?;
                    let seconds = begin.elapsed().as_secs_f64();
                    tracing::info!(tenant = %key.0, shard = %key.1, %timeline, found, seconds, "copied a timeline to a new shard");
                }
                Ok(())
            };
            tell.send_replace(Some(fill.await.map_err(Arc::new)));
        });
        let former = filling.insert(
            key,
            Filling {
                generation,
                progress,
                outcome,
                stop,
            },
        );
        former.into_iter().for_each(|former| former.stop.cancel());
        Ok(Filled {
            done: false,
            layers_done: 0,
            layers_known: 0,
        })
    }

    /// A shard takes nothing any more that no WAL carries, also after a restart, and everything that it took is durable.
    /// Reads and ingest go on.
    ///
    /// # Errors
    /// The shard is not owned at `generation`, or something cannot be stored: repeat it.
    pub async fn retire_shard(
        self: &Arc<Self>,
        key: ShardKey,
        generation: Generation,
    ) -> Result<(), NodeError> {
        let _one = self.table.turn(key).await;
        let timelines = self.table.retire(key, generation)?;
        for timeline in &timelines {
            // A closed timeline has stored everything, and is retired when it opens.
            if let Attached::Open(timeline) = timeline {
                timeline.retire();
                timeline.flush().await?;
            }
        }
        // A former owner does not know that the shard is retired.
        super::claims::fence_all(self, &timelines).await?;
        self.attachments.save().await
    }

    /// A new shard has ingested everything that the one it is a part of has stored, and, if it is shard 0, takes over what
    /// that one has and no WAL carries: which was retired before.
    ///
    /// # Errors
    /// The shard is not owned at `generation`, or it has not caught up yet: repeat it.
    pub async fn take_over(
        &self,
        key: ShardKey,
        generation: Generation,
        from: ShardKey,
    ) -> Result<(), NodeError> {
        // A second takeover would overwrite newer files.
        let Some(timelines) = self.table.begin_takeover(key, generation)? else {
            return Ok(());
        };
        let (has_files, access) = (key.1.keeps_catalogue(), self.keyring().get(key.0)?);
        let store = self.storage.store(generation);
        let read = timelines.iter().map(async |(timeline, spec)| {
            let place = Place::new(&store, from.0, from.1, spec.timeline);
            let named = (spec.timeline, spec.parent);
            let stored = Stored::decrypt(&store, &access, &place, named, has_files).await?;
            Ok::<_, NodeError>((spec.timeline, (timeline, stored)))
        });
        let read: Vec<_> = read.collect();
        let read = futures::stream::iter(read).buffer_unordered(READ_AT_ONCE);
        let mut read: HashMap<_, _> = read.try_collect().await?;

        let (mut all, mut take_over) = (FormerFiles::default(), Vec::new());
        let specs = timelines.iter().map(|(_, spec)| spec.clone()).collect();
        for spec in parents_first(specs).into_iter().flatten() {
            let Some((timeline, stored)) = read.remove(&spec.timeline) else {
                continue;
            };
            let files = match has_files {
                true => Some(all.add(spec.timeline, &stored)?),
                false => None,
            };
            take_over.push(async move {
                let timeline = &self.open_attached(timeline).await?;
                // The flush below may store nothing, and the old shard is deleted on the strength of this manifest.
                timeline.ensure_claimed().await?;
                let upto = stored.upto;
                wait_for(timeline, upto, CATCH_UP).await?;
                let adopted = files.map_or(Ok(0), |files| timeline.adopt(&files, upto))?;
                timeline.flush().await?;
                tracing::info!(tenant = %key.0, shard = %key.1, timeline = %spec.timeline, %upto, adopted, "a new shard has caught up");
                Ok::<_, NodeError>(())
            });
        }
        let take_over = futures::stream::iter(take_over).buffer_unordered(STORED_AT_ONCE);
        take_over.try_collect::<()>().await?;
        self.table.finish_takeover(key, generation)
    }
}
