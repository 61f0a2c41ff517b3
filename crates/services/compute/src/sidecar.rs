//! The stages of a compute: from nothing to a Postgres that accepts connections, and to its end.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use lakebed_control_client::branch::Branch;
use lakebed_control_client::endpoint::FORCE_ISOLATION;
use lakebed_fs::log_files;
use lakebed_page_client::catalogue::CatalogueClient;
use lakebed_page_client::history_lease::HistoryLease;
use lakebed_page_client::key_watch::{KeyRevoked, KeyWatch};
use lakebed_page_client::pages::{PageClient, Placement};
use lakebed_proposer::election::{PROPOSER_STOPPED, lost};
pub use lakebed_proposer::election::{last_record_start, start_driver, win};
use lakebed_proposer::local_wal::LocalWal;
use lakebed_proposer::quorum::{Driver, Lost, Members, Standing, written};
use lakebed_proposer::spans::Spans;
use lakebed_proto::stream::first::go_first;
use lakebed_shim_abi::region::Life;
use prometheus_client::registry::Registry;
use serde_json::json;
use tokio::sync::{Notify, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::commit::acks::Acks;
use crate::commit::group_commit::GroupCommit;
use crate::commit::pace::Pace;
use crate::commit::wal_source::{SourceError, WalSource};
use crate::config::ComputeConfig;
use crate::configuration::config_files::ConfigFiles;
use crate::configuration::full_page_writes::Switch;
use crate::configuration::isolation::{self, Isolation};
use crate::configuration::own_config::OwnConfig;
use crate::configuration::settings::Settings;
use crate::feedback::collector::Collector;
use crate::feedback::hold::Login;
use crate::feedback::{Problem, Relay};
use crate::files::{Files, server};
use crate::lifecycle::clean_stop::{self, StartKind};
use crate::lifecycle::cron_jobs;
use crate::lifecycle::data_dir;
use crate::lifecycle::directory::Directory;
use crate::lifecycle::failed_start::FailedStart;
use crate::lifecycle::postgres::Postgres;
use crate::lifecycle::unused;
use crate::local_cache::{Evictor, LocalCache, PageWriter};
use crate::metrics::Metrics;
use crate::old_wal::OldWal;
use crate::prewarm::Prewarm;
use crate::shared_memory::SharedMemory;

/// How long after the start of Postgres its shim may take to connect.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a fenced Postgres may take to end before it is killed.
pub(crate) const FENCED_PATIENCE: Duration = Duration::from_secs(1);
/// How long Postgres may take to stop in order.
pub(crate) const STOP_PATIENCE: Duration = Duration::from_secs(30);

/// Why a compute ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// It was told to.
    Stopped,
    /// Another compute has the branch.
    Fenced(u64),
    /// No quorum for too long.
    LeaseExpired,
    /// Postgres ended by itself.
    Postgres(String),
    /// Its WAL could not be shipped.
    Wal(String),
    /// The pages as of its start are not kept any more.
    History(String),
    /// The branch's name is another timeline's.
    Renamed,
    /// The tenant's encryption key is revoked.
    Revoked(KeyRevoked),
}

impl std::fmt::Display for Ended {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Ended::Stopped => f.write_str("a shutdown was requested"),
            Ended::Fenced(term) => write!(f, "another compute took over in term {term}"),
            Ended::LeaseExpired => f.write_str("the quorum lease expired"),
            Ended::Renamed => f.write_str("the branch was restored or re-created"),
            Ended::Revoked(revoked) => revoked.fmt(f),
            Ended::Postgres(reason) | Ended::Wal(reason) | Ended::History(reason) => f.write_str(reason),
        }
    }
}

/// What a running compute can be asked for.
#[derive(Clone, Debug)]
pub struct Inspect {
    branch: Branch,
    config: ComputeConfig,
    standing: watch::Receiver<Standing>,
    metrics: Metrics,
    pid: i32,
    boot: Duration,
    page_images: Switch,
    prewarm: Prewarm,
    /// Microseconds; none if the user has set it.
    commit_delay: Option<Arc<AtomicU32>>,
    history: HistoryLease,
    settings: Settings,
    /// What this start did to the stored configuration.
    start_notices: Vec<String>,
    feedback_problem: Problem,
}

/// A compute whose Postgres accepts connections.
#[derive(Debug)]
pub struct Sidecar {
    config: ComputeConfig,
    postgres: Postgres,
    memory: SharedMemory,
    standing: watch::Receiver<Standing>,
    source: oneshot::Receiver<Result<(), SourceError>>,
    config_files: ConfigFiles,
    source_stop: Arc<AtomicBool>,
    history: HistoryLease,
    key: KeyWatch,
    stop: CancellationToken,
    inspect: Inspect,
    _directory: Directory,
}

impl Sidecar {
    /// Boots a compute on a branch. Once the term is won, and before Postgres starts, `still_named` tells whether the
    /// branch is still the one that is meant: see [`Named::still_is`](lakebed_control_client::Named::still_is).
    ///
    /// # Errors
    /// The directory is in use, the quorum does not answer, the branch is another one, shard 0 cannot serve, Postgres
    /// does not start: what was begun is ended.
    pub async fn start(
        config: ComputeConfig,
        branch: Branch,
        (placement, members): (Placement, Members),
        still_named: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Sidecar> {
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let sidecar = boot(config, branch, (placement, members), still_named, stop).await?;
        guard.disarm();
        Ok(sidecar)
    }

    /// For status pages and metrics.
    pub fn inspect(&self) -> Inspect {
        self.inspect.clone()
    }

    /// Serves until something ends it, and returns when Postgres is gone. `renamed` returns when the branch's name is another
    /// timeline's: see [`Follower::run`](lakebed_proposer::follower::Follower::run).
    pub async fn run(self, shutdown: CancellationToken, renamed: impl Future<Output = ()>) -> Ended {
        let mut standing = self.standing.clone();
        let mut source = self.source;
        let mut config_files = self.config_files;
        let ended = tokio::select! {
            never = config_files.follow() => match never {},
            lost = standing.wait_for(|standing| standing.lost.is_some()) => {
                match lost.map(|standing| standing.lost.clone()) {
                    Ok(Some(Lost::Fenced(term))) => Ended::Fenced(term.0),
                    Ok(Some(Lost::LeaseExpired)) => Ended::LeaseExpired,
                    Ok(Some(Lost::Stopped) | None) | Err(_) => Ended::Wal(PROPOSER_STOPPED.to_owned()),
                }
            }
            status = self.postgres.exited() => Ended::Postgres(status),
            result = &mut source => Ended::Wal(match result {
                Ok(Err(error)) => error.to_string(),
                Ok(Ok(())) | Err(_) => "the WAL reader stopped unexpectedly".to_owned(),
            }),
            reason = self.history.lost() => Ended::History(reason),
            revoked = self.key.revoked() => Ended::Revoked(revoked),
            () = renamed => Ended::Renamed,
            () = shutdown.cancelled() => Ended::Stopped,
        };
        let (data, format) = (self.config.data_dir(), self.inspect.branch.format());
        let files = &self.inspect.metrics.files;
        let save = clean_stop::save(files, &data, format, self.memory.region(), &self.standing);
        match &ended {
            Ended::Stopped => {
                tracing::info!("stopping Postgres");
                // The tier goes on serving it meanwhile; should it be lost now, Postgres must not wait for it.
                tokio::select! {
                    _ = async { tokio::join!(self.postgres.stop(STOP_PATIENCE), self.inspect.prewarm.finish()) } => {}
                    _ = standing.wait_for(|standing| standing.lost.is_some()) => {}
                }
                self.postgres.stop_now(FENCED_PATIENCE).await;
                store_last_edits(&mut config_files).await;
                save.await;
            }
            Ended::Fenced(_)
            | Ended::LeaseExpired
            | Ended::Wal(_)
            | Ended::History(_)
            | Ended::Renamed
            | Ended::Revoked(_) => {
                tracing::error!(
                    reason = %ended,
                    "the compute can no longer write to its branch; stopping Postgres immediately"
                );
                self.memory.region().set_life(Life::Fenced);
                self.postgres.stop_now(FENCED_PATIENCE).await;
            }
            Ended::Postgres(status) => {
                tracing::error!(status, "Postgres exited");
                store_last_edits(&mut config_files).await;
                save.await;
            }
        }
        self.memory.region().set_life(Life::Stopped);
        self.source_stop.store(true, Ordering::Release);
        self.stop.cancel();
        if ended == Ended::Stopped {
            self.history.release().await;
        }
        data_dir::remove_outside_tablespaces(&data, &self.config.dir, format.version);
        ended
    }

    /// The directory's settings.
    pub fn config(&self) -> &ComputeConfig {
        &self.config
    }
}

async fn boot(
    config: ComputeConfig,
    branch: Branch,
    (placement, members): (Placement, Members),
    still_named: impl Future<Output = anyhow::Result<()>>,
    stop: CancellationToken,
) -> anyhow::Result<Sidecar> {
    let began = Instant::now();
    let key = KeyWatch::new(&branch, &placement);
    let own_connection = config.own_connection()?;
    let mut directory = Directory::take(&config, &branch).await?;
    let (data, owner) = (config.data_dir(), directory.owner);
    let failed_start = FailedStart::find(&config, branch.timeline)
        .with_context(|| format!("reading the configuration left in {}", config.dir.display()))?;
    let memory = directory.begin()?;
    let region = memory.region();
    let local = Arc::new(LocalWal::new(config.local_wal_bytes));
    let pace = Arc::new(Pace::new(config.pageserver_lag_bytes));
    let acks = Arc::new(Acks::new(region, pace.clone()));
    let spans = Arc::new(Spans::default());
    let (written, written_to) = written();
    let (page_images, told) = watch::channel(None);
    let (tell, mut standing) = watch::channel(Standing::default());
    let safekeepers = members.told();
    let driver = Driver {
        branch: branch.clone(),
        config: config.proposer(),
        local: local.clone(),
        acks: acks.clone(),
        written: written_to,
        spans: spans.clone(),
        standing: tell,
        members,
        stop: stop.clone(),
    };
    if config.if_unused {
        unused::wait(&branch).await?;
    }
    start_driver(driver)?;
    let won = win(&mut standing).await?;
    let mut watched = standing.clone();
    let previous = last_record_start(&branch, &mut standing, won.start);
    let previous = tokio::select! {
        // Who has lost the branch says so, and not that nobody answers.
        lost = lost(&mut watched) => return Err(lost),
        both = async { tokio::try_join!(previous, still_named) } => both?.0,
    };
    // Before anything is read at this position.
    let history = HistoryLease::take(&branch, (won.term, won.start), &config, &placement, &stop);
    let history = tokio::select! {
        lost = lost(&mut standing) => return Err(lost),
        history = history => history?,
    };
    let catalogue = CatalogueClient::new(&branch, won.start, &placement);
    let on_demand = catalogue.receive_basebackup(won.term, previous, |chunks| directory.receive(chunks));
    let on_demand = on_demand.await?;
    let mut config_files =
        ConfigFiles::new(&data, catalogue.clone(), won.term).context("reading the configuration")?;
    let mut start_notices = match failed_start {
        Some(failed) => failed.adopt(&config, owner, &mut config_files).await?,
        None => Vec::new(),
    };
    let isolation = isolation_of(&config, &branch, &catalogue, &mut start_notices).await;
    let (isolation, branched) = isolation.map_err(|status| {
        anyhow!(
            "cannot determine whether the branch is isolated: {}",
            status.message()
        )
    })?;
    for notice in &start_notices {
        tracing::warn!("{notice}");
    }
    let mut settings = Settings::new(&config, branch.version, isolation)?;
    let old_wal = OldWal::new(branch.clone(), safekeepers, owner);
    let old_wal = old_wal.boot(&data.join("pg_wal"), won, &standing).await?;
    let pages =
        PageClient::start(&branch, won.start, &placement, &stop).context("the branch has no shards")?;
    let files = Arc::new(
        Files::new(
            (data.clone(), on_demand, config.has_cache_limit()),
            owner,
            won.term,
            region,
            pages,
            catalogue,
            old_wal,
        )
        .after(StartKind::take(&data, won.start)?),
    );
    let socket = config.shim_socket();
    let listener =
        server::bind(&socket, owner).with_context(|| format!("listening on {}", socket.display()))?;
    let connected = Arc::new(Notify::new());
    tokio::spawn(server::serve(
        listener,
        files.clone(),
        connected.clone(),
        stop.clone(),
    ));
    let source_stop = Arc::new(AtomicBool::new(false));
    let source = WalSource {
        region,
        pg_wal: data.join("pg_wal"),
        format: branch.format(),
        start: won.start,
        previous,
        local: local.clone(),
        acks: acks.clone(),
        written,
        pace: pace.clone(),
        spans: spans.clone(),
        page_images: page_images.clone(),
        stop: source_stop.clone(),
    };
    let (source_ended, source_end) = oneshot::channel();
    let thread = std::thread::Builder::new().name("wal_source".to_owned());
    let body = move || {
        go_first();
        // Nobody listens any more when the compute has ended.
        let _ = source_ended.send(source.run());
    };
    thread.spawn(body).context("starting a thread")?;
    let origin = cron_jobs::Origin {
        timeline: branch.timeline,
        name: isolation::short_name(&branch).to_owned(),
        branched,
        is_new: won.start == branch.start,
    };
    let readdressed = cron_jobs::readdress(&config, origin, &mut settings, memory.path(), owner).await;
    if let Some(notice) = readdressed.inspect_err(|_| source_stop.store(true, Ordering::Release))? {
        tracing::warn!("{notice}");
        start_notices.push(notice);
    }
    let postgres = Postgres::spawn(&config, &settings, memory.path(), owner).await?;
    let started = ready(&postgres, &config, &connected).await;
    // Only now: Postgres reads this file during its own start.
    let marked = data_dir::mark_as_cache(&data, owner).context("marking the data directory");
    if let Err(error) = started.and(marked) {
        FailedStart::record(&config, branch.timeline, &config_files);
        if postgres.has_exited().is_some() {
            clean_stop::save(&files, &data, branch.format(), region, &standing).await;
        }
        region.set_life(Life::Stopped);
        source_stop.store(true, Ordering::Release);
        postgres.stop_now(FENCED_PATIENCE).await;
        directory.keep();
        return Err(error);
    }
    if settings.is_on("full_page_writes") {
        // The boot checkpoint always says off, and Postgres does not log the mode that it starts with.
        let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, told.clone().wait_for(Option::is_some)).await;
        page_images.send_modify(|told| told.iter_mut().for_each(|told| told.on = true));
    }
    let login = Login::new(&config, &own_connection, owner);
    let mut collector = Collector::new(Relay::new(&branch, &placement), login, settings.clone());
    // Before gateways admit clients: replicas may have begun queries while no primary was running.
    collector.round().await;
    let feedback_problem = collector.problem.clone();
    tokio::spawn(stop.clone().run_until_cancelled_owned(collector.run()));
    config_files.attach(files.clone(), settings.clone());
    // Every process of this Postgres has inherited the mapping by now.
    memory.unlink();
    tokio::spawn(log_files::bound(config.dir.clone(), stop.clone()));
    let boot = began.elapsed();
    tracing::info!(branch = branch.name, term = won.term.0, start = %won.start, ?boot, "Postgres accepts connections");
    let metrics = Metrics {
        region,
        files,
        local,
        acks,
        pace,
        spans,
        commit_delay_us: Arc::default(),
        local_cache: Arc::new(LocalCache::new(&config)),
        standing: standing.clone(),
    };
    if config.has_cache_limit() {
        let evictor = Evictor {
            cache: metrics.local_cache.clone(),
            files: metrics.files.clone(),
            region,
            history: history.clone(),
            writer: PageWriter::Sessions(Box::new(own_connection), metrics.pace.clone()),
        };
        tokio::spawn(evictor.run(stop.clone()));
    }
    let own = Arc::new(OwnConfig::new(
        config.dir.clone(),
        settings.main_file(),
        owner,
        postgres.clone(),
    ));
    let commit_delay = (!settings.is_set("commit_delay")).then(|| metrics.commit_delay_us.clone());
    if let Some(delay_us) = commit_delay.clone() {
        let (spans, own) = (metrics.spans.clone(), own.clone());
        let group_commit = GroupCommit { spans, own, delay_us };
        tokio::spawn(group_commit.run(stop.clone()));
    }
    let page_images = Switch::new(own, told, metrics.files.libraries.clone());
    tokio::spawn(
        stop.clone()
            .run_until_cancelled_owned(page_images.clone().follow_libraries()),
    );
    let inspect = Inspect {
        prewarm: Prewarm::start(
            &config,
            branch.version,
            (region, &metrics.files, &metrics.local_cache),
            &stop,
        ),
        branch,
        config: config.clone(),
        standing: standing.clone(),
        metrics,
        pid: postgres.pid(),
        boot,
        page_images,
        commit_delay,
        settings,
        start_notices,
        feedback_problem,
        history: history.clone(),
    };
    Ok(Sidecar {
        config,
        postgres,
        memory,
        standing,
        source: source_end,
        config_files,
        source_stop,
        history,
        key,
        stop,
        inspect,
        _directory: directory,
    })
}

/// Reads whether the branch is isolated.
/// Also returns whether the timeline was created from another.
async fn isolation_of(
    config: &ComputeConfig,
    branch: &Branch,
    catalogue: &CatalogueClient,
    notices: &mut Vec<String>,
) -> Result<(Isolation, bool), tonic::Status> {
    let stored = catalogue.configuration(false).await?;
    if config.settings.contains(&format!("{FORCE_ISOLATION}=on")) {
        let isolation = Isolation {
            isolated: true,
            ..Isolation::of(branch, &stored)
        };
        return Ok((isolation, stored.branched));
    }
    if stored.branched && stored.predates_isolation && stored.activated_as.is_none() {
        // Recorded under its name, so that it ends with a restore like any other activation.
        let name = isolation::short_name(branch).to_owned();
        catalogue
            .change_configuration(&stored, Vec::new(), Some(name))
            .await?;
        notices.push(
            "this branch ran before Lakebed isolated branches, so its subscriptions, synchronous standbys and job \
             schedulers stay on; `lakebed branch isolate` turns them off".to_owned(),
        );
    }
    Ok((Isolation::of(branch, &stored), stored.branched))
}

/// Waits until Postgres accepts connections and its shim has connected.
pub(crate) async fn ready(
    postgres: &Postgres,
    config: &ComputeConfig,
    connected: &Notify,
) -> anyhow::Result<()> {
    postgres.ready(config).await?;
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, connected.notified()).await;
    handshake.map_err(|_| {
        anyhow!(
            "Postgres started without the Lakebed shim: {} must be the server itself, not a wrapper script",
            config.pg_bin.join("postgres").display()
        )
    })
}

async fn store_last_edits(files: &mut ConfigFiles) {
    if tokio::time::timeout(STOP_PATIENCE, files.carry()).await.is_err() {
        tracing::warn!(
            "timed out storing the configuration files, so the latest edits may be lost; check the pageserver and object storage"
        );
    }
}

impl Inspect {
    /// Why it cannot do its work; none while it can.
    pub fn trouble(&self) -> Option<String> {
        let standing = self.standing.borrow();
        standing.lost.as_ref().map(|lost| format!("{lost:?}"))
    }

    /// What is held off, and which parts of the configuration are not applied or not stored.
    pub fn notices(&self) -> Vec<String> {
        let mut notices = [self.start_notices.clone(), self.settings.notices()].concat();
        notices.extend(self.feedback_problem.notice());
        notices
    }

    /// For switching full page writes.
    pub fn page_images(&self) -> &Switch {
        &self.page_images
    }

    /// Adds its counters to a registry.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.metrics.register(registry);
        self.prewarm.register(registry);
    }

    /// What `/v1/status` tells.
    pub fn status_json(&self) -> serde_json::Value {
        let standing = self.standing.borrow().clone();
        let peers: Vec<_> = standing
            .peers
            .iter()
            .map(|(node, peer)| {
                json!({
                    "node_id": node,
                    "address": peer.address,
                    "learner": peer.learner,
                    "spare": peer.spare,
                    "phase": peer.phase.map(|phase| format!("{phase:?}")),
                    "flush_lsn": peer.flush.map(|lsn| lsn.to_string()),
                    "commit_lsn": peer.commit.map(|lsn| lsn.to_string()),
                    "trouble": peer.trouble,
                })
            })
            .collect();
        json!({
            "role": "compute",
            "branch": self.branch.name,
            "tenant": self.branch.tenant,
            "timeline": self.branch.timeline,
            "term": standing.won.map(|won| won.term.0),
            "start_lsn": standing.won.map(|won| won.start.to_string()),
            "commit_lsn": standing.commit.to_string(),
            "lost": standing.lost.map(|lost| format!("{lost:?}")),
            "isolation": self.settings.isolation_json(),
            "notices": self.notices(),
            "safekeepers": peers,
            "full_page_writes": self.page_images.status_json(),
            "commit_delay_us": self.commit_delay.as_ref().map(|delay| delay.load(Ordering::Relaxed)),
            "pageservers": {
                "behind_bytes": self.metrics.pace.behind(),
                "allowed_behind_bytes": self.config.pageserver_lag_bytes,
                "wal_bytes_per_s_allowed": self.metrics.pace.limit(),
            },
            "history_lease": self.history.status_json(),
            "local_cache": self.metrics.local_cache.status_json(self.metrics.files.counters()),
            "prewarm": self.prewarm.status_json(),
            "safekeepers_generation": standing.generation.0,
            "safekeepers_settled": standing.settled.0,
            "postgres": {
                "pid": self.pid,
                "listen": self.config.pg_listen,
                "port": self.config.pg_port,
                "boot_ms": self.boot.as_secs_f64() * 1e3,
            },
        })
    }
}
