//! Pages of the tier, over pipelined streams that are reopened after any failure.
//!
//! Each shard has two streams, so that a page for which Postgres waits does not queue behind megabytes of read-ahead.
//!
//! A question is answered or waits: Postgres has no use for an error where it expects its disk. While a shard is away
//! its questions stay here and are asked again on the next stream. When the tenant is split into more shards there are streams
//! to those, and what the old ones have not answered is asked there.
//!
//! All pages are read as of one position. It rises when pages are evicted from local files: whoever is refused at
//! one that was left meanwhile asks again at the next.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lakebed_proto::stream::packed::{PackedPage, PackedResponse};
use lakebed_proto::stream::pages::PageStream;
use lakebed_proto::{convert, v1};
use lakebed_types::shard::shard_of;
use lakebed_types::{Lsn, PAGE_SIZE, PageKey, ShardCount, ShardIdentity};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

pub use lakebed_control_client::branch::Placement;
use lakebed_control_client::branch::{Branch, ShardAddress};

use crate::delays::Delays;
use crate::owner::unless_moved;
use crate::response_times::ResponseTimes;
use crate::unpack::unpack;

/// A read of this many pages uses the streams for batches.
const BATCH_PAGES: usize = 8;
/// Requests in flight on one stream.
const PENDING: usize = 1024;
/// Pages in one question.
const MAX_KEYS: usize = 256;
/// Pause before a question is asked again, or a stream opened again.
const RETRY: Duration = Duration::from_millis(20);

/// Why a page will never come.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PageError {
    /// The tier has lost it.
    #[error("{key}: {message}")]
    Damaged {
        /// The page.
        key: PageKey,
        /// What the pageserver says.
        message: String,
    },
    /// The compute ends.
    #[error("the compute is stopping")]
    Stopping,
}

/// Counters.
#[derive(Debug, Default)]
pub struct PageCounters {
    /// Pages received.
    pub pages: AtomicU64,
    /// Questions asked again.
    pub retries: AtomicU64,
}

struct Ask {
    keys: Vec<PageKey>,
    reply: oneshot::Sender<Vec<PackedPage>>,
}

/// See the module header; cheap to clone.
#[derive(Clone, Debug)]
pub struct PageClient {
    delays: Delays,
    routes: watch::Receiver<Arc<Routes>>,
    at: ReadPosition,
    counters: Arc<PageCounters>,
    times: Arc<ResponseTimes>,
}

/// What pages are read as of.
#[derive(Clone, Debug)]
struct ReadPosition(Arc<AtomicU64>);

impl ReadPosition {
    fn now(&self) -> Lsn {
        Lsn(self.0.load(Ordering::SeqCst))
    }
}

/// Streams to all shards.
#[derive(Debug)]
struct Routes {
    /// By shard: for small reads, and for batches.
    asks: Vec<[mpsc::Sender<Ask>; 2]>,
    count: ShardCount,
}

/// What streams are begun with.
struct Streams {
    delays: Delays,
    branch: Branch,
    at: ReadPosition,
    shards: watch::Receiver<Vec<ShardAddress>>,
    stale: Arc<Notify>,
    counters: Arc<PageCounters>,
    stop: CancellationToken,
}

impl Streams {
    /// Begins the streams to each shard that there is now; they end with the routes.
    fn begin(&mut self) -> Option<Arc<Routes>> {
        let shards = self.shards.borrow_and_update().clone();
        let count = shards.first()?.shard.count();
        let begin = |shard, is_for_batches| {
            let (sender, receiver) = mpsc::channel(PENDING);
            let stream = ShardStream {
                delays: self.delays.clone(),
                branch: self.branch.clone(),
                shard,
                at: self.at.clone(),
                shards: self.shards.clone(),
                stale: self.stale.clone(),
                asks: receiver,
                pending: BTreeMap::new(),
                next: 1,
                counters: self.counters.clone(),
            };
            tokio::spawn(
                self.stop
                    .clone()
                    .run_until_cancelled_owned(stream.run(is_for_batches)),
            );
            sender
        };
        let asks = shards
            .iter()
            .map(|owner| [begin(owner.shard, false), begin(owner.shard, true)])
            .collect();
        Some(Arc::new(Routes { asks, count }))
    }

    /// Begins others whenever the number of shards changes.
    async fn follow(mut self, routes: watch::Sender<Arc<Routes>>) {
        loop {
            let count = routes.borrow().count;
            let other = |shards: &Vec<ShardAddress>| {
                let first = shards.first();
                first.is_some_and(|first| first.shard.count() != count)
            };
            let told = tokio::select! {
                () = routes.closed() => return,
                changed = self.shards.wait_for(other) => changed.is_ok(),
            };
            if !told {
                // Nobody will tell of others any more; these go on.
                return routes.closed().await;
            }
            if let Some(begun) = self.begin() {
                tracing::info!(
                    from = count.get(),
                    to = begun.count.get(),
                    "the tenant's shard count changed"
                );
                routes.send_replace(begun);
            }
        }
    }
}

impl PageClient {
    /// Starts a task for each stream; they end with `stop`. All pages are read as of `at` at first.
    pub fn start(
        branch: &Branch,
        at: Lsn,
        placement: &Placement,
        stop: &CancellationToken,
    ) -> Option<PageClient> {
        let counters = Arc::new(PageCounters::default());
        let at = ReadPosition(Arc::new(AtomicU64::new(at.0)));
        let delays = Delays::new(placement.shards.clone());
        let mut streams = Streams {
            delays: delays.clone(),
            branch: branch.clone(),
            at: at.clone(),
            shards: placement.shards.clone(),
            stale: placement.stale.clone(),
            counters: counters.clone(),
            stop: stop.clone(),
        };
        let (tell, routes) = watch::channel(streams.begin()?);
        tokio::spawn(stop.clone().run_until_cancelled_owned(streams.follow(tell)));
        Some(PageClient {
            delays,
            routes,
            at,
            counters,
            times: Arc::new(ResponseTimes::new()),
        })
    }

    /// From now on pages are read as of this position, which is kept for this compute and not below the one before.
    pub fn read_at(&self, lsn: Lsn) {
        self.at.0.fetch_max(lsn.0, Ordering::SeqCst);
    }

    /// The LSN at which pages are read.
    pub fn read_lsn(&self) -> Lsn {
        self.at.now()
    }

    /// Changes every few seconds while a read waits, to a sentence that names the pageserver and the cause.
    pub fn delays(&self) -> watch::Receiver<String> {
        self.delays.subscribe()
    }

    /// What was counted.
    pub fn counters(&self) -> &PageCounters {
        &self.counters
    }

    /// How fast the pageservers respond.
    pub fn response_times(&self) -> &ResponseTimes {
        &self.times
    }

    /// Pages, in the order of the keys.
    ///
    /// # Errors
    /// See [`PageError`].
    pub async fn get(&self, keys: &[PageKey]) -> Result<Vec<Bytes>, PageError> {
        let awaited = AtomicU8::new(0);
        let shard = || awaited.load(Ordering::Relaxed);
        self.delays
            .explain("pages", shard, self.fetch(keys, &awaited))
            .await
    }

    /// Keeps the index of the shard that it waits for in `awaited`.
    async fn fetch(&self, keys: &[PageKey], awaited: &AtomicU8) -> Result<Vec<Bytes>, PageError> {
        let began = Instant::now();
        let mut pages = vec![Bytes::new(); keys.len()];
        // Each with its shard, once that is known.
        let mut wanted: Vec<(u8, usize)> = (0..keys.len()).map(|place| (0, place)).collect();
        while !wanted.is_empty() {
            // Held for this round only: what is not answered may belong to others in the next.
            let routes = self.routes.borrow().clone();
            let at = self.at.now();
            let mut asked = std::mem::take(&mut wanted);
            for (shard, place) in &mut asked {
                *shard = shard_of(&keys[*place], routes.count);
            }
            asked.sort_unstable();
            let mut replies = Vec::new();
            for of_shard in asked.chunk_by(|a, b| a.0 == b.0) {
                let shard = of_shard[0].0;
                awaited.store(shard, Ordering::Relaxed);
                for places in of_shard.chunks(MAX_KEYS) {
                    let request = places.iter().map(|(_, place)| keys[*place]).collect();
                    let reply = routes.ask(shard, keys.len() >= BATCH_PAGES, request).await?;
                    replies.push((shard, places, reply));
                }
            }
            drop(routes);
            for (shard, places, reply) in replies {
                awaited.store(shard, Ordering::Relaxed);
                let results = reply.await.map_err(|_| PageError::Stopping)?;
                for ((_, place), packed) in places.iter().zip(results) {
                    let key = &keys[*place];
                    let result = self.verified(shard, key, packed);
                    let left = result.status() == v1::PageStatus::Gone && self.at.now() > at;
                    if left || take(keys, &mut pages, *place, result, || self.delays.owner(shard))? {
                        wanted.push((shard, *place));
                    }
                }
            }
            if !wanted.is_empty() {
                self.counters.retries.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(RETRY).await;
            }
        }
        self.counters
            .pages
            .fetch_add(keys.len() as u64, Ordering::Relaxed);
        self.times.record(keys.len() as u64, began.elapsed());
        Ok(pages)
    }

    /// Runs in the caller's task, which uses the page while it is in the processor's cache.
    fn verified(&self, shard: u8, key: &PageKey, packed: PackedPage) -> v1::PageResult {
        let sent = packed.result.status;
        let result = unpack(key, packed);
        if result.status != sent {
            tracing::warn!(shard, %key, error = result.message, "rejected a page from a pageserver");
            self.delays.failed(shard, result.message.clone());
        }
        result
    }
}

impl Routes {
    async fn ask(
        &self,
        shard: u8,
        is_batch: bool,
        keys: Vec<PageKey>,
    ) -> Result<oneshot::Receiver<Vec<PackedPage>>, PageError> {
        let (reply, receiver) = oneshot::channel();
        let asks = self.asks.get(usize::from(shard)).ok_or(PageError::Stopping)?;
        asks[usize::from(is_batch)]
            .send(Ask { keys, reply })
            .await
            .map_err(|_| PageError::Stopping)?;
        Ok(receiver)
    }
}

/// Puts a result in its place. True if it has to be asked again.
fn take(
    keys: &[PageKey],
    pages: &mut [Bytes],
    place: usize,
    result: v1::PageResult,
    owner: impl Fn() -> String,
) -> Result<bool, PageError> {
    let (Some(key), Some(page)) = (keys.get(place), pages.get_mut(place)) else {
        return Ok(false);
    };
    match result.status() {
        v1::PageStatus::Ok if result.page.len() == PAGE_SIZE => {
            *page = result.page;
            Ok(false)
        }
        v1::PageStatus::Retry | v1::PageStatus::WrongShard => Ok(true),
        v1::PageStatus::Ok | v1::PageStatus::Unspecified | v1::PageStatus::Gone | v1::PageStatus::Damaged => {
            Err(PageError::Damaged {
                key: *key,
                message: format!("{:?}: {} ({})", result.status(), result.message, owner()),
            })
        }
    }
}

struct ShardStream {
    delays: Delays,
    branch: Branch,
    shard: ShardIdentity,
    at: ReadPosition,
    shards: watch::Receiver<Vec<ShardAddress>>,
    stale: Arc<Notify>,
    asks: mpsc::Receiver<Ask>,
    pending: BTreeMap<u64, Ask>,
    next: u64,
    counters: Arc<PageCounters>,
}

impl ShardStream {
    async fn run(mut self, connects_on_demand: bool) {
        if connects_on_demand {
            let Some(first) = self.asks.recv().await else {
                return;
            };
            self.pending.insert(0, first);
        }
        let mut complained = false;
        loop {
            let address = {
                let shards = self.shards.borrow_and_update();
                let same = shards.iter().find(|known| known.shard == self.shard);
                same.map(|shard| shard.address.clone())
            };
            let Some(address) = address else {
                return self.give_back().await;
            };
            match self.follow(&address).await {
                // After a split, the pending requests belong to other shards.
                Ok(true) => return self.give_back().await,
                Ok(false) => complained = false,
                Err(error) => {
                    self.delays.failed(self.shard.index(), format!("{error:#}"));
                    if !complained {
                        let error = format!("{error:#}");
                        tracing::warn!(shard = %self.shard, address, error, "pageserver is unavailable; reads of its pages are blocked");
                        complained = true;
                    }
                }
            }
            self.counters.retries.fetch_add(1, Ordering::Relaxed);
            self.stale.notify_one();
            tokio::time::sleep(RETRY).await;
        }
    }

    /// There is no such shard any more: what is asked of it is to be asked of others.
    async fn give_back(mut self) {
        let again = |ask: Ask| {
            // Who asked may have gone.
            let _ = ask.reply.send(vec![retry(); ask.keys.len()]);
        };
        std::mem::take(&mut self.pending).into_values().for_each(again);
        while let Some(ask) = self.asks.recv().await {
            again(ask);
        }
    }

    fn message(&self, id: u64, keys: &[PageKey]) -> v1::GetPagesRequest {
        let at = self.at.now().0;
        // All keys share one buffer.
        let encoded: Vec<_> = keys.iter().map(PageKey::encode).collect();
        let mut encoded = Bytes::from(encoded.into_flattened());
        v1::GetPagesRequest {
            request_id: id,
            shard: Some(convert::shard_ref(self.branch.tenant, self.shard)),
            timeline: self.branch.timeline.0.to_vec().into(),
            at: Some(v1::ReadPoint {
                lsn: at,
                not_modified_since: at,
            }),
            keys: keys
                .iter()
                .map(|_| encoded.split_to(PageKey::ENCODED_BYTES))
                .collect(),
        }
    }

    /// One stream. True when nobody will ask any more, false when it ended after it had worked.
    async fn follow(&mut self, address: &str) -> anyhow::Result<bool> {
        let owner = ShardAddress {
            shard: self.shard,
            address: address.to_owned(),
        };
        let shards = self.shards.clone();
        unless_moved(&shards, &owner, self.exchange(address))
            .await
            .unwrap_or(Ok(false))
    }

    async fn exchange(&mut self, address: &str) -> anyhow::Result<bool> {
        let mut stream = PageStream::connect(address).await?;
        self.pending.retain(|_, ask| !ask.reply.is_closed());
        for (id, ask) in &self.pending {
            stream.request_packed(self.message(*id, &ask.keys))?;
        }
        let mut worked = false;
        loop {
            tokio::select! {
                biased;
                ask = self.asks.recv(), if self.pending.len() < PENDING => {
                    let Some(ask) = ask else { return Ok(true) };
                    self.take_up(&mut stream, ask)?;
                    // What is asked at the same time goes out in the same write.
                    while self.pending.len() < PENDING && let Ok(ask) = self.asks.try_recv() {
                        self.take_up(&mut stream, ask)?;
                    }
                }
                answer = stream.packed_response() => match answer {
                    Ok(Some(answer)) => {
                        worked = true;
                        self.answered(answer);
                    }
                    Ok(None) => return Ok(false),
                    Err(_) if worked => return Ok(false),
                    Err(error) => return Err(error.into()),
                },
            }
        }
    }

    fn take_up(&mut self, stream: &mut PageStream, ask: Ask) -> anyhow::Result<()> {
        let id = self.next;
        self.next += 1;
        let message = self.message(id, &ask.keys);
        self.pending.insert(id, ask);
        Ok(stream.request_packed(message)?)
    }

    fn answered(&mut self, answer: PackedResponse) {
        let Some(ask) = self.pending.remove(&answer.request_id) else {
            return;
        };
        let wrong = |page: &v1::PageResult| page.status() == v1::PageStatus::WrongShard;
        let results = || answer.pages.iter().map(|page| &page.result);
        if results().any(wrong) {
            self.stale.notify_one();
        }
        let is_put_off = |page: &&v1::PageResult| wrong(page) || page.status() == v1::PageStatus::Retry;
        if let Some(page) = results().find(is_put_off) {
            self.delays.failed(
                self.shard.index(),
                format!("{:?}: {}", page.status(), page.message),
            );
        }
        if answer.pages.len() == ask.keys.len() {
            // Who asked may have gone.
            let _ = ask.reply.send(answer.pages);
        } else {
            tracing::error!(shard = %self.shard, "a pageserver returned the wrong number of pages");
            let _ = ask.reply.send(vec![retry(); ask.keys.len()]);
        }
    }
}

fn retry() -> PackedPage {
    PackedPage::from(v1::PageResult {
        status: v1::PageStatus::Retry.into(),
        ..Default::default()
    })
}

#[cfg(test)]
mod tests;
