//! Holds back vacuum through a physical replication connection to the compute's own Postgres.
//!
//! A walsender keeps the xmin of its last feedback until it exits, also after streaming has ended. So each update starts
//! and ends a stream at once, and no WAL is sent. There is no slot that could outlive the sidecar.

use std::path::PathBuf;

use anyhow::{Context, bail};
use lakebed_fs::owner::{Owner, as_owner};
use lakebed_types::Lsn;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

use crate::config::ComputeConfig;
use crate::messages::{put_message, read_message};

const PROTOCOL_3: [u8; 4] = [0, 3, 0, 0];
/// The agent does not count a connection of this name as activity.
const PARAMETERS: &[u8] = b"replication\0true\0application_name\0lakebed\0idle_session_timeout\x000\0";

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
    stream: BufReader<UnixStream>,
    xmin: u64,
}

impl Hold {
    pub(super) async fn connect(login: &Login) -> anyhow::Result<Hold> {
        let mut hold = Hold {
            stream: BufReader::new(login.connect().await?),
            xmin: 0,
        };
        let startup = [
            &PROTOCOL_3[..],
            PARAMETERS,
            b"user\0",
            login.role.as_bytes(),
            b"\0\0",
        ]
        .concat();
        hold.stream.write_u32(4 + startup.len() as u32).await?;
        hold.stream.write_all(&startup).await?;
        hold.authenticate(login).await?;
        hold.receive(b'Z').await?;
        Ok(hold)
    }

    async fn authenticate(&mut self, login: &Login) -> anyhow::Result<()> {
        let password = login.password.as_deref();
        let mut scram = password.map(|password| ScramSha256::new(password, ChannelBinding::unsupported()));
        loop {
            let request = self.receive(b'R').await?;
            let (code, data) = request
                .split_first_chunk()
                .context("an empty authentication request")?;
            // AuthenticationOk, AuthenticationSASL, AuthenticationSASLContinue and AuthenticationSASLFinal.
            match (u32::from_be_bytes(*code), &mut scram) {
                (0, _) => return Ok(()),
                (10, Some(scram)) => {
                    let length = (scram.message().len() as u32).to_be_bytes();
                    self.send(b'p', &[SCRAM_SHA_256.as_bytes(), &[0], &length, scram.message()])
                        .await?;
                }
                (11, Some(scram)) => {
                    scram.update(data)?;
                    self.send(b'p', &[scram.message()]).await?;
                }
                (12, Some(scram)) => scram.finish(data)?,
                _ => bail!(
                    "role {} needs a `local replication` rule with trust or peer in pg_hba.conf, or a SCRAM password \
                     in `local_cache_connection`",
                    login.role
                ),
            }
        }
    }

    /// Sets the xmin, which includes its epoch. Returns an LSN from which it is in effect.
    pub(super) async fn set(&mut self, xmin: u64) -> anyhow::Result<Lsn> {
        if self.xmin != xmin {
            let start = format!("START_REPLICATION PHYSICAL {}\0", self.flush_lsn().await?);
            let (xid, epoch) = ((xmin as u32).to_be_bytes(), ((xmin >> 32) as u32).to_be_bytes());
            // One write, so that the walsender sees the end of the stream before it sends anything.
            let mut out = Vec::new();
            put_message(&mut out, b'Q', &[start.as_bytes()]);
            put_message(&mut out, b'd', &[b"h", &[0; 8], &xid, &epoch, &[0; 8]]);
            put_message(&mut out, b'c', &[]);
            self.stream.write_all(&out).await?;
            self.receive(b'Z').await?;
            self.xmin = xmin;
        }
        self.flush_lsn().await
    }

    async fn flush_lsn(&mut self) -> anyhow::Result<Lsn> {
        self.send(b'Q', &[b"IDENTIFY_SYSTEM\0"]).await?;
        let row = self.receive(b'D').await?;
        self.receive(b'Z').await?;
        column(&row, 2)
            .and_then(|lsn| lsn.parse().ok())
            .context("IDENTIFY_SYSTEM returned no LSN")
    }

    async fn send(&mut self, kind: u8, parts: &[&[u8]]) -> std::io::Result<()> {
        let mut out = Vec::new();
        put_message(&mut out, kind, parts);
        self.stream.write_all(&out).await
    }

    /// Skips to the next message of a kind.
    async fn receive(&mut self, wanted: u8) -> anyhow::Result<Vec<u8>> {
        loop {
            match read_message(&mut self.stream).await? {
                (kind, body) if kind == wanted => return Ok(body),
                (b'E', fields) => {
                    let message = fields
                        .split(|byte| *byte == 0)
                        .find_map(|field| field.strip_prefix(b"M"));
                    bail!("{}", String::from_utf8_lossy(message.unwrap_or_default()));
                }
                _ => {}
            }
        }
    }
}

/// A column of a `DataRow` without nulls before it.
fn column(row: &[u8], index: usize) -> Option<&str> {
    let (mut value, mut rest) = row.split_at_checked(2)?;
    for _ in 0..=index {
        let (length, after) = rest.split_first_chunk()?;
        (value, rest) = after.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    }
    str::from_utf8(value).ok()
}
