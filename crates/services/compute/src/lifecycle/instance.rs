//! The resources of a primary or replica, and the steps of a start that both take, in their order.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use lakebed_control_client::branch::Branch;
use lakebed_fs::beneath::Beneath;
use lakebed_fs::log_files;
use lakebed_page_client::catalogue::CatalogueClient;
use lakebed_page_client::history_lease::HistoryLease;
use lakebed_page_client::key_watch::KeyWatch;
use lakebed_page_client::pages::{PageClient, Placement};
use lakebed_pghost::platform::Host;
use lakebed_proto::reason::Reason;
use lakebed_shim_abi::region::{Life, Region};
use lakebed_types::{Lsn, Term};
use tokio::net::UnixListener;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::clean_stop::StartKind;
use super::data_dir::Owner;
use super::directory::Directory;
use super::postgres::Postgres;
use super::running::{Ended, Running};
use crate::config::ComputeConfig;
use crate::configuration::settings::Settings;
use crate::files::{Files, server};
use crate::kept::pool::Pool;
use crate::limits::{self, Limits};
use crate::local_cache::start_point::StartPoint;
use crate::local_cache::{Evictor, LocalCache, PageWriter, Storage};
use crate::old_wal::OldWal;
use crate::prewarm::Prewarm;
use crate::shared_memory::SharedMemory;

/// How long after the start of Postgres its shim may take to connect.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an immediate shutdown may take before Postgres is killed.
pub(crate) const KILL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a clean shutdown may take.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Where in its branch's WAL a compute starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BootPoint {
    /// 0 for a replica.
    pub(crate) term: Term,
    pub(crate) lsn: Lsn,
    /// Start of the record that ends at `lsn`.
    pub(crate) previous: Lsn,
}

/// A base backup in the data directory, and the clients that fetch what it omits.
pub(crate) struct BaseBackup {
    pub(crate) catalogue: CatalogueClient,
    pub(crate) pages: PageClient,
    on_demand: HashMap<String, u64>,
    term: Term,
    history: HistoryLease,
    start: StartPoint,
}

/// Dropping it cancels the compute's tasks and releases its directory.
#[derive(Debug)]
pub(crate) struct Instance {
    pub(crate) config: ComputeConfig,
    pub(crate) branch: Branch,
    pub(crate) placement: Placement,
    pub(crate) stop: CancellationToken,
    pub(crate) memory: SharedMemory,
    /// The most bytes of [files to keep](crate::kept) at a clean stop.
    pub(crate) kept_limit: u64,
    shim_connected: Arc<Notify>,
    directory: Directory,
}

impl Instance {
    /// Discards the files of an earlier compute.
    pub(crate) fn new(
        config: ComputeConfig,
        branch: Branch,
        placement: Placement,
        mut directory: Directory,
    ) -> anyhow::Result<Instance> {
        Ok(Instance {
            config,
            branch,
            placement,
            stop: CancellationToken::new(),
            kept_limit: lakebed_scratch::kept::limit_from_environment()?.unwrap_or(0),
            memory: directory.begin()?,
            shim_connected: Arc::default(),
            directory,
        })
    }

    pub(crate) fn owner(&self) -> Owner {
        self.directory.owner
    }

    pub(crate) fn host(&self) -> &Host {
        &self.directory.host
    }

    /// Confirms that a Postgres that has started has loaded the libraries that were probed.
    pub(crate) fn check_host(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            !self.host().was_replaced(),
            Reason::HostFailure
                .error("Postgres or one of its libraries was replaced during the start; try again")
        );
        Ok(())
    }

    /// The compute's directory, for access to files that Postgres controls.
    pub(crate) fn open_home(&self) -> anyhow::Result<Beneath> {
        let home = Beneath::open(&self.config.dir)
            .with_context(|| format!("opening {}", self.config.dir.display()))?;
        Ok(home.of_user(
            self.owner()
                .map_or(rustix::process::geteuid().as_raw(), |(uid, _)| uid),
        ))
    }

    pub(crate) fn region(&self) -> Region {
        self.memory.region()
    }

    /// Runs a task until the compute stops.
    pub(crate) fn spawn(&self, task: impl Future<Output: Send> + Send + 'static) {
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(task));
    }

    pub(crate) fn listen(&self, socket: &Path) -> anyhow::Result<UnixListener> {
        server::bind(socket, self.owner()).with_context(|| format!("listening on {}", socket.display()))
    }

    pub(crate) async fn lease_history(&self, at: BootPoint) -> anyhow::Result<HistoryLease> {
        let at = (at.term, at.lsn);
        HistoryLease::take(&self.branch, at, &self.config, &self.placement, &self.stop).await
    }

    /// Takes the lease because nothing may be read at an LSN before it is leased.
    pub(crate) async fn base_backup(
        &self,
        at: BootPoint,
        history: HistoryLease,
    ) -> anyhow::Result<BaseBackup> {
        let catalogue = CatalogueClient::new(&self.branch, at.lsn, &self.placement);
        let unpack = |chunks| self.directory.receive(chunks);
        let on_demand = catalogue.receive_basebackup(at.term, at.previous, unpack).await?;
        let pages = PageClient::start(&self.branch, at.lsn, &self.placement, &self.stop);
        Ok(BaseBackup {
            start: StartPoint::new(catalogue.clone(), &self.config.data_dir())
                .context("listing the databases")?,
            catalogue,
            pages: pages.context("the branch has no shards")?,
            on_demand,
            term: at.term,
            history,
        })
    }

    /// Begins to serve the shim's requests for files and pages. `warmed` has the files of a standby.
    pub(crate) fn serve_files(
        &self,
        backup: BaseBackup,
        old_wal: OldWal,
        start: StartKind,
        warmed: Option<Pool>,
    ) -> anyhow::Result<Storage> {
        let config = &self.config;
        let cache = Arc::new(LocalCache::new(config));
        for delays in [backup.pages.delays(), backup.catalogue.delays()] {
            self.spawn(cache.clone().note_delays(delays.clone()));
            self.spawn(super::delay_log::run(delays, config.log_path()));
        }
        let kept = warmed.unwrap_or_else(|| crate::kept::adopt(self, backup.pages.read_lsn()));
        let files = Files::new(
            (config.data_dir(), backup.on_demand, config.has_cache_limit()),
            self.owner(),
            backup.term,
            self.region(),
            backup.pages,
            backup.catalogue,
            old_wal,
        );
        let files = Arc::new(files.after(start, kept));
        self.spawn(crate::files::keep::verify(files.clone()));
        let (socket, connected) = (self.listen(&config.shim_socket())?, self.shim_connected.clone());
        tokio::spawn(server::serve(socket, files.clone(), connected, self.stop.clone()));
        Ok(Storage {
            region: self.region(),
            files,
            cache,
            limits: Limits::new(self.region()),
            history: backup.history,
            start: backup.start,
            working_set: crate::working_set::Estimate::new(self.region()),
        })
    }

    pub(crate) async fn spawn_postgres(&self, settings: &Settings) -> anyhow::Result<Postgres> {
        Postgres::spawn(self, settings).await
    }

    /// Waits until Postgres accepts connections and its shim has connected. Even if that fails, `mark` then writes the
    /// files that Postgres must not see during its start.
    pub(crate) async fn wait_ready(
        &self,
        postgres: &Postgres,
        mark: fn(&Path, Owner) -> io::Result<()>,
    ) -> anyhow::Result<()> {
        let mut ready = postgres
            .ready(&self.config)
            .await
            .and_then(|()| self.check_host());
        let handshake = timeout(HANDSHAKE_TIMEOUT, self.shim_connected.notified());
        if ready.is_ok() && handshake.await.is_err() {
            ready = Err(anyhow!(
                "Postgres started without the Lakebed shim: {} must be the server itself, not a wrapper script",
                self.config.pg_bin.join("postgres").display()
            ));
        }
        // The postmaster has mapped it by now, and its children inherit the mapping.
        self.memory.unlink();
        ready.and(mark(&self.config.data_dir(), self.owner()).context("marking the data directory"))
    }

    /// Stops a Postgres that did not become ready.
    pub(crate) async fn abort(&self, postgres: &Postgres) {
        self.region().set_life(Life::Stopped);
        postgres.stop_now(KILL_TIMEOUT).await;
    }

    /// Leaves the files for the operator to repair a [failed start](super::failed_start).
    pub(crate) fn keep_directory(mut self) {
        self.directory.keep();
    }

    /// Starts log rotation, eviction, the limits, the tuning of read-ahead, and prewarming.
    pub(crate) fn start_maintenance(&self, storage: &Storage, writer: PageWriter) -> Prewarm {
        tokio::spawn(log_files::bound(self.config.dir.clone(), self.stop.clone()));
        let evictor = Evictor {
            cache: storage.cache.clone(),
            files: storage.files.clone(),
            region: storage.region,
            history: storage.history.clone(),
            writer,
        };
        tokio::spawn(evictor.run_from(Some(storage.start.clone()), self.stop.clone()));
        self.spawn(limits::run(storage.clone(), self.config.data_dir()));
        let miss_cost = crate::miss_cost::publish(storage.clone());
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(miss_cost));
        Prewarm::start(&self.config, self.branch.version, storage, &self.stop)
    }

    /// Waits for one of the failures that end a compute of either kind.
    pub(crate) async fn failed(&self, running: &Running) -> Ended {
        tokio::select! {
            status = running.postgres.exited() => {
                Ended::Postgres(self.region().control().stop_reason.get().unwrap_or(status))
            }
            reason = running.storage.history.lost() => Ended::History(reason),
            revoked = self.revoked() => revoked,
        }
    }

    /// Waits until the tenant's key is revoked.
    pub(crate) async fn revoked(&self) -> Ended {
        Ended::Revoked(KeyWatch::new(&self.branch, &self.placement).revoked().await)
    }

    /// Stops serving, after Postgres has exited.
    pub(crate) fn shut_down(&self) {
        self.region().set_life(Life::Stopped);
        self.stop.cancel();
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}
