//! The feed of one timeline: committed WAL from a safekeeper, ingested in batches.
//!
//! Any safekeeper of the timeline will do; when one fails, the next is asked. One that answers and has nothing new fails
//! too, once a reader complains ([`Timeline::complain`]) or another one has more: it may be cut off from the compute,
//! or have a full or hanging disk.
//! Without memory, ingest waits and the WAL stays on the safekeepers ([`admission`]). A record that cannot be ingested stops the
//! timeline for good.
//!
//! A timeline without new WAL for `idle_s` becomes *dormant*: it closes its connection and leaves a watch with
//! each safekeeper ([`watches`]). It also begins that way, so its first connection is to a safekeeper that has answered.

mod admission;
pub(crate) mod closed;
mod debt;
mod flusher;
pub mod lag;
pub mod watches;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Context;
use lakebed_proto::convert;
use lakebed_proto::fed::{Entries, Entry, Told};
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::v1::{self, feed_shard_request};
use lakebed_transport::connect_with_window;
use lakebed_types::Lsn;
use lakebed_wal::page::boundary_before;
use lakebed_wal::stream::MAX_RECORD_BYTES;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};
use tracing::Instrument;

use self::admission::{Admission, QUIET_WINDOW};
use self::debt::Debt;
use self::lag::Lag;
use self::watches::Subscription;
use crate::clock::sleep_until;
use crate::node::Node;
use crate::replication_slots;
use crate::storage::manifest::Cluster;
use crate::timeline::Timeline;
use crate::write::ingest::{IngestStop, Ingestor};

/// The least time between two attempts to connect.
const RETRY: Duration = Duration::from_millis(200);
/// A safekeeper sends at least an empty batch this often; silence beyond it means that the connection is dead, or that one record is
/// so long and the link so slow. So it doubles each time, up to [`LONGEST_SILENCE`], until WAL arrives.
const SILENCE: Duration = Duration::from_secs(10);
const LONGEST_SILENCE: Duration = Duration::from_secs(640);
/// How long a safekeeper may take to send what a reader waits for, before the next one is asked. It doubles with each
/// one that was given up like this: all of them may be slow.
const READER_PATIENCE: Duration = Duration::from_secs(1);
/// After this long without new WAL, a connected feed also leaves a watch with each safekeeper.
const QUIET: Duration = Duration::from_secs(1);
/// Once another safekeeper has more, the source must deliver within the permitted silence divided by this.
const OVERTAKEN_DIVISOR: u32 = 4;
/// While a reader waits, a source that has exceeded the reader's timeout gets only this long.
const OVERTAKEN_WITH_READER: Duration = Duration::from_millis(100);
/// How long a waking feed waits for its usual safekeeper once another has answered. Shards that use the same one share
/// its decoding.
const PREFERENCE: Duration = Duration::from_millis(25);

/// How often a feed that waits for memory reports its progress.
const REPORT: Duration = Duration::from_secs(2);

/// Versions of pages that are added at once: readers wait for so long.
const PUBLISHED_AT_ONCE: usize = 1024;

/// No batch is longer: a safekeeper ends one with the record that makes it a megabyte, however long that record is.
const LONGEST_BATCH_BYTES: usize = MAX_RECORD_BYTES as usize + (64 << 20);

/// Why one connection ended.
enum End {
    /// Try the next safekeeper.
    Retry(anyhow::Error),
    /// There has been no WAL for the idle period.
    Idle,
    /// Its memory is needed. Connect again when there is room.
    Yield,
    /// The timeline cannot go on.
    Stop(IngestStop),
}

impl From<anyhow::Error> for End {
    fn from(error: anyhow::Error) -> End {
        End::Retry(error)
    }
}

/// Runs until stopped, until a record cannot be ingested, or until another node owns the shard. The safekeepers may change
/// meanwhile.
pub async fn run(
    node: Arc<Node>,
    timeline: Arc<Timeline>,
    safekeepers: watch::Receiver<Vec<String>>,
    stop: CancellationToken,
) {
    let identity = &timeline.identity;
    let span = tracing::info_span!("feed", tenant = %identity.tenant, timeline = %identity.timeline, shard = %identity.shard);
    // The flusher stops the feed alone.
    let stop = stop.child_token();
    let flusher = flusher::run(node.clone(), timeline.clone(), stop.clone());
    let flusher = tokio::spawn(flusher.instrument(span.clone()));
    let mut feed = Feed {
        node: &node,
        timeline: &timeline,
        lag: None,
        next: 0,
        last_wal: Instant::now(),
        patience: READER_PATIENCE,
        silence: SILENCE,
    };
    tokio::select! {
        () = feed.run(safekeepers).instrument(span) => stop.cancelled().await,
        () = stop.cancelled() => {}
    }
    let _ = flusher.await;
}

/// The state of a feed that outlasts its connections.
struct Feed<'a> {
    node: &'a Node,
    timeline: &'a Arc<Timeline>,
    /// Absent while dormant.
    lag: Option<Lag<'a>>,
    /// Counts through the safekeepers.
    next: usize,
    /// When it woke or last received WAL.
    last_wal: Instant,
    /// How long nothing may come while a reader waits.
    patience: Duration,
    /// How long a connection may say nothing.
    silence: Duration,
}

impl Feed<'_> {
    async fn run(&mut self, mut safekeepers: watch::Receiver<Vec<String>>) {
        let mut addresses = safekeepers.borrow_and_update().clone();
        let mut subscription = self.node.watches.subscribe(&addresses);
        loop {
            tokio::select! {
                reason = self.alternate(&addresses, &subscription) => {
                    // A shard that has moved away is closed as if it were deleted.
                    if !matches!(reason, IngestStop::State(crate::timeline::TimelineError::Deleted(_))) {
                        tracing::error!(%reason, "ingest stopped: this record cannot be replayed");
                    }
                    return self.timeline.stop(reason.to_string());
                }
                changed = safekeepers.changed() => if changed.is_err() { return },
            }
            addresses = safekeepers.borrow_and_update().clone();
            subscription = self.node.watches.subscribe(&addresses);
        }
    }

    /// Alternates between dormant and connected, beginning dormant, until a record cannot be ingested.
    async fn alternate(&mut self, addresses: &[String], subscription: &Subscription) -> IngestStop {
        if addresses.is_empty() {
            self.lag = None;
            return std::future::pending().await;
        }
        loop {
            self.lag = None;
            self.timeline.set_dormant(true);
            let commit = self.wait_for_wal(subscription).await;
            subscription.cancel();
            self.timeline.set_dormant(false);
            self.lag
                .insert(self.node.lags.add(self.timeline))
                .committed(commit);
            // Boxed, so that a dormant timeline's task stays small.
            if let Err(reason) = Box::pin(self.follow_until_idle(addresses, subscription, commit)).await {
                return reason;
            }
        }
    }

    /// Stays dormant until a safekeeper has WAL, a reader is stalled, or a safekeeper turns out to have no watches. Chooses a
    /// safekeeper that has answered, and returns the commit LSN if one is known.
    async fn wait_for_wal(&mut self, subscription: &Subscription) -> Lsn {
        let mut flushed = self.timeline.watch_disk_consistent();
        let mut horizon = self.timeline.watch_committed_horizon();
        let watch = || subscription.watch(feed_start(self.timeline), progress(self.timeline));
        watch();
        let mut deadline = None;
        while subscription.is_supported() {
            let (commits, last) = (subscription.commits(), self.timeline.last_record());
            let mut in_turn = (self.next..self.next + commits.len())
                .zip(commits.iter().cycle().skip(self.next % commits.len()));
            if let Some((next, commit)) = in_turn.find(|(_, commit)| **commit > last) {
                let deadline = *deadline.get_or_insert_with(|| Instant::now() + PREFERENCE);
                if next == self.next || Instant::now() >= deadline {
                    self.next = next;
                    return *commit;
                }
            }
            tokio::select! {
                () = subscription.changed() => {}
                () = sleep_until(deadline) => {}
                () = self.timeline.complaint() => break,
                // The safekeepers need the new progress, and the replication slots that came with the flush.
                Ok(()) = flushed.changed() => {
                    watch();
                    deadline = None;
                }
                Ok(()) = horizon.changed(), if self.timeline.identity.shard.keeps_catalogue() => {
                    watch();
                    deadline = None;
                }
            }
        }
        Lsn::INVALID
    }

    /// Ingests from one safekeeper after another, until the timeline may become dormant.
    async fn follow_until_idle(
        &mut self,
        addresses: &[String],
        subscription: &Subscription,
        commit: Lsn,
    ) -> Result<(), IngestStop> {
        self.last_wal = Instant::now();
        let mut admission = Admission::new(self.timeline, self.node.config.flush_bytes, commit);
        loop {
            self.timeline.key_available().await;
            let window = tokio::select! {
                biased;
                window = admission.connect() => window,
                never = self.report_while_waiting(addresses, subscription) => match never {},
            };
            subscription.cancel();
            let address = &addresses[self.next % addresses.len()];
            let follower = Follower {
                node: self.node,
                timeline: self.timeline,
                subscription,
                lag: self.lag.as_ref(),
                address,
                rivals: Rivals {
                    subscription,
                    source: self.next % addresses.len(),
                    watched: None,
                    ahead_since: None,
                },
                moved: Instant::now(),
                last_wal: &mut self.last_wal,
                patience: &mut self.patience,
                silence: &mut self.silence,
            };
            let earliest_retry = Instant::now() + RETRY;
            let end = follower.follow(&mut admission, window).await;
            admission.disconnected();
            match end {
                Err(End::Yield) => continue,
                Ok(()) => tracing::info!(%address, "the safekeeper ended the feed; trying the next one"),
                Err(End::Retry(error)) => {
                    if error.downcast_ref::<Status>().map(Status::code) == Some(Code::Aborted) {
                        // The safekeeper knows a newer owner. A flush confirms that, and ends the feed.
                        self.timeline
                            .flush_schedule()
                            .request(self.timeline.last_record());
                    }
                    self.node.metrics.feed_errors.inc();
                    tracing::info!(%address, error = format!("{error:#}"), "feed interrupted; trying the next safekeeper");
                }
                Err(End::Idle) => {
                    tracing::info!(at = %self.timeline.last_record(), "no new WAL; the timeline becomes dormant");
                    return Ok(());
                }
                Err(End::Stop(reason)) => return Err(reason),
            }
            self.next += 1;
            tokio::time::sleep_until(earliest_retry).await;
            // If a safekeeper has WAL after all, its watch fires at once.
            if self.last_wal.elapsed() >= self.node.config.idle() && subscription.is_supported() {
                return Ok(());
            }
        }
    }

    /// Keeps a feed open without reading it, because backpressure slows a compute only for shards that have one. Watches
    /// keep the lag current.
    async fn report_while_waiting(
        &mut self,
        addresses: &[String],
        subscription: &Subscription,
    ) -> Infallible {
        loop {
            // Most waits are shorter.
            tokio::time::sleep(RETRY).await;
            let opening = open_feed(
                self.timeline,
                &addresses[self.next % addresses.len()],
                QUIET_WINDOW,
            );
            if let Ok(Ok((requests, _unread))) = tokio::time::timeout(SILENCE, opening).await {
                while requests.try_send(progress_request(self.timeline)).is_ok() {
                    subscription.watch(feed_start(self.timeline), progress(self.timeline));
                    tokio::time::sleep(REPORT).await;
                    let commit = subscription.commits().into_iter().max().unwrap_or_default();
                    self.lag.as_ref().inspect(|lag| lag.committed(commit));
                }
            }
            self.next += 1;
        }
    }
}

/// Connects to a safekeeper and requests the WAL after the last record.
async fn open_feed(
    timeline: &Timeline,
    address: &str,
    window: u32,
) -> anyhow::Result<(mpsc::Sender<v1::FeedShardRequest>, Streaming<v1::FeedShardBatch>)> {
    let channel = connect_with_window(address, window).await.context("connecting")?;
    let (requests, receiver) = mpsc::channel(4);
    let message = Some(feed_shard_request::Message::Start(feed_start(timeline)));
    requests
        .send(v1::FeedShardRequest { message })
        .await
        .context("starting the feed")?;
    let mut client = SafekeeperClient::new(channel).max_decoding_message_size(LONGEST_BATCH_BYTES);
    let response = client.feed_shard(ReceiverStream::new(receiver)).await;
    Ok((requests, response.context("starting the feed")?.into_inner()))
}

fn progress_request(timeline: &Timeline) -> v1::FeedShardRequest {
    let message = Some(feed_shard_request::Message::Progress(progress(timeline)));
    v1::FeedShardRequest { message }
}

/// The permitted silence after WAL that took `waited` to arrive. The next batch may take twice as long even during a
/// catch-up, when the other safekeepers are always ahead.
fn silence_after(waited: Duration) -> Duration {
    (2 * OVERTAKEN_DIVISOR * waited).clamp(SILENCE, LONGEST_SILENCE)
}

fn feed_start(timeline: &Timeline) -> v1::FeedStart {
    let identity = &timeline.identity;
    v1::FeedStart {
        timeline: Some(convert::timeline_ref(identity.tenant, identity.timeline)),
        shard_index: identity.shard.index().into(),
        shard_count: identity.shard.count().get().into(),
        shard_generation: identity.generation.0,
        from_lsn: timeline.last_record().0,
    }
}

fn progress(timeline: &Timeline) -> v1::ShardProgress {
    // Read once and first, so that the three LSNs are in order while a flush completes.
    let flushed = timeline.disk_consistent().0;
    v1::ShardProgress {
        shard_index: timeline.identity.shard.index().into(),
        last_record_lsn: timeline.last_record().0,
        disk_consistent_lsn: flushed,
        remote_consistent_lsn: flushed,
        slots_lsn: oldest_needed_wal(timeline).0,
    }
}

/// The LSN from which safekeepers keep archived WAL at any age: for replication slots and, on shard 0, for the retained history.
fn oldest_needed_wal(timeline: &Timeline) -> Lsn {
    let slots = replication_slots::oldest_wal(timeline);
    if !timeline.identity.shard.keeps_catalogue() {
        return slots;
    }
    // A branch at the horizon needs the record that ends there.
    let horizon = *timeline.watch_committed_horizon().borrow();
    let history = Lsn(horizon.0.saturating_sub(1)).max(timeline.identity.start);
    if slots.is_valid() {
        slots.min(history)
    } else {
        history
    }
}

/// One connection to one safekeeper.
struct Follower<'a> {
    node: &'a Node,
    timeline: &'a Arc<Timeline>,
    subscription: &'a Subscription,
    lag: Option<&'a Lag<'a>>,
    address: &'a str,
    rivals: Rivals<'a>,
    /// When this connection began, or last brought anything.
    moved: Instant,
    /// These three are those of [`Feed`].
    last_wal: &'a mut Instant,
    patience: &'a mut Duration,
    silence: &'a mut Duration,
}

impl Follower<'_> {
    async fn follow(mut self, admission: &mut Admission<'_>, window: u32) -> Result<(), End> {
        let (timeline, address) = (self.timeline, self.address);
        let ingestor = timeline.obtaining(|| Ingestor::new(timeline.clone())).await;
        let mut ingestor = ingestor.map_err(|stop| match stop {
            IngestStop::State(error) if error.may_pass() => End::Retry(error.into()),
            stop => End::Stop(stop),
        })?;
        let identity = &timeline.identity;
        let (requests, mut batches) = self.word(open_feed(timeline, address, window)).await??;
        tracing::info!(%address, from = %timeline.last_record(), "feed connected");
        let mut debt = Debt::default();
        loop {
            let asked = Instant::now();
            let batch = tokio::select! {
                biased;
                batch = self.word(batches.message()) => batch?,
                () = admission.preempted() => return Err(End::Yield),
            };
            let waited = asked.elapsed();
            let Some(batch) = batch.context("reading the feed")? else {
                return Ok(());
            };
            timeline.check_key().context("ingest is paused")?;
            let commit = Lsn(batch.commit_lsn);
            self.lag.inspect(|lag| lag.committed(commit));
            if !admission.admit(batch.entries.len(), commit).await {
                return Err(End::Yield);
            }
            if let Some(tally) = timeline.tally.get() {
                tally
                    .shard
                    .wal_bytes_ingested
                    .fetch_add(batch.entries.len() as u64, Relaxed);
            }
            let (before, bytes) = (timeline.last_record(), batch.entries.len());
            let ingest = || {
                let began = Instant::now();
                ingest_batch(self.node, &mut ingestor, batch, identity.cluster).map(|()| began.elapsed())
            };
            let took = self.node.ingest.run(identity.owner(), bytes, ingest).await?;
            // Progress is advice: when the safekeeper does not take it fast enough, the next one will do.
            let _ = requests.try_send(progress_request(timeline));
            if timeline.last_record() > before {
                self.moved = Instant::now();
                *self.last_wal = self.moved;
                *self.patience = READER_PATIENCE;
                *self.silence = silence_after(waited);
                self.rivals.reset();
            } else if commit <= before
                && self.last_wal.elapsed() >= self.node.config.idle()
                && self.subscription.is_supported()
            {
                return Err(End::Idle);
            }
            if admission.must_disconnect() {
                return Err(End::Yield);
            }
            let rest = debt.rest(timeline, self.node.turns.is_paused(), took);
            if !rest.is_zero() {
                tokio::time::sleep(rest).await;
            }
        }
    }

    /// The safekeeper's next word, unless it is time for another safekeeper.
    async fn word<T>(&mut self, next: impl Future<Output = T>) -> anyhow::Result<T> {
        let overdue = self.moved + *self.patience;
        let complaint = async {
            loop {
                self.timeline.complaint().await;
                if Instant::now() >= overdue {
                    return;
                }
            }
        };
        let grace = *self.silence / OVERTAKEN_DIVISOR;
        let overtaken = async {
            tokio::time::sleep_until(self.moved + QUIET).await;
            let since = self.rivals.ahead_since(self.timeline).await;
            let reader = async {
                tokio::time::sleep_until(overdue.max(since + OVERTAKEN_WITH_READER)).await;
                self.timeline.reader_waits.notified().await;
            };
            tokio::time::timeout_at(since + grace, reader).await.is_ok()
        };
        tokio::select! {
            biased;
            word = tokio::time::timeout(*self.silence, next) => {
                if word.is_err() {
                    *self.silence = (*self.silence * 2).min(LONGEST_SILENCE);
                }
                word.context("timed out waiting for the safekeeper")
            }
            has_reader = overtaken => {
                match has_reader {
                    true => *self.patience = (*self.patience * 2).min(SILENCE),
                    false => *self.silence = (*self.silence * 2).min(LONGEST_SILENCE),
                }
                Err(anyhow::anyhow!(
                    "the feed is stalled at {}, and another safekeeper has more",
                    self.timeline.last_record()
                ))
            }
            () = complaint => {
                *self.patience = (*self.patience * 2).min(SILENCE);
                Err(anyhow::anyhow!(
                    "the feed is stalled at {} while a read is waiting",
                    self.timeline.last_record()
                ))
            }
        }
    }
}

/// The safekeepers other than a connection's. Their watches tell a stalled source from an idle timeline.
struct Rivals<'a> {
    subscription: &'a Subscription,
    /// Index of the connection's safekeeper.
    source: usize,
    /// The progress in the current watches. Safekeepers rely on a watching shard to report each flush.
    watched: Option<v1::ShardProgress>,
    ahead_since: Option<Instant>,
}

impl Rivals<'_> {
    /// Waits until one has committed WAL after the last record, and returns when that was first seen. Cancel-safe.
    async fn ahead_since(&mut self, timeline: &Timeline) -> Instant {
        let progress = progress(timeline);
        if self.watched.replace(progress) != Some(progress) {
            self.subscription.watch(feed_start(timeline), progress);
        }
        let is_ahead = |(index, commit)| index != self.source && commit > timeline.last_record();
        while !self.subscription.commits().into_iter().enumerate().any(is_ahead) {
            self.subscription.changed().await;
        }
        *self.ahead_since.get_or_insert_with(Instant::now)
    }

    fn reset(&mut self) {
        self.ahead_since = None;
        if self.watched.take().is_some() {
            self.subscription.cancel();
        }
    }
}

impl Drop for Rivals<'_> {
    fn drop(&mut self) {
        self.reset();
    }
}

fn ingest_batch(
    node: &Node,
    ingestor: &mut Ingestor,
    batch: v1::FeedShardBatch,
    cluster: Cluster,
) -> Result<(), End> {
    let mut records = 0;
    for entry in Entries::of(&batch.entries) {
        let Entry { end, told } = entry.context("reading the feed")?;
        match told {
            Told::Record { start, record } => {
                if let Err(reason) = ingestor.raw(start, end, record) {
                    // What came before it is good, and served: all of it, also when this shard had no work in it.
                    ingestor.publish(boundary_before(start, cluster.wal_segment_bytes));
                    node.metrics.records.inc_by(records);
                    return Err(End::Stop(reason));
                }
                records += 1;
                // Readers wait while versions are added.
                if ingestor.unpublished() >= PUBLISHED_AT_ONCE {
                    ingestor.publish(ingestor.last());
                }
            }
            Told::Extent(rel, blocks) => ingestor.extent(end, rel, blocks),
            Told::Xid(xid) => ingestor.xid(end, xid),
        }
    }
    ingestor.publish(Lsn(batch.end_lsn));
    node.metrics.records.inc_by(records);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_batch_leaves_time_for_the_next_within_limits() {
        let slow = Duration::from_secs(6);
        assert_eq!(silence_after(slow) / OVERTAKEN_DIVISOR, 2 * slow);
        assert_eq!(silence_after(Duration::ZERO), SILENCE);
        assert_eq!(silence_after(LONGEST_SILENCE), LONGEST_SILENCE);
    }
}
