//! The server that is followed, and the login to it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::BytesMut;
use lakebed_pgtls::TlsError;
use lakebed_pgwire::auth::Login;
use lakebed_pgwire::target::Host;
use lakebed_pgwire::{Backend, Frames, SslMode, Target, frontend, reply};
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_postgres::Config;

use crate::relay;
use crate::scope::Scope;
use crate::session::{NEUTRAL, OPTIONS, Session, array};

/// The `application_name` of every connection to the source.
pub(crate) const APPLICATION: &str = "lakebed-follow";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const KEEPALIVE: Duration = Duration::from_secs(10);
const MAX_GREETING_BYTES: usize = 64 << 10;
/// No statement may queue the source's clients behind its lock request for long.
const TIMEOUTS: &str = "-c lock_timeout=5s -c statement_timeout=10min";
/// The databases in which managed services keep their own data.
const PROVIDER_DATABASES: &str =
    "'{rdsadmin,cloudsqladmin,alloydbadmin,alloydbmetadata,azure_maintenance,azure_sys,_aiven,_dodb}'";

pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// A server, and which of its databases are followed.
#[derive(Clone, Debug)]
pub struct Source {
    targets: Arc<[Target]>,
    options: String,
    pub(crate) chosen: Vec<String>,
    pub(crate) scope: Scope,
    may_be_standby: bool,
    reads_passwords: Arc<tokio::sync::OnceCell<bool>>,
}

impl Source {
    /// The primary among `targets`, with the connection parameter `options`. No `databases` means all.
    pub fn new(targets: Vec<Target>, options: &str, databases: Vec<String>) -> Source {
        Source {
            targets: targets.into(),
            options: options.to_owned(),
            chosen: databases,
            scope: Scope::default(),
            may_be_standby: false,
            reads_passwords: Arc::default(),
        }
    }

    /// Narrows what is followed. With `only_copies`, a single host may be a standby.
    #[must_use]
    pub fn limited_to(self, scope: Scope, only_copies: bool) -> Source {
        Source {
            scope,
            may_be_standby: only_copies && self.targets.len() == 1,
            ..self
        }
    }

    /// A provider can deny them to a role that has the privilege.
    pub(crate) async fn reads_passwords(&self, session: &Session) -> anyhow::Result<bool> {
        let attempt = || async {
            match self
                .open_any()
                .await?
                .client
                .batch_execute("select rolpassword from pg_authid limit 0")
                .await
            {
                Err(error)
                    if error.code() == Some(&tokio_postgres::error::SqlState::INSUFFICIENT_PRIVILEGE) =>
                {
                    anyhow::Ok(false)
                }
                result => Ok(result.map(|()| true)?),
            }
        };
        Ok(session
            .is_true("select has_table_privilege('pg_authid', 'select')")
            .await?
            && *self.reads_passwords.get_or_try_init(attempt).await?)
    }

    /// The condition on `pg_database` for the followed databases. A limit of -2 marks an interrupted drop.
    pub(crate) fn filter(&self) -> String {
        let names = match self.chosen.is_empty() {
            true => format!("datname <> all({PROVIDER_DATABASES})"),
            false => format!("datname = any({})", array(&self.chosen)),
        };
        format!(
            "(datallowconn and datconnlimit <> -2 and datname not in ('template0', 'template1') and {names})"
        )
    }

    pub(crate) async fn databases(&self, session: &Session) -> anyhow::Result<Vec<String>> {
        session
            .texts(&format!(
                "select datname from pg_database where {} order by 1",
                self.filter()
            ))
            .await
    }

    pub(crate) fn first_database(&self) -> &str {
        let named = self
            .targets
            .first()
            .and_then(|target| target.options.database.as_ref());
        named.or(self.chosen.first()).map_or("postgres", String::as_str)
    }

    /// A session for what concerns the whole server.
    pub(crate) async fn open_any(&self) -> anyhow::Result<Session> {
        self.open(self.first_database()).await
    }

    pub(crate) async fn open(&self, database: &str) -> anyhow::Result<Session> {
        let session = self
            .session(database, false, &[OPTIONS, NEUTRAL, TIMEOUTS])
            .await?;
        self.scope.apply(&session).await?;
        Ok(session)
    }

    /// A session with the source's own settings.
    pub(crate) async fn open_plain(&self, database: &str) -> anyhow::Result<Session> {
        self.session(database, false, &[]).await
    }

    /// A session that also accepts replication commands.
    pub(crate) async fn open_replication(&self, database: &str) -> anyhow::Result<Session> {
        self.session(database, true, &[OPTIONS, NEUTRAL, TIMEOUTS]).await
    }

    async fn session(
        &self,
        database: &str,
        is_replication: bool,
        options: &[&str],
    ) -> anyhow::Result<Session> {
        let (near, far) = tokio::io::duplex(16 << 10);
        tokio::spawn(relay::carry(self.clone(), far, is_replication));
        let mut config = Config::new();
        config
            .user(APPLICATION)
            .dbname(database)
            .options(options.join(" "));
        Session::start(&config, near).await
    }

    /// Returns a connection to the primary, and what a client of a server without authentication would have received on it.
    pub(crate) async fn log_in(
        &self,
        parameters: &[(&str, &str)],
        options: &str,
    ) -> anyhow::Result<(Box<dyn Socket>, BytesMut)> {
        let (options, mut failures) = (format!("{} {options}", self.options), Vec::new());
        for target in self.targets.iter() {
            let own = [
                ("user", target.user.as_str()),
                ("application_name", APPLICATION),
                ("options", options.trim()),
            ];
            let timeout = target.options.connect_timeout.unwrap_or(CONNECT_TIMEOUT);
            let attempt = tokio::time::timeout(
                timeout,
                log_in(target, &[parameters, &own].concat(), self.may_be_standby),
            )
            .await;
            match attempt.unwrap_or_else(|_| Err(anyhow!("timed out"))) {
                Ok(connection) => return Ok(connection),
                Err(error) => failures.push(format!("{target}: {error:#}")),
            }
        }
        bail!("cannot connect to {}", failures.join("; "))
    }
}

async fn log_in(
    target: &Target,
    parameters: &[(&str, &str)],
    may_be_standby: bool,
) -> anyhow::Result<(Box<dyn Socket>, BytesMut)> {
    let (mut socket, end_point) = connect(target).await?;
    let mut login = Login::new(
        &target.user,
        target.password.as_deref(),
        target.ssl.binding,
        end_point,
    );
    let (mut out, mut greeting, mut frames) = (BytesMut::new(), BytesMut::new(), Frames::default());
    frontend::startup(&mut out, parameters);
    loop {
        socket.write_all_buf(&mut out).await?;
        socket.flush().await?;
        let (tag, length) = (socket.read_u8().await?, socket.read_u32().await?);
        ensure!(
            length >= 4 && greeting.len() + length as usize <= MAX_GREETING_BYTES,
            "it is not a Postgres server"
        );
        let mut message = [&[tag][..], &length.to_be_bytes()].concat();
        message.resize(1 + length as usize, 0);
        socket.read_exact(&mut message[5..]).await?;
        frames.buffer().extend_from_slice(&message);
        match frames.next_message()?.context("incomplete message")? {
            Backend::Error(error) => bail!(error.message),
            Backend::Authentication(request) => {
                if login.handle(&request, &mut out)? && greeting.is_empty() {
                    reply::authentication_ok(&mut greeting);
                }
            }
            Backend::Notice(_) => {}
            _ if greeting.is_empty() => bail!("unexpected message during authentication"),
            Backend::Parameter { name, value }
                if name == "in_hot_standby" && value == "on" && !may_be_standby =>
            {
                bail!("it is a standby")
            }
            other => {
                greeting.extend_from_slice(&message);
                if matches!(other, Backend::Ready) {
                    return Ok((socket, greeting));
                }
            }
        }
    }
}

/// Also returns the data for channel binding.
async fn connect(target: &Target) -> anyhow::Result<(Box<dyn Socket>, Option<Vec<u8>>)> {
    let host = match &target.host {
        Host::Tcp(host) => host,
        Host::Unix(directory) => {
            let path = directory.join(format!(".s.PGSQL.{}", target.port));
            return Ok((Box::new(UnixStream::connect(path).await?), None));
        }
    };
    let mut socket = TcpStream::connect((host.as_str(), target.port)).await?;
    socket.set_nodelay(true)?;
    sockopt::set_tcp_keepidle(&socket, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(&socket, KEEPALIVE)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    if target.ssl.mode != SslMode::Disable {
        let mut request = BytesMut::new();
        frontend::ssl_request(&mut request);
        socket.write_all(&request).await?;
        if socket.read_u8().await? == b'S' {
            let secured = lakebed_pgtls::secure(socket, host, &target.ssl).await?;
            return Ok((Box::new(secured.stream), secured.end_point));
        }
        ensure!(target.ssl.mode == SslMode::Prefer, TlsError::Refused);
    }
    Ok((Box::new(socket), None))
}
