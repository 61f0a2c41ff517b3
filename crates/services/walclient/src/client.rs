//! The client from its start to its end: a tenant for the server, then one session after the other.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use lakebed_control_client::Branch;
use lakebed_control_client::Named;
use lakebed_control_client::bootstrap::{BootstrapError, NewTenant, create_tenant_with_key};
use lakebed_control_client::controller::{Client, told};
use lakebed_control_client::controllers::Controllers;
use lakebed_control_client::named::{Denied, check_token};
use lakebed_pgwire::{Hosts, Target};
use lakebed_proposer::config::{ProposerConfig, WireWal};
use lakebed_proto::v1;
use lakebed_transport::Backoff;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::backup::RunningServer;
use crate::progress::{Inspect, Phase, Progress};
use crate::server::{WrongServer, slot_name};
use crate::session::{Final, Session};
use crate::source::{Source, Standby, is_setup};
use crate::writer::{Candidacy, Writer, last_term};

/// Pause after a session that failed, at first and at most.
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// A session that lasted this long was good: the pauses begin anew.
const GOOD: Duration = Duration::from_secs(30);
/// How long one controller may take to answer.
const CONTROLLER: Duration = Duration::from_secs(5);
/// How long making a tenant may take, without the base backup, whose silence has a bound of its own.
const MAKE_TENANT: Duration = Duration::from_secs(300);

/// What a client is told.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// The server.
    pub from: Target,
    /// Controllers, `host:port`.
    pub controllers: Vec<String>,
    /// The tenant: made of a base backup when there is none of this name.
    pub tenant: NewTenant,
    /// What it calls itself, for `synchronous_standby_names`.
    pub standby_name: String,
    /// Its slot on the server; none: made of the names of tenant and branch.
    pub slot: Option<String>,
    /// Most KiB of the base backup that the server sends in a second (`MAX_RATE`: 32 to 1048576).
    pub backup_rate_kib: Option<u32>,
    /// Without a quorum for this long the stream begins anew, in milliseconds.
    pub lease_ms: u64,
    /// How WAL goes to safekeepers.
    pub wire_wal: WireWal,
}

/// Why a client ended.
#[derive(Debug)]
pub enum Ended {
    /// It was told to.
    Stopped,
    /// There is no use in going on.
    Failed(anyhow::Error),
}

/// See the module header.
#[derive(Debug)]
pub struct WalClient {
    config: ClientConfig,
    source: Source,
    slot: String,
    created_slot: Arc<AtomicBool>,
    source_config: Option<PathBuf>,
    encryption_key: Option<String>,
    progress: Arc<Progress>,
}

impl WalClient {
    /// A client that does nothing yet.
    pub fn new(config: ClientConfig) -> WalClient {
        let slot = config.slot.clone();
        let slot = slot.unwrap_or_else(|| slot_name(&config.tenant.name, &config.tenant.branch));
        WalClient {
            source: config.from.clone().into(),
            config,
            slot,
            created_slot: Arc::default(),
            source_config: None,
            encryption_key: None,
            progress: Arc::default(),
        }
    }

    /// Follows whichever of these servers is the primary, in place of [`ClientConfig::from`].
    pub fn with_hosts(self, hosts: Hosts) -> WalClient {
        WalClient {
            source: hosts.into(),
            ..self
        }
    }

    /// Names the server's `postgresql.conf`, or its directory, on this host. Without it, only configuration inside the base
    /// backup is imported.
    pub fn with_source_config(self, source_config: Option<PathBuf>) -> WalClient {
        WalClient {
            source_config,
            ..self
        }
    }

    /// Names the customer's key of a new tenant. An existing tenant must be encrypted, under whichever key.
    pub fn with_encryption_key(self, encryption_key: Option<String>) -> WalClient {
        WalClient {
            encryption_key,
            ..self
        }
    }

    /// For status pages and metrics.
    pub fn inspect(&self) -> Inspect {
        Inspect {
            progress: self.progress.clone(),
            server: self.source.to_string(),
            branch: format!("{}/{}", self.config.tenant.name, self.config.tenant.branch),
            slot: self.slot.clone(),
            standby: self.config.standby_name.clone(),
        }
    }

    /// Works until it is told to stop, or cannot go on.
    pub fn run(&self, stop: CancellationToken) -> BoxFuture<'_, Ended> {
        // Boxed here, so that it is compiled with this crate's optimisation level and not with the caller's.
        Box::pin(async move {
            let mut backoff = Backoff::new(RETRY.0, RETRY.1);
            let mut writer = None;
            loop {
                let began = tokio::time::Instant::now();
                let error = match self.attempt(&mut writer, &stop).await {
                    Ok(()) => break,
                    Err(error) => error,
                };
                // Passwords and certificates may be exchanged while a client runs.
                if is_final(&error)
                    || (!self.progress.has_worked() && (is_setup(&error) || error.is::<Denied>()))
                {
                    self.progress.enter(Phase::Stopped);
                    self.progress.trouble(format!("{error:#}"));
                    if let Some(writer) = writer {
                        writer.resign().await;
                    }
                    return Ended::Failed(error);
                }
                if began.elapsed() > GOOD {
                    backoff.reset();
                }
                let pause = backoff.next_delay();
                tracing::warn!(
                    error = format!("{error:#}"),
                    ?pause,
                    "replication interrupted; retrying"
                );
                self.progress.trouble(format!("{error:#}"));
                self.progress.restarts.fetch_add(1, Ordering::Relaxed);
                tokio::select! {
                    () = tokio::time::sleep(pause) => {}
                    () = stop.cancelled() => break,
                }
            }
            if let Some(writer) = writer {
                writer.resign().await;
            }
            self.progress.enter(Phase::Stopped);
            Ended::Stopped
        })
    }

    /// Finds or makes the branch, and streams.
    async fn attempt(&self, writer: &mut Option<Writer>, stop: &CancellationToken) -> anyhow::Result<()> {
        if let Some(lost) = writer.take_if(|writer| writer.check().is_err()) {
            lost.check()
                .or_else(|error| if is_final(&error) { Err(error) } else { Ok(()) })?;
        }
        let branch = match self.branch(stop).await {
            Err(error) if stop.is_cancelled() => {
                tracing::info!("stopping: {error:#}");
                return Ok(());
            }
            branch => branch?,
        };
        self.progress.consistent.store(branch.1, Ordering::Relaxed);
        self.progress.set_timeline(branch.0.timeline.to_string());
        writer.take_if(|writer| writer.timeline != branch.0.timeline);
        stop.run_until_cancelled(self.stream(&branch.0, writer))
            .await
            .unwrap_or(Ok(()))
    }

    async fn stream(&self, branch: &Branch, writer: &mut Option<Writer>) -> anyhow::Result<()> {
        let mut session = Session {
            connection: self.source.primary(&self.config.standby_name).await?.0,
            name: &self.config.standby_name,
            slot: &self.slot,
            guard: None,
            lineage: std::slice::from_ref(branch),
            progress: &self.progress,
        };
        let writer = match writer {
            Some(writer) => writer,
            None => writer.insert(self.elect(branch, &mut session).await?),
        };
        session.run(writer).await?;
        anyhow::bail!("the server is shutting down")
    }

    /// Wins a term, unless that could fence a compute.
    async fn elect(&self, branch: &Branch, session: &mut Session<'_>) -> anyhow::Result<Writer> {
        let last = last_term(branch).await?;
        let (_, is_verified) = session.verify(last.commit).await?;
        // Only WAL that the server has too shows that a writer is not a compute.
        anyhow::ensure!(
            last.is_unused || (last.has_written && is_verified),
            "the branch has another writer, which may be a compute; stop it if it is a wal-client"
        );
        let named = Named {
            controllers: self.config.controllers.clone(),
            tenant: self.config.tenant.name.clone(),
            name: self.config.tenant.branch.clone(),
        };
        let config = ProposerConfig {
            lease_ms: self.config.lease_ms,
            heartbeat_ms: 250,
            wire_wal: self.config.wire_wal,
            spare_safekeeper: true,
        };
        let writer = Writer::elect(&named, branch, config, Candidacy::After(last.term)).await?;
        // A restore or a switch may have moved the name before the election.
        named.still_is(branch).await?;
        Ok(writer)
    }

    /// The branch, and the first LSN at which it can be read.
    async fn branch(&self, stop: &CancellationToken) -> anyhow::Result<(Branch, u64)> {
        let NewTenant { name, branch, .. } = &self.config.tenant;
        let request = &v1::ResolveBranchRequest {
            tenant: name.clone(),
            branch: branch.clone(),
            ..Default::default()
        };
        let resolve = |mut client: Client| async move { client.resolve_branch(request.clone()).await };
        let is_missing = |status: &Status| status.code() == Code::NotFound;
        let controllers = Controllers::new(self.config.controllers.clone());
        let (controller, found) = controllers.call_idempotent(CONTROLLER, resolve, is_missing).await;
        let info = match found {
            Ok(info) if info.state() == v1::BranchState::Active => info,
            Err(status) if !is_missing(&status) => {
                let error = match status.code() {
                    Code::PermissionDenied | Code::Unauthenticated => told(status).context(Denied),
                    _ => told(status),
                };
                return Err(error.context(format!("controller {controller}")));
            }
            _ => self.make_tenant(&controller, stop).await?,
        };
        if self.encryption_key.is_some() && !info.encrypted {
            let text =
                format!("tenant {name} exists and is not encrypted: run `lakebed tenant encrypt` first");
            return Err(WrongServer(text).into());
        }
        let branch = Branch::from_wire(&info)?;
        check_token(&branch, false)?;
        Ok((branch, info.consistent_lsn.max(info.start_lsn)))
    }

    /// A tenant made of a base backup of the server.
    async fn make_tenant(
        &self,
        controller: &str,
        stop: &CancellationToken,
    ) -> anyhow::Result<v1::BranchInfo> {
        // Before anything is made: a server that cannot be protected leaves nothing behind.
        let connected = stop
            .run_until_cancelled(self.source.primary(&self.config.standby_name))
            .await;
        match connected.ok_or(BootstrapError::Cancelled)? {
            Err(error) if error.is::<Standby>() && !self.progress.has_worked() => {
                return Err(WrongServer(format!("{error:#}")).into());
            }
            connected => connected?,
        };
        let source = RunningServer {
            source: self.source.clone(),
            name: self.config.standby_name.clone(),
            slot: self.slot.clone(),
            guard: None,
            config: self.source_config.clone(),
            created_slot: self.created_slot.clone(),
            rate_kib: self.config.backup_rate_kib,
            progress: self.progress.clone(),
        };
        let tenant = &self.config.tenant;
        let key = self.encryption_key.as_deref();
        let made = create_tenant_with_key(controller, tenant, key, &source, MAKE_TENANT, stop).await;
        if let Err(BootstrapError::Cancelled | BootstrapError::Source { hopeless: true, .. }) = made {
            source.drop_slot().await;
        }
        let made = made?;
        if made.branch.name != tenant.branch {
            let text = format!(
                "tenant {} exists and its first branch is {}: create branch {} in it, or use another tenant",
                tenant.name, made.branch.name, tenant.branch
            );
            return Err(WrongServer(text).into());
        }
        Ok(made.branch)
    }
}

/// Whether there is no use in trying again.
fn is_final(error: &anyhow::Error) -> bool {
    let refused = |error: &BootstrapError| match error {
        BootstrapError::Controller(status) => {
            matches!(status.code(), Code::InvalidArgument | Code::AlreadyExists)
        }
        BootstrapError::Source { hopeless, .. } => *hopeless,
        _ => false,
    };
    error.chain().any(|cause| {
        cause.is::<Final>() || cause.is::<WrongServer>() || cause.downcast_ref().is_some_and(refused)
    })
}
