//! Holds back vacuum through a physical replication connection to the compute's own Postgres.
//!
//! A walsender keeps the xmin of its last feedback until it exits, also after streaming has ended. So each update starts
//! and ends a stream at once, and no WAL is sent. There is no slot that could outlive the sidecar.

use std::path::PathBuf;

use anyhow::{Context, bail};
use lakebed_fs::owner::{Owner, as_owner};
use lakebed_pgtls::connection::{Connection, ConnectionError};
use lakebed_pgwire::{Backend, Binding, auth, frontend};
use lakebed_types::Lsn;
use tokio::net::UnixStream;

use crate::config::ComputeConfig;

pub(crate) struct Login {
    socket: PathBuf,
    owner: Owner,
    role: String,
    password: Option<Vec<u8>>,
}

impl Login {
    pub(crate) fn new(config: &ComputeConfig, own: &tokio_postgres::Config, owner: Owner) -> Login {
        Login {
            socket: config.dir.join(format!(".s.PGSQL.{}", config.pg_port)),
            owner,
            role: own.get_user().unwrap_or("postgres").to_owned(),
            password: own.get_password().map(<[u8]>::to_vec),
        }
    }

    async fn connect(&self) -> anyhow::Result<UnixStream> {
        let (socket, owner) = (self.socket.clone(), self.owner);
        // `peer` authentication looks at the user who connected.
        let connect = move || as_owner(owner, || std::os::unix::net::UnixStream::connect(socket)).flatten();
        let stream = tokio::task::spawn_blocking(connect).await??;
        stream.set_nonblocking(true)?;
        Ok(UnixStream::from_std(stream)?)
    }

    /// An ordinary session, for queries of the catalogs.
    pub(crate) async fn session(&self, database: String) -> anyhow::Result<tokio_postgres::Client> {
        let mut config = tokio_postgres::Config::new();
        config
            .user(&self.role)
            .dbname(database)
            .application_name("lakebed");
        config.options("-c search_path=pg_catalog -c statement_timeout=30s -c default_transaction_isolation=read\\ committed");
        if let Some(password) = &self.password {
            config.password(password);
        }
        let (client, connection) = config
            .connect_raw(self.connect().await?, tokio_postgres::NoTls)
            .await?;
        tokio::spawn(connection);
        Ok(client)
    }
}

pub(super) struct Hold {
    connection: Connection,
    xmin: u64,
}

impl Hold {
    pub(super) async fn connect(login: &Login) -> anyhow::Result<Hold> {
        let startup = [
            ("user", login.role.as_str()),
            ("replication", "true"),
            // The agent does not count a connection of this name as activity.
            ("application_name", "lakebed"),
            ("idle_session_timeout", "0"),
        ];
        let password = login.password.as_deref().map(str::from_utf8).transpose()?;
        let exchange = auth::Login::new(&login.role, password, Binding::Disable, None);
        match Connection::log_in(Box::new(login.connect().await?), exchange, &startup).await {
            Err(ConnectionError::Auth(_)) => bail!(
                "role {} needs a `local replication` rule with trust or peer in pg_hba.conf, or a password in `local_cache_connection`",
                login.role
            ),
            connection => Ok(Hold {
                connection: connection?,
                xmin: 0,
            }),
        }
    }

    /// Sets the xmin, which includes its epoch. Returns an LSN from which it is in effect.
    pub(super) async fn set(&mut self, xmin: u64) -> anyhow::Result<Lsn> {
        if self.xmin != xmin {
            let start = format!("START_REPLICATION PHYSICAL {}", self.flush_lsn().await?);
            let (xid, epoch) = ((xmin as u32).to_be_bytes(), ((xmin >> 32) as u32).to_be_bytes());
            // One write, so that the walsender sees the end of the stream before it sends anything.
            let sent = self.connection.send(|out| {
                frontend::query(out, &start);
                frontend::copy_data(out, &[&b"h"[..], &[0; 8], &xid, &epoch, &[0; 8]].concat());
                frontend::copy_done(out);
            });
            sent.await?;
            while self.connection.receive().await? != Backend::Ready {}
            self.xmin = xmin;
        }
        self.flush_lsn().await
    }

    async fn flush_lsn(&mut self) -> anyhow::Result<Lsn> {
        let system = self.connection.query("IDENTIFY_SYSTEM").await?;
        system
            .text("xlogpos")
            .and_then(|lsn| lsn.parse().ok())
            .context("IDENTIFY_SYSTEM returned no LSN")
    }
}
