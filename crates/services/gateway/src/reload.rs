//! A reload: a new process takes over the listening sockets, and the old one keeps its sessions.
//!
//! The new process takes every step, and tells the others to retire only when it accepts connections itself. If it fails
//! before that, nothing has changed.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::StreamExt;
use futures::future::join_all;
use lakebed_pgwire::startup::CancelKey;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use crate::limit::SECOND;
use crate::server::Shared;
use crate::siblings::{self, Request, Siblings, TIMEOUT};
use crate::{Gateway, GatewayConfig, Sockets, lock};

const MAX_OLD_PROCESSES: usize = 8;
const REGISTER_TIME: Duration = Duration::from_secs(15);
/// Names the process that accepts connections, for the service manager.
const PID_FILE: &str = "gateway.pid";

/// The start of a process that can be reloaded. No other can start meanwhile.
pub struct Succession {
    siblings: Siblings,
    sockets: Sockets,
    /// The process whose sockets these are.
    predecessor: Option<u32>,
    _lock: File,
}

impl Succession {
    /// Binds the sockets, or with `takes_over` gets them from the gateway that uses the runtime `directory`.
    ///
    /// # Errors
    /// The directory or a port is unusable, or no gateway can be taken over.
    pub async fn begin(
        directory: &Path,
        config: &GatewayConfig,
        takes_over: bool,
    ) -> anyhow::Result<(Succession, Sockets)> {
        let path = directory.display();
        let _lock =
            lock_directory(directory).with_context(|| format!("cannot use the runtime directory {path}"))?;
        let siblings = Siblings(directory.to_owned());
        let offers = join_all(siblings.pids().into_iter().map(|pid| sockets_of(&siblings, pid))).await;
        let (predecessor, offer) = offers.into_iter().flatten().next().unzip();
        let sockets = match (offer, takes_over) {
            (None, false) => Sockets::bind(config)?,
            (Some(_), false) => {
                bail!("a gateway already uses {path}; replace it with --reload, or choose another directory")
            }
            (None, true) => bail!(
                "no gateway responds in {path}: it is stopped or frozen, has another --runtime-dir, or is of a release that cannot \
                 reload; restart it"
            ),
            (Some(sockets), true) => {
                sockets.check(config)?;
                let pids = siblings.pids();
                ensure!(
                    pids.len() <= MAX_OLD_PROCESSES,
                    "{MAX_OLD_PROCESSES} old processes still have sessions; wait, or stop one of {pids:?} that {PID_FILE} does not name"
                );
                sockets
            }
        };
        let succession = Succession {
            siblings,
            sockets: sockets.try_clone()?,
            predecessor,
            _lock,
        };
        Ok((succession, sockets))
    }

    /// Serves as [`Gateway::serve`] does. Calls `on_ready` once the other processes were told to retire.
    ///
    /// # Errors
    /// It cannot take over, and has accepted no connection.
    pub async fn serve(self, gateway: Gateway, on_ready: impl FnOnce()) -> anyhow::Result<()> {
        let Succession {
            siblings,
            sockets,
            predecessor,
            _lock,
        } = self;
        let shared = gateway.shared();
        // The old process has cached routes, and this one has none.
        if predecessor.is_some()
            && timeout(REGISTER_TIME, shared.register_until_accepted())
                .await
                .is_err()
        {
            bail!("the new process cannot register with the controllers, so the old one continues");
        }
        let own = SocketFile(siblings.socket(std::process::id()));
        let _ = fs::remove_file(&own.0);
        let listener =
            UnixListener::bind(&own.0).with_context(|| format!("cannot listen on {}", own.0.display()))?;
        let pid_file = siblings.0.join(PID_FILE);
        lakebed_fs::atomic::replace(&pid_file, format!("{}\n", std::process::id()).as_bytes())
            .with_context(|| format!("cannot write {}", pid_file.display()))?;
        shared.cancels.siblings.get_or_init(|| siblings.clone());
        let lead = async {
            retire(&siblings, predecessor).await;
            drop(_lock);
            on_ready();
            while !shared.departure.replaced.is_cancelled() {
                let counts = siblings.ask(&Request::Count).collect().await;
                *lock(&shared.old_processes) = counts;
                sleep(SECOND).await;
            }
        };
        let responder = Arc::new(Responder {
            shared: shared.clone(),
            sockets: Mutex::new(Some(Arc::new(sockets))),
        });
        tokio::select! {
            () = gateway.serve() => {}
            _ = async { tokio::join!(lead, responder.serve(listener)) } => {}
        }
        Ok(())
    }
}

fn lock_directory(directory: &Path) -> anyhow::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let metadata = directory.metadata()?;
    // Any user with access could take the clients' connections.
    ensure!(
        metadata.uid() == rustix::process::geteuid().as_raw() && metadata.mode() & 0o077 == 0,
        "it must belong to this user and have mode 700; under systemd, use `systemctl reload`"
    );
    let file = File::open(directory)?;
    file.try_lock()
        .context("another gateway is starting; try again")?;
    Ok(file)
}

/// Removes the socket of a process that was killed. The caller holds the lock, so no process is about to listen on it.
async fn sockets_of(siblings: &Siblings, pid: u32) -> Option<(u32, Sockets)> {
    match siblings.send(pid, &Request::Sockets).await {
        Ok(stream) => Some((
            pid,
            timeout(TIMEOUT, Sockets::receive(&stream)).await.ok()?.ok()??,
        )),
        Err(error) => {
            if error.kind() == io::ErrorKind::ConnectionRefused {
                let _ = fs::remove_file(siblings.socket(pid));
            }
            None
        }
    }
}

/// Tells all, in case an earlier reload was interrupted. A frozen process reads the request when it resumes.
async fn retire(siblings: &Siblings, predecessor: Option<u32>) {
    for pid in siblings.pids() {
        if let Ok(mut stream) = siblings.send(pid, &Request::Retire).await
            && Some(pid) == predecessor
        {
            let _ = timeout(TIMEOUT, siblings::read::<()>(&mut stream)).await;
        }
    }
}

struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Serves the other processes.
struct Responder {
    shared: Arc<Shared>,
    /// `None` after retirement, so that the ports are free if the successor dies.
    sockets: Mutex<Option<Arc<Sockets>>>,
}

impl Responder {
    async fn serve(self: Arc<Self>, listener: UnixListener) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(tokio::spawn(self.clone().respond(stream))),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection of another gateway process");
                    sleep(SECOND).await;
                }
            }
        }
    }

    async fn respond(self: Arc<Self>, mut stream: UnixStream) -> io::Result<()> {
        let (environment, departure) = (&self.shared.environment, &self.shared.departure);
        match siblings::read(&mut stream).await? {
            Request::Sockets => {
                let sockets = lock(&self.sockets).clone();
                match sockets.filter(|_| !departure.announced.is_cancelled()) {
                    Some(sockets) => sockets.send(&stream).await,
                    None => Ok(()),
                }
            }
            Request::Retire => {
                *lock(&self.sockets) = None;
                departure.replaced.cancel();
                siblings::write(&mut stream, &()).await
            }
            Request::Cancel {
                client,
                process,
                secret,
            } => {
                let key = CancelKey { process, secret };
                let is_found = self
                    .shared
                    .cancels
                    .cancel_for_sibling(environment, client, &key)
                    .await;
                siblings::write(&mut stream, &is_found).await
            }
            Request::Count => siblings::write(&mut stream, &environment.metrics.sessions.get()).await,
        }
    }
}
