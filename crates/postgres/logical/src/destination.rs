//! The server that receives the copy.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use futures::future::BoxFuture;
use lakebed_fs::owner::Owner;
use tokio::net::UnixStream;
use tokio_postgres::Config;

use crate::session::{NEUTRAL, OPTIONS, Session};

/// Opens a connection on which the superuser needs no password.
pub type Connect = Arc<dyn Fn() -> BoxFuture<'static, io::Result<UnixStream>> + Send + Sync>;

/// A running server on this machine.
#[derive(Clone)]
pub struct Destination {
    pub(crate) directory: PathBuf,
    pub(crate) port: u16,
    pub(crate) owner: Owner,
    pub(crate) role: String,
    pub(crate) connect: Connect,
}

/// The source's event triggers must not fire for these sessions.
pub(crate) fn options() -> String {
    format!(
        "{OPTIONS} -c session_replication_role=replica -c role=none -c statement_timeout=0 -c lock_timeout=0 -c synchronous_commit=local \
         -c array_nulls=on -c xmloption=content"
    )
}

impl Destination {
    /// `directory` holds the server's socket and its data directory. It runs as `owner`, and `role` is its first superuser.
    pub fn new(directory: PathBuf, port: u16, owner: Owner, role: &str, connect: Connect) -> Destination {
        Destination {
            directory,
            port,
            owner,
            role: role.to_owned(),
            connect,
        }
    }

    pub(crate) async fn open(&self, database: &str) -> anyhow::Result<Session> {
        self.open_with(database, &format!("{} {NEUTRAL}", options()))
            .await
    }

    pub(crate) async fn open_with(&self, database: &str, options: &str) -> anyhow::Result<Session> {
        let mut config = Config::new();
        config
            .user(&self.role)
            .dbname(database)
            .application_name("lakebed")
            .options(options);
        let session = async { Session::start(&config, (self.connect)().await?).await };
        session
            .await
            .with_context(|| format!("cannot connect to database {database} of the copy"))
    }

    /// Replaces an entry of the directory. The owner can put links there, so `make` must fail if the path exists.
    pub(crate) fn create<T>(&self, name: &str, make: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
        let path = self.directory.join(name);
        let _ = std::fs::remove_file(&path);
        let made = make(&path)?;
        if let Some((uid, gid)) = self.owner {
            std::os::unix::fs::lchown(&path, Some(uid), Some(gid))?;
        }
        Ok(made)
    }
}
