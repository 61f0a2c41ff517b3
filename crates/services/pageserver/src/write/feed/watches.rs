//! How dormant timelines learn of new WAL: one `WatchTimelines` stream to each safekeeper, shared by all of them.
//!
//! A dormant timeline has a watch at every one of its safekeepers. A watch names the timeline's last record and fires
//! when the commit LSN is after it, also if that was so before the watch arrived. Every new stream begins with all
//! watches, so neither a broken stream nor a safekeeper's restart can lose a wake-up.
//!
//! A safekeeper from before this call answers `UNIMPLEMENTED`. Its timelines keep their feeds until it is upgraded.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use anyhow::Context;
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{connect, v1};
use lakebed_transport::Backoff;
use lakebed_types::Lsn;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

/// Delay before a reconnection, at first and at most.
const RECONNECT: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// Delay before a safekeeper without watches is asked again.
const UPGRADE_POLL: Duration = Duration::from_secs(10);
/// Watches and cancellations in one request.
const MAX_BATCH: usize = 1024;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A node's streams, by safekeeper address. A stream lasts as long as a timeline has that safekeeper.
#[derive(Debug, Default)]
pub struct Watches {
    links: Mutex<HashMap<String, Weak<Link>>>,
    next_id: AtomicU64,
}

#[derive(Debug)]
struct Link {
    state: Arc<LinkState>,
    task: JoinHandle<()>,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Debug, Default)]
struct LinkState {
    subscribers: Mutex<Subscribers>,
    /// Notified when there is something to send.
    outbox: Notify,
    unsupported: AtomicBool,
}

#[derive(Debug, Default)]
struct Subscribers {
    by_id: HashMap<u64, Subscriber>,
    /// IDs whose watch the safekeeper does not have yet, or still has.
    unsent: BTreeSet<u64>,
}

#[derive(Debug)]
struct Subscriber {
    bell: Arc<Notify>,
    /// Present while the timeline is dormant, or its feed is quiet.
    watch: Option<Arc<v1::TimelineWatch>>,
    /// The commit LSN with which the watch fired; invalid before.
    commit: Lsn,
}

/// One timeline's use of the streams to its safekeepers.
pub(super) struct Subscription {
    id: u64,
    bell: Arc<Notify>,
    /// In the order of the timeline's safekeepers.
    links: Vec<Arc<Link>>,
}

impl Watches {
    pub(super) fn subscribe(&self, addresses: &[String]) -> Subscription {
        let (id, bell) = (
            self.next_id.fetch_add(1, Ordering::Relaxed),
            Arc::<Notify>::default(),
        );
        let links: Vec<_> = addresses.iter().map(|address| self.link(address)).collect();
        for link in &links {
            let subscriber = Subscriber {
                bell: bell.clone(),
                watch: None,
                commit: Lsn::INVALID,
            };
            lock(&link.state.subscribers).by_id.insert(id, subscriber);
        }
        Subscription { id, bell, links }
    }

    fn link(&self, address: &str) -> Arc<Link> {
        let mut links = lock(&self.links);
        if let Some(link) = links.get(address).and_then(Weak::upgrade) {
            return link;
        }
        links.retain(|_, link| link.strong_count() > 0);
        let state = Arc::<LinkState>::default();
        let task = tokio::spawn(state.clone().keep_connected(address.to_owned()));
        let link = Arc::new(Link { state, task });
        links.insert(address.to_owned(), Arc::downgrade(&link));
        link
    }
}

impl Subscription {
    /// Whether no safekeeper is known to lack watches.
    pub(super) fn is_supported(&self) -> bool {
        let lacks = |link: &Arc<Link>| link.state.unsupported.load(Ordering::SeqCst);
        !self.links.iter().any(lacks)
    }

    /// Places a watch at every safekeeper, instead of any earlier one.
    pub(super) fn watch(&self, start: v1::FeedStart, progress: v1::ShardProgress) {
        self.set(Some(&Arc::new(v1::TimelineWatch {
            id: self.id,
            start: Some(start),
            progress: Some(progress),
        })));
    }

    pub(super) fn cancel(&self) {
        self.set(None);
    }

    fn set(&self, watch: Option<&Arc<v1::TimelineWatch>>) {
        for link in &self.links {
            let subscribers = &mut *lock(&link.state.subscribers);
            if let Some(subscriber) = subscribers.by_id.get_mut(&self.id)
                && (watch.is_some() || subscriber.watch.is_some())
            {
                (subscriber.watch, subscriber.commit) = (watch.cloned(), Lsn::INVALID);
                subscribers.unsent.insert(self.id);
                link.state.outbox.notify_one();
            }
        }
    }

    /// The commit LSN that each safekeeper has reported for the current watch.
    pub(super) fn commits(&self) -> Vec<Lsn> {
        let commit = |link: &Arc<Link>| {
            let subscribers = lock(&link.state.subscribers);
            let own = subscribers.by_id.get(&self.id);
            own.map_or(Lsn::INVALID, |own| own.commit)
        };
        self.links.iter().map(commit).collect()
    }

    /// Returns when [`Self::commits`] or [`Self::is_supported`] may have changed since the last call.
    pub(super) async fn changed(&self) {
        self.bell.notified().await;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.cancel();
        for link in &self.links {
            lock(&link.state.subscribers).by_id.remove(&self.id);
        }
    }
}

impl LinkState {
    async fn keep_connected(self: Arc<Self>, address: String) {
        let mut backoff = Backoff::new(RECONNECT.0, RECONNECT.1);
        let mut logged = false;
        loop {
            let began = tokio::time::Instant::now();
            let Err(error) = self.stream(&address).await;
            // The next stream begins with all watches, so this only limits memory.
            lock(&self.subscribers).unsent.clear();
            let code = error.downcast_ref().map(tonic::Status::code);
            if code == Some(tonic::Code::Unimplemented) {
                if !self.unsupported.swap(true, Ordering::SeqCst) {
                    tracing::info!(%address, "this safekeeper cannot watch timelines; idle ones keep their feeds until it is upgraded");
                    let subscribers = lock(&self.subscribers);
                    subscribers.by_id.values().for_each(|one| one.bell.notify_one());
                }
                tokio::time::sleep(UPGRADE_POLL).await;
                continue;
            }
            if began.elapsed() > RECONNECT.1 {
                backoff.reset();
                logged = false;
            }
            if !std::mem::replace(&mut logged, true) {
                tracing::info!(%address, error = format!("{error:#}"), "cannot watch timelines at a safekeeper; reconnecting");
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// One stream, until it fails.
    async fn stream(&self, address: &str) -> anyhow::Result<std::convert::Infallible> {
        let mut client = SafekeeperClient::new(connect(address).await.context("connecting")?);
        let (requests, outbound) = tokio::sync::mpsc::channel(2);
        let outbound = tokio_stream::wrappers::ReceiverStream::new(outbound);
        let mut responses = client.watch_timelines(outbound).await?.into_inner();
        self.unsupported.store(false, Ordering::SeqCst);
        {
            let subscribers = &mut *lock(&self.subscribers);
            let dormant = subscribers.by_id.iter().filter(|(_, one)| one.watch.is_some());
            subscribers.unsent = dormant.map(|(id, _)| *id).collect();
        }
        let send = async {
            loop {
                match self.next_request() {
                    Some(request) => requests
                        .send(request)
                        .await
                        .ok()
                        .context("the stream is closed")?,
                    None => self.outbox.notified().await,
                }
            }
        };
        let receive = async {
            loop {
                let response = responses.message().await?;
                self.deliver(&response.context("the safekeeper ended the stream")?);
            }
        };
        tokio::select! {
            failed = send => failed,
            failed = receive => failed,
        }
    }

    fn next_request(&self) -> Option<v1::WatchTimelinesRequest> {
        let subscribers = &mut *lock(&self.subscribers);
        subscribers.unsent.first()?;
        let mut request = v1::WatchTimelinesRequest::default();
        for id in std::iter::from_fn(|| subscribers.unsent.pop_first()).take(MAX_BATCH) {
            match subscribers.by_id.get(&id).and_then(|one| one.watch.as_deref()) {
                Some(watch) => request.watches.push(watch.clone()),
                None => request.cancelled.push(id),
            }
        }
        Some(request)
    }

    fn deliver(&self, response: &v1::WatchTimelinesResponse) {
        let mut subscribers = lock(&self.subscribers);
        for fired in &response.fired {
            if let Some(subscriber) = subscribers.by_id.get_mut(&fired.id) {
                subscriber.commit = subscriber.commit.max(Lsn(fired.commit_lsn));
                subscriber.bell.notify_one();
            }
        }
    }
}
