//! What a worker gives to a job: a way to Postgres, resources, and channels for requests and progress.
//!
//! A job stops when its future is dropped, at any point, so it must abort the tasks that it spawned when that happens.
#![forbid(unsafe_code)]

use std::future::poll_fn;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use async_trait::async_trait;
use lakebed_lake_spec::Status;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio_postgres::{Client, Config, NoTls};
use tokio_util::task::AbortOnDropHandle;

/// The `application_name` of every connection. An agent does not count a walsender of this name as activity.
pub const APPLICATION: &str = "lakebed-lake";
/// The schema for what jobs keep in a database.
pub const SCHEMA: &str = "lakebed";
/// The `options` of every connection. Role and database settings must change neither the text of values nor what a job sees.
pub const OPTIONS: &str = "-c search_path=pg_catalog,pg_temp -c client_encoding=UTF8 -c DateStyle=ISO,YMD \
    -c IntervalStyle=iso_8601 -c TimeZone=UTC -c extra_float_digits=3 -c bytea_output=hex -c lc_monetary=C \
    -c standard_conforming_strings=on -c row_security=off -c statement_timeout=0 -c lock_timeout=0 \
    -c idle_session_timeout=0 -c idle_in_transaction_session_timeout=0 -c default_transaction_read_only=off \
    -c default_transaction_isolation=read\\ committed -c synchronous_commit=on";

/// A byte stream to Postgres, before the startup message.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// A compute as the controllers last described it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compute {
    /// Changes when the branch is restored or reset.
    pub timeline: String,
    /// Changes whenever the compute starts.
    pub start: u64,
    /// Whether a connection would not wake it.
    pub is_running: bool,
}

/// A connection that has not logged in yet.
pub struct Link {
    /// The stream.
    pub socket: Box<dyn Socket>,
    /// A superuser who needs no password on it.
    pub role: String,
    /// The timeline that it leads to.
    pub timeline: String,
}

/// The Postgres of a branch.
#[async_trait]
pub trait Postgres: Send + Sync {
    /// Its state, about a second old. Costs nothing and wakes nothing.
    fn compute(&self) -> Compute;

    /// The last disaster recovery that has cut the branch's WAL since the job was created; 0 if none has.
    fn recovery_epoch(&self) -> u64 {
        0
    }

    /// Connects within a bounded time. None if the compute is suspended and `wake` is false.
    async fn connect(&self, wake: bool) -> anyhow::Result<Option<Link>>;
}

/// An SQL session, which keeps the endpoint awake. Dropping it closes the connection at once.
pub struct Session {
    /// The client.
    pub client: Client,
    /// The timeline that it is on.
    pub timeline: String,
    _connection: AbortOnDropHandle<()>,
}

impl Session {
    /// Logs in to a database, and wakes the compute if necessary.
    ///
    /// # Errors
    /// The compute cannot be reached, or refuses the login.
    pub async fn open(postgres: &dyn Postgres, database: &str) -> anyhow::Result<Session> {
        let link = postgres.connect(true).await?;
        Session::over(link.context("the compute did not wake")?, database).await
    }

    /// Logs in over a connection.
    ///
    /// # Errors
    /// Postgres refuses the login.
    pub async fn over(link: Link, database: &str) -> anyhow::Result<Session> {
        let mut config = Config::new();
        config
            .user(&link.role)
            .dbname(database)
            .application_name(APPLICATION)
            .options(OPTIONS);
        let connected = config.connect_raw(link.socket, NoTls).await;
        let (client, mut connection) =
            connected.with_context(|| format!("cannot log in to database {database:?} as {}", link.role))?;
        // Awaiting the connection would log the server's notices, which may quote values. The client's next call reports a
        // lost connection.
        let drive = async move {
            while let Some(Ok(_)) = poll_fn(|context| connection.poll_message(context)).await {}
        };
        Ok(Session {
            client,
            timeline: link.timeline,
            _connection: AbortOnDropHandle::new(tokio::spawn(drive)),
        })
    }
}

/// One run of a job on a worker.
#[derive(Clone)]
pub struct Job {
    /// Its name.
    pub name: String,
    /// Its number in the cluster, which is never reused.
    pub id: u64,
    /// The cluster's ID. With `id`, it marks the lake tables that this job owns.
    pub cluster: String,
    /// The branch's primary; for a masked copy, a compute at a fixed LSN.
    pub postgres: Arc<dyn Postgres>,
    /// An empty directory for temporary files.
    pub scratch: PathBuf,
    /// The directory of catalog secrets.
    pub secrets: Option<PathBuf>,
    /// The variables for object store clients.
    pub environment: Vec<(String, String)>,
    /// The bound on the job's buffers.
    pub memory_bytes: u64,
    /// The tenant's key for masks.
    pub mask_key: [u8; 32],
    /// The number of refreshes requested so far. The job sets `Status::refreshed` to it when it has served them.
    pub refreshes: watch::Receiver<u64>,
    /// Its progress. It starts with the stored `refreshed`.
    pub status: watch::Sender<Status>,
}
