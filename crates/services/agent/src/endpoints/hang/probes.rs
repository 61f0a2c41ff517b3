//! Collects the evidence of one [`Round`]. A probe that fails in another way than by silence proves no hang.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lakebed_pghost::supervision::{PROGRESS_PATH, Progress};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::{JoinSet, block_in_place};
use tokio::time::{sleep, timeout};

use super::detector::{INTERVAL, Part, Round, Silence};
use super::threads::Threads;
use crate::computes::{Access, AdminClient, Stream, as_user};
use crate::endpoints::run::Run;
use crate::lock;
use crate::tasks::Task;

/// A probe outlasts its round, because a late response counts too.
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
/// Probes of one kind that may be waiting.
const MAX_PENDING: usize = 4;
/// The time between two connections to a postmaster that waits for clients and has no new child. Each costs a process.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// The same with `log_connections`, whatever its children.
const LOGGED_INTERVAL: Duration = Duration::from_secs(600);
/// While no WAL arrives, the time between two searches for backends that wait.
const LOCK_INTERVAL: Duration = Duration::from_secs(3);
const WAL_LOCK_WAITERS: &str = "
    select from pg_stat_activity
    where wait_event_type = 'LWLock' and wait_event in ('WALWrite', 'WALInsert', 'WALBufMapping') limit 1";

/// Probes in progress. One that yields `None` got no response.
#[derive(Default)]
struct Pending<T>(JoinSet<Option<T>>);

impl<T: Send + 'static> Pending<T> {
    fn begin(&mut self, probe: impl Future<Output = Option<T>> + Send + 'static) {
        if self.0.len() < MAX_PENDING {
            self.0.spawn(async { timeout(PROBE_TIMEOUT, probe).await.ok()? });
        }
    }

    /// The latest one since the last call. It cancels the other probes, so that stuck ones do not accumulate.
    fn response(&mut self) -> Option<T> {
        let response = std::iter::from_fn(|| self.0.try_join_next())
            .flatten()
            .flatten()
            .last()?;
        self.0 = JoinSet::new();
        Some(response)
    }
}

pub struct Probes {
    run: Arc<Run>,
    sidecar: Task,
    progress: Progress,
    admin: Option<Arc<AdminClient>>,
    reports: Pending<Option<Progress>>,
    connections: Pending<()>,
    connected: Instant,
    /// No connection has got a response since then.
    is_unanswered: bool,
    /// The postmaster's children in the previous round.
    children: String,
    searches: Pending<bool>,
    searched: Instant,
    has_lock_waiters: bool,
    threads: [Threads; 3],
}

impl Probes {
    pub fn new(run: Arc<Run>, sidecar: Task) -> Probes {
        Probes {
            run,
            sidecar,
            progress: Progress::default(),
            admin: None,
            reports: Pending::default(),
            connections: Pending::default(),
            connected: Instant::now(),
            is_unanswered: false,
            children: String::new(),
            searches: Pending::default(),
            searched: Instant::now(),
            has_lock_waiters: false,
            threads: Default::default(),
        }
    }

    pub async fn round(&mut self) -> Round {
        let (began, process) = (Instant::now(), self.run.process.clone());
        let open = || {
            process
                .access
                .admin_client(&process.info().admin, 2 * PROBE_TIMEOUT)
        };
        self.admin = self.admin.take().or_else(|| open().ok().map(Arc::new));
        let admin = self.admin.clone();
        let report =
            async { serde_json::from_slice(&admin?.request(PROGRESS_PATH, None).await.ok()?.1).ok() };
        self.reports.begin(async { Some(report.await) });
        let connects = self.is_connection_due();
        if connects {
            self.connected = began;
            self.connections.begin(connect(self.run.process.access.clone()));
        }
        sleep(INTERVAL).await;

        let (report, before) = (self.reports.response(), self.progress);
        if let Some(progress) = report.flatten() {
            self.progress = progress;
            lock(&self.run.samples).note_progress(&progress);
        }
        // New backends need the sidecar to accept connections, so the next probe tests that.
        self.admin
            .take_if(|_| connects || self.progress.logs_connections || report.flatten().is_none());
        let awaits_tier = awaits_tier(&before, &self.progress);
        let position = |progress: Progress| progress.wal_writes.map(|writes| (writes, progress.durable_lsn));
        let lacks_wal = position(before).is_some() && position(before) == report.flatten().and_then(position);
        self.search_for_waiters(lacks_wal && !awaits_tier);
        self.is_unanswered = connects && self.connections.response().is_none();
        let is_silent = [report.is_none(), self.is_unanswered, self.has_lock_waiters];
        let mut silent = Part::ALL.map(|part| self.explain(part, is_silent[part as usize]));
        // A shutdown waits for every process.
        if self.run.process.is_stopping() && super::frozen_process(&self.run.process).is_some() {
            silent[Part::Postmaster as usize] = Some(Silence::Stopped);
        }
        Round {
            silent,
            length: began.elapsed(),
            awaits_tier,
            is_throttled: self.progress.throttled_ms != before.throttled_ms,
            is_stopping: self.run.process.is_stopping(),
        }
    }

    fn postmaster(&self) -> Option<Task> {
        Task::find(self.progress.postmaster).filter(|task| task.parent == self.sidecar.id)
    }

    /// A client that gets no response either keeps the postmaster from waiting for clients, or is a new child.
    fn is_connection_due(&mut self) -> bool {
        let Some(postmaster) = self.postmaster() else {
            return false;
        };
        let polls = || {
            let channel = postmaster.wait_channel();
            channel.contains("poll") || channel.contains("select")
        };
        let owner = self.run.process.access.owner;
        let children = std::mem::replace(&mut self.children, postmaster.child_ids());
        let interval = match self.progress.logs_connections {
            true => LOGGED_INTERVAL,
            false if children == self.children => IDLE_INTERVAL,
            false => Duration::ZERO,
        };
        self.is_unanswered
            || self.connected.elapsed() >= interval
            || postmaster.state != 'S'
            || !(polls() || block_in_place(|| as_user(owner, polls)).unwrap_or(false))
    }

    fn search_for_waiters(&mut self, lacks_wal: bool) {
        let found = self.searches.response();
        self.has_lock_waiters = lacks_wal && found.unwrap_or(self.has_lock_waiters);
        if lacks_wal
            && self.searched.elapsed() >= LOCK_INTERVAL
            && let Some(postmaster) = self.postmaster()
        {
            self.searched = Instant::now();
            let search = has_lock_waiters(self.run.clone(), postmaster);
            self.searches.begin(async { Some(search.await.unwrap_or(false)) });
        }
    }

    fn explain(&mut self, part: Part, is_silent: bool) -> Option<Silence> {
        let tasks = is_silent.then(|| block_in_place(|| self.tasks(part))).flatten();
        self.threads[part as usize].explain(tasks.unwrap_or_default())
    }

    /// The threads on which a response depends.
    fn tasks(&self, part: Part) -> Option<Vec<Task>> {
        Some(match part {
            Part::Sidecar => self.sidecar.threads(),
            Part::Wal => [self.sidecar.threads(), self.postmaster()?.children()].concat(),
            Part::Postmaster => {
                // A child responds, and has then used almost no processor time.
                let postmaster = self.postmaster()?;
                let is_new = |child: &Task| child.processor_time < INTERVAL / 20 && !child.is_stopped();
                postmaster
                    .children()
                    .into_iter()
                    .filter(is_new)
                    .chain([postmaster])
                    .collect()
            }
        })
    }
}

fn awaits_tier(before: &Progress, now: &Progress) -> bool {
    now.awaits_quorum && now.durable_lsn == before.durable_lsn
        || now.requests > now.responses && now.responses == before.responses
}

/// Sends nothing, and waits for Postgres to close the connection. That needs no free slot, and is neither a session nor an error.
async fn connect(access: Access) -> Option<()> {
    let is_silence = |error: &io::Error| matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
    let exchange = async {
        let mut stream = match access.connect_locally().await {
            Err(error) if !is_silence(&error) => access.connect().await?,
            stream => Stream::Right(stream?),
        };
        stream.shutdown().await?;
        stream.read_u8().await
    };
    (!exchange.await.is_err_and(|error| is_silence(&error))).then_some(())
}

/// Logs in only if the kernel shows a cause, because an idle compute writes no WAL either.
async fn has_lock_waiters(run: Arc<Run>, postmaster: Task) -> anyhow::Result<bool> {
    let owner = run.process.access.owner;
    let look = move || {
        let children = postmaster.children();
        // A backend sleeps on a semaphore while it waits for a lightweight lock.
        let has_sleeper = children
            .iter()
            .any(|child| child.wait_channel().contains("futex"));
        (has_sleeper, children.iter().any(Task::is_stopped))
    };
    let (has_sleeper, has_stopped) = tokio::task::spawn_blocking(move || as_user(owner, look)).await??;
    if !has_sleeper && !has_stopped {
        return Ok(false);
    }
    let role = run.options().admin_role;
    let found = run.monitor.request(&role, LOCK_INTERVAL, async |client| {
        Ok(!client.query_typed(WAL_LOCK_WAITERS, &[]).await?.is_empty())
    });
    // The waiters may have taken every slot, or the login may need the lock too.
    Ok(found.await.unwrap_or(has_sleeper && has_stopped))
}
