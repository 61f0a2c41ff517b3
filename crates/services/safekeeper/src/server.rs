//! The safekeeper as a whole: its timelines, and their start, service and end.
//!
//! [`Safekeeper::open`] takes the data directory and starts every timeline in it; [`Safekeeper::serve`] answers
//! until it is told to end; [`run`] does both. A process that has more to offer (metrics, status pages) opens,
//! registers, and serves.

mod encryption;
mod table;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use anyhow::Context;
use futures::future::BoxFuture;
use lakebed_crypto::Keyring;
use lakebed_proto::access::protect;
use lakebed_proto::fence::Admission;
use lakebed_proto::reason::Reason;
use lakebed_proto::stream::{self, door::Door};
use lakebed_proto::v1;
use lakebed_proto::v1::safekeeper_server::SafekeeperServer;
use lakebed_quorum::acceptor::Durable;
use lakebed_quorum::history::TermHistory;
use lakebed_quorum::membership::Membership;
use lakebed_transport::server::GrpcServer;
use lakebed_transport::version::PROTOCOL;
use lakebed_types::{Epoch, Generation, Lsn, NodeId, Term};
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::service::Routes;

use crate::activity::Activities;
use crate::backup::archive::Archive;
use crate::backup::objects;
use crate::backup::peers::Peers;
use crate::backup::uploader::{self, Backup};
use crate::config::SafekeeperConfig;
use crate::metrics::Metrics;
use crate::owner::MembershipChange;
use crate::scrub;
use crate::service::Service;
use crate::storage::data_dir::{DataDir, Name};
use crate::timeline::{self, LoadError, Loaded, Timeline};
use crate::wire;
use crate::witness::Witness;
use crate::write::propose;
use table::Table;

/// Timelines that are read from disk at the same time at the start: each waits for some fsyncs, which a file system serves
/// together, and needs a few MiB meanwhile.
const LOADS_AT_A_TIME: usize = 32;
/// How long calls may take to end after they were told to.
const END_GRACE: Duration = Duration::from_secs(5);
/// Why a timeline that is being removed has stopped.
pub(crate) const DELETED: &str = "it was deleted";
/// A peer that does not answer for this long and as long again is taken for dead.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// Room in a message for what is not WAL.
const MESSAGE_OVERHEAD_BYTES: usize = 1 << 20;
/// How often unused timelines are parked.
const PARK_INTERVAL: Duration = Duration::from_secs(1);
/// The protocol version that introduced folded term histories.
const FOLDING_PROTOCOL: u32 = 2;

/// Serves until `shutdown`; tells the address once requests are answered.
pub async fn run(
    config: SafekeeperConfig,
    shutdown: CancellationToken,
    on_ready: oneshot::Sender<SocketAddr>,
) -> anyhow::Result<()> {
    Safekeeper::open(config).await?.serve(shutdown, on_ready).await
}

/// A safekeeper; see the module header.
#[derive(Debug)]
pub struct Safekeeper {
    config: SafekeeperConfig,
    data_dir: Arc<DataDir>,
    timelines: RwLock<Table>,
    activities: Arc<Activities>,
    /// Held while a timeline is made or removed.
    changing: Mutex<()>,
    pub(crate) metrics: Arc<Metrics>,
    /// Its way to object storage, if it has one.
    backup: Option<Arc<Backup>>,
    /// Where the other safekeepers are.
    peers: Arc<Peers>,
    scrub: scrub::Passes,
    /// The newest protocol version that every node speaks.
    tier_protocol: AtomicU32,
    /// No recovery up to this epoch has replaced this node.
    survived_epoch: AtomicU64,
    /// A stopped timeline has been loaded from disk again.
    pub(crate) reloaded: tokio::sync::Notify,
    ending: CancellationToken,
    /// Streams that are being served, and changes that go on without whoever asked for them.
    streams: TaskTracker,
}

impl Safekeeper {
    /// Takes the data directory and starts every timeline in it. One that is damaged is there all the same, stopped.
    pub fn open(config: SafekeeperConfig) -> BoxFuture<'static, anyhow::Result<Arc<Safekeeper>>> {
        Safekeeper::open_with_keyring(config, Keyring::default())
    }

    /// As [`Safekeeper::open`], with the keys of encrypted tenants. A timeline is stopped while its key cannot be used.
    pub fn open_with_keyring(
        config: SafekeeperConfig,
        keyring: Keyring,
    ) -> BoxFuture<'static, anyhow::Result<Arc<Safekeeper>>> {
        // Boxed here, so that it is compiled with this crate's optimisation level and not with the caller's.
        Box::pin(async move {
            let data_dir = Arc::new(DataDir::adopt(&config.data_dir, config.node_id)?);
            let metrics = Arc::<Metrics>::default();
            let backup = config.backup.clone().map(Backup::open).transpose()?.map(Arc::new);
            let activities = Activities::with_keyring(backup.is_some(), keyring);
            let mut timelines = Table::default();
            let mut opening = tokio::task::JoinSet::new();
            for name in data_dir.list()? {
                if opening.len() >= LOADS_AT_A_TIME
                    && let Some(opened) = opening.join_next().await
                {
                    timelines.insert(opened?);
                    timelines.park_unused();
                }
                let (directory, metrics) = (data_dir.path(name), metrics.clone());
                let activity = activities.of(name);
                opening.spawn(async move { Timeline::open_with(activity, directory, &metrics).await });
            }
            while let Some(opened) = opening.join_next().await {
                timelines.insert(opened?);
            }
            Ok(Arc::new(Safekeeper {
                config,
                data_dir,
                timelines: RwLock::new(timelines),
                activities,
                changing: Mutex::default(),
                metrics,
                peers: backup
                    .as_ref()
                    .map(|backup| backup.peers.clone())
                    .unwrap_or_default(),
                backup,
                scrub: scrub::Passes::default(),
                tier_protocol: AtomicU32::new(PROTOCOL),
                survived_epoch: AtomicU64::default(),
                reloaded: tokio::sync::Notify::new(),
                ending: CancellationToken::new(),
                streams: TaskTracker::new(),
            }))
        })
    }

    /// Records the newest protocol version that every node speaks. The default is this program's own.
    pub fn set_tier_protocol(&self, version: u32) {
        self.tier_protocol.store(version, Ordering::Relaxed);
    }

    /// Whether proposers may fold term histories. A safekeeper of the first release would refuse the result.
    pub(crate) fn may_fold(&self) -> bool {
        self.tier_protocol.load(Ordering::Relaxed) >= FOLDING_PROTOCOL
    }

    /// Answers gRPC and proposers until `shutdown`, then uploads their commits and ends every timeline. Tells the address once
    /// requests are answered.
    pub fn serve(
        self: Arc<Self>,
        shutdown: CancellationToken,
        on_ready: oneshot::Sender<SocketAddr>,
    ) -> BoxFuture<'static, anyhow::Result<()>> {
        self.serve_with(Routes::default(), shutdown, on_ready)
    }

    /// As [`Safekeeper::serve`], with more gRPC services.
    pub fn serve_with(
        self: Arc<Self>,
        more: Routes,
        shutdown: CancellationToken,
        on_ready: oneshot::Sender<SocketAddr>,
    ) -> BoxFuture<'static, anyhow::Result<()>> {
        // Boxed here, so that it is compiled with this crate's optimisation level and not with the caller's.
        Box::pin(async move {
            let listen = self.config.listen;
            let listener = TcpListener::bind(listen)
                .await
                .with_context(|| format!("cannot listen on {listen}: choose another address for `listen`"))?;
            let address = listener.local_addr()?;
            tracing::info!(%address, node_id = self.config.node_id, "safekeeper ready");
            let _ = on_ready.send(address);
            if let Some(backup) = self.backup.clone() {
                self.serve_stream(uploader::run(self.clone(), backup));
                self.serve_stream(crate::backup::rollback::run(self.clone()));
            }
            self.serve_stream(scrub::run(self.clone()));
            self.serve_stream(scrub::mending::run(self.clone()));
            self.serve_stream(encryption::run(self.clone()));
            let this = self.clone();
            self.serve_stream(async move {
                while tokio::time::timeout(PARK_INTERVAL, this.ending.cancelled())
                    .await
                    .is_err()
                {
                    this.write().park_unused();
                }
            });
            let service = SafekeeperServer::new(Service::new(self.clone()))
                .max_decoding_message_size(wire::MAX_APPEND_BYTES + MESSAGE_OVERHEAD_BYTES);
            let witness = v1::witness_server::WitnessServer::new(Witness::start(self.clone()));
            let routes = more.add_service(service).add_service(witness);
            let door = Door {
                stream: stream::PROPOSE,
                ending: self.ending.clone(),
                tasks: self.streams.clone(),
            };
            let safekeeper = self.clone();
            let connections = door.admit(listener, move |socket| propose::greet(safekeeper.clone(), socket));
            let server = GrpcServer::with_connections(connections)
                .ping_timeout(KEEPALIVE)
                .serve_until(
                    protect(routes, MESSAGE_OVERHEAD_BYTES),
                    self.ending.clone().cancelled_owned(),
                );
            let mut uploaded = Ok(());
            let overdue = async {
                shutdown.cancelled().await;
                if let Some(backup) = &self.backup {
                    uploaded = uploader::last::upload_the_rest(&self, backup).await;
                }
                // Streams have no end of their own, and the server waits for them.
                self.ending.cancel();
                tokio::time::sleep(END_GRACE).await;
            };
            let served = tokio::select! {
                served = server => served,
                () = overdue => {
                    tracing::warn!("peers did not disconnect in time; closing their connections");
                    Ok(())
                }
            };
            self.ending.cancel();
            {
                // One that is being made is there then, and no other follows.
                let _changing = self.changing.lock().await;
                for timeline in self.timelines(|_| true) {
                    timeline.end("the safekeeper is shutting down").await;
                }
            }
            self.streams.close();
            self.streams.wait().await;
            served.context("the gRPC server failed").and(uploaded)
        })
    }

    /// Serves a stream beside the call that began it; the safekeeper's end waits for it.
    pub(crate) fn serve_stream(&self, stream: impl Future<Output = ()> + Send + 'static) {
        self.streams.spawn(stream);
    }

    /// Registers this safekeeper's counters.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.metrics.register(registry);
        if let Some(backup) = &self.backup {
            backup.store.metrics().register(registry);
        }
    }

    /// Its way to object storage, if it has one.
    pub fn backup(&self) -> Option<&Arc<Backup>> {
        self.backup.as_ref()
    }

    /// Where the other safekeepers are, for whoever knows it to say.
    pub fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    /// The scrubber's passes, for whoever wants one now.
    pub fn scrub_passes(&self) -> &scrub::Passes {
        &self.scrub
    }

    /// A timeline's WAL in object storage, if it has a way there.
    pub(crate) fn archive(&self, timeline: &Timeline) -> Option<Archive> {
        Some(self.backup.as_ref()?.archive_of(timeline))
    }

    /// Refuses to feed a shard of `epoch` with WAL that its recovery has discarded. That recovery wrote its markers before any such
    /// shard existed, so one look is final.
    pub(crate) async fn check_not_superseded(&self, epoch: Epoch) -> Result<(), Status> {
        if epoch.get() <= self.survived_epoch.load(Ordering::Relaxed) {
            return Ok(());
        }
        let took_part = self.read().all.values().any(|timeline| timeline.epoch >= epoch);
        if let Some(backup) = self.backup.as_ref().filter(|_| !took_part) {
            let is_superseded = backup.is_superseded().await;
            if is_superseded.map_err(|error| Status::unavailable(error.to_string()))? {
                return Err(Status::unavailable("a recovery has replaced this safekeeper"));
            }
        }
        self.survived_epoch.fetch_max(epoch.get(), Ordering::Relaxed);
        Ok(())
    }

    /// Where a timeline's files are.
    pub(crate) fn directory(&self, name: Name) -> PathBuf {
        self.data_dir.path(name)
    }

    /// Puts a timeline whose files were mended into the place of the one that could not work.
    pub(crate) async fn restart(&self, stopped: &Arc<Timeline>, loaded: Loaded) {
        let _changing = self.changing.lock().await;
        let there = self.timeline(stopped.name);
        // It may have been deleted meanwhile.
        if self.ending.is_cancelled() || !there.is_ok_and(|there| Arc::ptr_eq(&there, stopped)) {
            return;
        }
        stopped.end("it starts again").await;
        self.start(stopped.name, loaded);
        self.reloaded.notify_one();
    }

    /// Starts a timeline and adds it to the table.
    fn start(&self, name: Name, loaded: Loaded) -> Arc<Timeline> {
        let timeline = Timeline::start(self.activities.of(name), loaded, &self.metrics);
        self.write().insert(timeline.clone());
        // Again: the uploader may have looked for it before it was in the table.
        timeline.activity.touch();
        if !timeline.activity.keys.is_plain() {
            timeline.activity.wake_key_tasks();
        }
        timeline
    }

    pub(crate) fn activities(&self) -> &Arc<Activities> {
        &self.activities
    }

    pub(crate) fn names(&self, wanted: impl Fn(&Timeline) -> bool) -> Vec<Name> {
        let table = self.read();
        table
            .all
            .values()
            .filter(|it| wanted(it))
            .map(|it| it.name)
            .collect()
    }

    /// The wanted timelines. Each is looked up when its turn comes.
    pub(crate) fn timelines(&self, wanted: fn(&Timeline) -> bool) -> impl Iterator<Item = Arc<Timeline>> {
        self.names(wanted)
            .into_iter()
            .filter_map(|name| self.timeline(name).ok())
    }

    /// The state of all timelines, for people and scripts.
    pub fn status_json(&self) -> serde_json::Value {
        // One at a time, because lookups wait for the lock.
        let status = |name| Some(self.read().all.get(&name)?.status_json());
        let timelines: Vec<_> = self.names(|_| true).into_iter().filter_map(status).collect();
        serde_json::json!({
            "node_id": self.config.node_id,
            "scrub": self.scrub.status_json(),
            "timelines": timelines,
        })
    }

    /// The number of timelines, and the most bytes of committed WAL that one of them has not uploaded yet (0 without
    /// backup). Takes constant time.
    pub fn load(&self) -> (u64, u64) {
        let lag = self.backup.as_ref().map_or(0, |backup| backup.largest_lag());
        (self.read().all.len() as u64, lag)
    }

    /// A timeline that has stopped or takes no WAL, and why; none while all work. A missing key is no fault of this node.
    pub fn stopped(&self) -> Option<String> {
        let timelines = self.read();
        timelines.awake().find_map(|timeline| {
            let view = timeline.view().borrow().clone();
            let reason = view.stopped.or(view.full).filter(|_| !view.locked)?;
            Some(format!(
                "timeline {}/{}: {reason}",
                timeline.name.0, timeline.name.1
            ))
        })
    }

    /// The configuration it was opened with.
    pub fn config(&self) -> &SafekeeperConfig {
        &self.config
    }

    /// Counters and gauges.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    pub(crate) fn ending(&self) -> &CancellationToken {
        &self.ending
    }

    pub(crate) fn unavailable() -> Status {
        // Older proposers recognise a planned stop by the code and the words "shutting down".
        Reason::ShuttingDown.status(
            tonic::Code::Unavailable,
            "this safekeeper is shutting down: try again later",
        )
    }

    fn read(&self) -> std::sync::RwLockReadGuard<'_, Table> {
        self.timelines.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> std::sync::RwLockWriteGuard<'_, Table> {
        self.timelines.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// What a timeline has published. It stays parked.
    pub(crate) fn view(&self, name: Name) -> crate::view::View {
        let view = self.read().all.get(&name).map(|it| it.view().borrow().clone());
        view.unwrap_or_default()
    }

    /// A timeline, working or stopped.
    pub(crate) fn timeline(&self, name: Name) -> Result<Arc<Timeline>, Status> {
        let found = self.write().get(name, &self.metrics);
        found.ok_or_else(|| {
            Status::not_found(format!(
                "there is no timeline {}/{} on this safekeeper",
                name.0, name.1
            ))
        })
    }

    /// Does to its end what must not stop halfway. A call is dropped where it waits when its caller gives up, but what
    /// it had the disk do goes on: files and the table of timelines would no longer agree.
    async fn to_the_end<T: Send + 'static>(
        &self,
        change: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let done = self.streams.spawn(change).await;
        done.map_err(|error| Status::internal(error.to_string()))?
    }

    /// Makes a timeline, or finds the equal one that is there; also when the caller does not wait for it.
    pub(crate) async fn create(
        self: &Arc<Self>,
        name: Name,
        request: v1::CreateSafekeeperTimelineRequest,
        admission: Admission,
    ) -> Result<Arc<Timeline>, Status> {
        let safekeeper = self.clone();
        self.to_the_end(async move { safekeeper.make(name, &request, admission).await })
            .await
    }

    async fn make(
        &self,
        name: Name,
        request: &v1::CreateSafekeeperTimelineRequest,
        admission: Admission,
    ) -> Result<Arc<Timeline>, Status> {
        let state = new_state(request)?;
        let _changing = self.changing.lock().await;
        admission.check()?;
        if self.ending.is_cancelled() {
            return Err(Self::unavailable());
        }
        if let Ok(timeline) = self.timeline(name) {
            let generation = check_equal(&timeline, &state)?;
            timeline.check_epoch(Epoch::of(state.membership.generation))?;
            if state.membership.generation > generation && !request.learner {
                // The answer to an earlier request was lost, and the members have changed since.
                self.change_membership(&timeline, state.membership).await?;
            }
            return Ok(timeline);
        }
        if !request.learner {
            self.check_member(&state.membership)?;
        }
        let data_dir = self.data_dir.clone();
        let activity = self.activities.of(name);
        let keys = activity.keys.clone();
        let made = tokio::task::spawn_blocking(move || {
            let loaded = Loaded::just_created(&data_dir.path(name), &keys, &state)?;
            data_dir.create::<LoadError>(name, |directory| timeline::create(directory, &state))?;
            Ok::<_, LoadError>(loaded)
        });
        let loaded = made
            .await
            .map_err(|error| Status::internal(error.to_string()))?
            .map_err(|error| Status::internal(format!("the timeline could not be created: {error}")))?;
        let timeline = self.start(name, loaded);
        timeline.rollback.disarm();
        Ok(timeline)
    }

    /// Has a timeline's acceptor adopt these members.
    pub(crate) async fn change_membership(
        &self,
        timeline: &Timeline,
        membership: Membership,
    ) -> Result<(), Status> {
        self.check_member(&membership)?;
        timeline.check_epoch(Epoch::of(membership.generation))?;
        let stopped = || propose::stopped_status(timeline);
        let working = timeline.working.as_ref().ok_or_else(stopped)?;
        let (answer, said) = oneshot::channel();
        let change = MembershipChange { membership, answer };
        working.orders.send(change).await.map_err(|_| stopped())?;
        let said = said.await.map_err(|_| stopped())?;
        said.map_err(|here| {
            Status::failed_precondition(format!(
                "this safekeeper has membership generation {}, which is newer or has different members",
                here.generation
            ))
        })
    }

    /// Whether this safekeeper is one of the members: nobody else has to keep the timeline.
    fn check_member(&self, membership: &Membership) -> Result<(), Status> {
        let node = NodeId(self.config.node_id);
        if membership.contains(node) {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "safekeeper {node} is not a member in generation {}",
            membership.generation
        )))
    }

    /// Ends and removes a timeline that is given up for ever, and what object storage has of its WAL. Each of its safekeepers
    /// does this, after its own last upload.
    pub(crate) async fn give_up(
        self: &Arc<Self>,
        name: Name,
        epoch: Epoch,
        admission: Admission,
    ) -> Result<(), Status> {
        let activity = self.activities().of(name);
        self.delete(name, epoch, admission).await?;
        drop(activity.uploading.lock().await);
        let Some(backup) = &self.backup else {
            return Ok(());
        };
        let directory = objects::directory(name.0, name.1);
        let delete = async {
            // A recovered site does not depend on this check. It spares what the recovery has set aside.
            match backup.is_superseded().await? {
                true => Ok(()),
                false => backup.store.in_epoch(epoch).delete_below(&directory).await,
            }
        };
        delete.await.map_err(|error| {
            Status::unavailable(format!(
                "could not delete the timeline's WAL from object storage: {error}; try again"
            ))
        })
    }

    /// Ends and removes a timeline, if it is there; also when the caller does not wait for it.
    pub(crate) async fn delete(
        self: &Arc<Self>,
        name: Name,
        epoch: Epoch,
        admission: Admission,
    ) -> Result<(), Status> {
        let safekeeper = self.clone();
        self.to_the_end(async move { safekeeper.remove(name, epoch, admission).await })
            .await
    }

    async fn remove(&self, name: Name, epoch: Epoch, admission: Admission) -> Result<(), Status> {
        let _changing = self.changing.lock().await;
        admission.check()?;
        let timeline = self.timeline(name).ok();
        if let Some(timeline) = &timeline {
            // A later epoch may remove what an earlier one left here.
            timeline.check_epoch(epoch.min(timeline.epoch))?;
            timeline.end(DELETED).await;
        }
        let data_dir = self.data_dir.clone();
        let deleted = tokio::task::spawn_blocking(move || data_dir.delete(name)).await;
        deleted
            .map_err(|error| Status::internal(error.to_string()))?
            .map_err(|error| {
                Status::internal(format!("the timeline could not be deleted: {error}; try again"))
            })?;
        self.write().all.remove(&name);
        Ok(())
    }
}

fn new_state(request: &v1::CreateSafekeeperTimelineRequest) -> Result<Durable, Status> {
    let cluster = wire::cluster(request.cluster.as_ref()).map_err(wire::refused)?;
    let membership = wire::membership(request.membership.as_ref()).map_err(wire::refused)?;
    let start = Lsn(request.start_lsn);
    wire::check_start(start, cluster.segment_bytes).map_err(wire::refused)?;
    let (begin, term_history) = match Lsn(request.begin_lsn) {
        Lsn::INVALID => {
            let fresh = TermHistory::new(vec![(Term(0), start)]);
            (start, fresh.map_err(|error| Status::internal(error.to_string()))?)
        }
        begin => {
            let history = wire::history_below(begin, start, &request.history, cluster.segment_bytes);
            (begin, history.map_err(wire::refused)?)
        }
    };
    Ok(Durable {
        // Rule 11: what it has of a term's WAL it has under that term's promise.
        term: term_history
            .last()
            .0
            .max(Epoch::of(membership.generation).first_term()),
        term_history,
        membership,
        commit: begin,
        truncate: begin,
        backup: begin,
        timeline_start: start,
        system_id: cluster.system_id,
        pg_version: cluster.pg_version,
        segment_bytes: u64::from(cluster.segment_bytes),
    })
}

/// Whether a request to create is the one that made the timeline; the generation there. Its membership may have moved on
/// since, also beyond what this safekeeper has heard of, and then another member may have had another begin.
fn check_equal(timeline: &Timeline, asked: &Durable) -> Result<Generation, Status> {
    let there = timeline.view().borrow().state.clone();
    let Some(there) = there else {
        return Err(propose::stopped_status(timeline));
    };
    let different = if there.timeline_start != asked.timeline_start {
        format!("start {}", there.timeline_start)
    } else if (there.system_id, there.pg_version, there.segment_bytes)
        != (asked.system_id, asked.pg_version, asked.segment_bytes)
    {
        format!("system identifier {} or another version", there.system_id)
    } else if asked.membership.generation == there.membership.generation
        && asked.membership != there.membership
    {
        format!("membership of generation {}", there.membership.generation)
    } else {
        return Ok(there.membership.generation);
    };
    Err(Status::already_exists(format!(
        "the timeline already exists with a different {different}"
    )))
}

#[cfg(test)]
mod tests;
