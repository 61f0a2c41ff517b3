//! TLS and authentication of a process's connections.
//!
//! A daemon presents a certificate, both as a server and as a client. People and computes may present a token instead.
//! Lakebed's own clients ask for the ALPN protocol `lakebed/1`, and send a [`Hello`] before anything else, so that gRPC and
//! the framed streams authenticate in the same way. Other clients use `h2` or `http/1.1`.
//!
//! A process that has not [installed](Security::install) its security uses plain TCP, and admits everybody.

mod files;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use lakebed_auth::certificate::{Holder, Validity};
use lakebed_auth::token::{Claims, MAX_TOKEN_BYTES, own_claims};
use lakebed_auth::{Authority, Credential, Principal, Refusal, Role, unix_seconds};
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub use self::files::{
    CA_FILE, CERTIFICATE_FILE, KEY_FILE, PUBLIC_FILES, TOKEN_FILE, check_public_certificate, first_expiry,
};
use self::files::{Configs, Files};
use crate::connect::CONNECT_TIMEOUT;
use crate::listener::Protocol;
use crate::peer::{Caller, Peer};
use crate::socket::{Socket, Tcp};
use crate::stream;

const ALPN: &[u8] = b"lakebed/1";
/// The first byte of a TLS handshake. No plain protocol here begins with it.
const TLS_HANDSHAKE: u8 = 0x16;
/// The files are read again for a new connection, but no more often than this.
const RELOAD: Duration = Duration::from_millis(500);

static INSTALLED: OnceLock<Arc<Security>> = OnceLock::new();

/// How strictly a daemon uses TLS. The modes are the steps by which a running cluster switches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Accepts TLS and plain connections, and makes plain ones.
    Accept,
    /// Accepts both, and makes TLS connections.
    Prefer,
    /// Only TLS.
    Require,
}

/// Why credentials cannot be used.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the credentials in {} cannot be used: {reason}", directory.display())]
pub struct InvalidCredentials {
    directory: PathBuf,
    reason: String,
}

/// What a client sends first: two bytes of length, big-endian, and this in JSON.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Hello {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    /// A controller makes this connection for another caller, with that caller's rights.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    on_behalf_of: Option<Caller>,
}

struct Loaded {
    read_at: Instant,
    files: Files,
    configs: Arc<Configs>,
    /// Why the files on disk are not the ones in use.
    error: Option<String>,
}

/// The credentials of a process.
pub struct Security {
    directory: PathBuf,
    /// None for a client.
    node: Option<(Role, Mode)>,
    /// Takes the place of the token file.
    token: Option<String>,
    loaded: Mutex<Loaded>,
    authority: Authority,
    own_address: OnceLock<String>,
    /// Where peers reach this daemon.
    advertised: OnceLock<ServerName<'static>>,
}

thread_local! {
    static RELOADS: std::cell::Cell<bool> = const { std::cell::Cell::new(true) };
}

impl Security {
    /// Of a daemon: `directory` has a CA bundle, and a certificate for `role` with its key.
    ///
    /// # Errors
    /// A file is missing or invalid, or the certificate would be refused by a peer.
    pub fn node(directory: &Path, role: Role, mode: Mode) -> Result<Arc<Security>, InvalidCredentials> {
        Security::load(directory, Some((role, mode)), None)
    }

    /// Of a client: `directory` has a CA bundle, and a token or a certificate. `token` has precedence over both.
    ///
    /// # Errors
    /// A file is missing or invalid.
    pub fn client(directory: &Path, token: Option<String>) -> Result<Arc<Security>, InvalidCredentials> {
        Security::load(directory, None, token)
    }

    fn load(
        directory: &Path,
        node: Option<(Role, Mode)>,
        token: Option<String>,
    ) -> Result<Arc<Security>, InvalidCredentials> {
        let invalid = |reason| InvalidCredentials {
            directory: directory.to_owned(),
            reason,
        };
        let files = Files::read(directory).map_err(invalid)?;
        let configs = Arc::new(files.parse(node.map(|(role, _)| role)).map_err(invalid)?);
        let token = token
            .map(|token| files::token(token.as_bytes(), "the token in LAKEBED_TOKEN"))
            .transpose()
            .map_err(invalid)?;
        Ok(Arc::new(Security {
            directory: directory.to_owned(),
            node,
            token,
            loaded: Mutex::new(Loaded {
                read_at: Instant::now(),
                files,
                configs,
                error: None,
            }),
            authority: Authority::default(),
            own_address: OnceLock::new(),
            advertised: OnceLock::new(),
        }))
    }

    /// Makes it that of all later connections and listeners of this process.
    ///
    /// # Panics
    /// The process has one already.
    pub fn install(self: Arc<Self>) {
        assert!(INSTALLED.set(self).is_ok(), "a process has one identity");
    }

    /// That of this process.
    pub fn installed() -> Option<&'static Arc<Security>> {
        INSTALLED.get()
    }

    /// That of this process, if its own connections use TLS.
    pub fn for_connecting() -> Option<&'static Arc<Security>> {
        Security::installed().filter(|security| !matches!(security.node, Some((_, Mode::Accept))))
    }

    /// The directory of its files.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The content of the CA file that is in use.
    pub fn ca_bundle(&self) -> Vec<u8> {
        self.configs();
        self.loaded
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .files
            .ca
            .clone()
    }

    /// Whether it is a daemon's, and so accepts TLS connections.
    pub fn is_node(&self) -> bool {
        self.node.is_some()
    }

    /// The validity of the certificate in use, or of an intermediate one that expires earlier.
    pub fn own_validity(&self) -> Option<Validity> {
        self.configs().validity()
    }

    /// What this client's token claims.
    pub fn own_claims(&self) -> Option<Claims> {
        own_claims(self.token.as_ref().or(self.configs().token.as_ref())?)
    }

    /// Verifies the tokens of callers.
    pub fn authority(&self) -> &Authority {
        &self.authority
    }

    /// Sets the address at which this process calls itself, which need not be in its certificate.
    pub fn set_own_address(&self, address: SocketAddr) {
        let _ = self.own_address.set(address.to_string());
    }

    /// Checks that peers will accept this daemon's certificate at `host:port`, now and at each reload.
    ///
    /// # Errors
    /// They will not.
    pub fn check_address(&self, address: &str) -> Result<(), InvalidCredentials> {
        let checked = server_name(address)
            .map_err(|error| error.to_string())
            .and_then(|name| {
                self.configs()
                    .check_name(&name)
                    .map(|()| drop(self.advertised.set(name)))
            });
        checked.map_err(|reason| InvalidCredentials {
            directory: self.directory.clone(),
            reason,
        })
    }

    /// What needs an operator: files that could not be reloaded, or a certificate in the last tenth of its life.
    pub fn problem(&self) -> Option<String> {
        let (configs, directory) = (self.configs(), self.directory.display());
        if let Some(error) = &self.loaded.lock().unwrap_or_else(PoisonError::into_inner).error {
            return Some(format!(
                "cannot reload the credentials in {directory}, so the previous ones are in use: {error}"
            ));
        }
        let (start, end) = configs.holder.as_ref()?.valid;
        let left = end.saturating_sub(unix_seconds());
        (left <= end.saturating_sub(start) / 10).then(|| match left {
            0 => format!("the certificate in {directory} has expired; renew it"),
            1..7200 => format!("the certificate in {directory} expires in {left} seconds; renew it"),
            _ => format!(
                "the certificate in {directory} expires in {} hours; renew it",
                left / 3600
            ),
        })
    }

    /// For a thread that has given up the right to read the credentials: it uses those that other threads have loaded.
    pub fn never_reload_on_this_thread() {
        RELOADS.set(false);
    }

    fn configs(&self) -> Arc<Configs> {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        if loaded.read_at.elapsed() >= RELOAD && RELOADS.get() {
            loaded.read_at = Instant::now();
            // A certificate and its key are not replaced in one step, so a failure may pass.
            let error = self.reload(&mut loaded).err();
            if let Some(error) = error
                .as_ref()
                .filter(|error| loaded.error.as_ref() != Some(*error))
            {
                tracing::warn!(directory = %self.directory.display(), error, "cannot reload the credentials; keeping the previous ones");
            }
            loaded.error = error;
        }
        loaded.configs.clone()
    }

    fn reload(&self, loaded: &mut Loaded) -> Result<(), String> {
        let files = Files::read(&self.directory)?;
        if files != loaded.files {
            let configs = files.parse(self.node.map(|(role, _)| role))?;
            self.advertised
                .get()
                .map_or(Ok(()), |name| configs.check_name(name))?;
            loaded.configs = Arc::new(configs);
            loaded.files = files;
            tracing::info!(directory = %self.directory.display(), "credentials reloaded");
        }
        Ok(())
    }

    /// Opens a TLS connection to a daemon at `host:port`. A credential that is not accepted shows in the first response.
    ///
    /// # Errors
    /// Nobody answers in time, or the daemon's certificate is not valid for that host.
    pub async fn open(&self, address: &str, on_behalf_of: Option<Caller>) -> io::Result<Socket> {
        self.open_within(address, on_behalf_of, CONNECT_TIMEOUT).await
    }

    pub(crate) async fn open_within(
        &self,
        address: &str,
        on_behalf_of: Option<Caller>,
        handshake_limit: Duration,
    ) -> io::Result<Socket> {
        let configs = self.configs();
        let is_own = self.own_address.get().is_some_and(|own| own == address);
        let name = match configs
            .holder
            .as_ref()
            .and_then(|holder| holder.host.as_ref())
            .filter(|_| is_own)
        {
            Some(host) => server_name(&format!("{host}:0"))?,
            None => server_name(address)?,
        };
        let tcp = stream::connect(address).await?;
        let peer = Peer::server(tcp.peer_addr()?);
        let handshake = TlsConnector::from(configs.client.clone()).connect(name, Tcp::new(tcp));
        let handshake = tokio::time::timeout(handshake_limit, handshake).await?;
        let mut tls = handshake.map_err(|error| {
            let hint = match error.get_ref().and_then(|error| error.downcast_ref()) {
                Some(rustls::Error::InvalidCertificate(_)) => {
                    "check ca.crt, and that the node's certificate has this host name"
                }
                Some(rustls::Error::AlertReceived(rustls::AlertDescription::NoApplicationProtocol)) => {
                    "that port serves only HTTP; name the `listen` port, or for `lakebed up --public` run the command on its host"
                }
                _ => "check that it is a Lakebed node with `credentials` in table [node]",
            };
            io::Error::new(
                error.kind(),
                format!("TLS handshake with {address} failed ({error}); {hint}"),
            )
        })?;
        let hello = Hello {
            token: self.token.clone().or_else(|| configs.token.clone()),
            on_behalf_of,
        };
        let hello = serde_json::to_vec(&hello)?;
        let length =
            u16::try_from(hello.len()).map_err(|_| io::Error::other("the credential is too long"))?;
        tls.write_all(&[&length.to_be_bytes(), &hello[..]].concat())
            .await?;
        tls.flush().await?;
        Ok(Socket::tls(tls.into(), peer))
    }

    /// Takes a new connection through its handshake. The caller limits the time.
    ///
    /// # Errors
    /// The handshake fails.
    pub async fn accept(
        self: Arc<Self>,
        tcp: TcpStream,
        address: SocketAddr,
        protocol: Protocol,
    ) -> io::Result<Socket> {
        let plain = |tcp, credential| Ok(Socket::plain(tcp, Peer::client(address, None, credential)));
        let anonymous = |role| Some(Ok(Principal::anonymous(role).into()));
        let Some((_, mode)) = self.node else {
            // A compute's admin port: it has no certificate, since Postgres might read the key.
            let is_local = address.ip().to_canonical().is_loopback();
            return plain(tcp, anonymous(if is_local { Role::Admin } else { Role::Viewer }));
        };
        let mut first = [0];
        tcp.peek(&mut first).await?;
        if first != [TLS_HANDSHAKE] {
            // The connection stays open, so that each protocol can say why in its own way.
            let refusal = Refusal::new(
                "this node requires TLS: use https://, or give the client credentials with `lakebed login` or --credentials; see docs/operate/tls.md",
            );
            return plain(
                tcp,
                if mode == Mode::Require {
                    Some(Err(refusal))
                } else {
                    anonymous(Role::Controller)
                },
            );
        }
        let config = self.configs().server(protocol, tcp.local_addr()?.ip());
        let mut tls = TlsAcceptor::from(config).accept(Tcp::new(tcp)).await?;
        let mut hello = Hello::default();
        if tls.get_ref().1.alpn_protocol() == Some(ALPN) {
            let mut bytes = vec![0; usize::from(tls.read_u16().await?).min(2 * MAX_TOKEN_BYTES)];
            tls.read_exact(&mut bytes).await?;
            // The parser's message would quote the input.
            hello = serde_json::from_slice(&bytes)
                .map_err(|_| io::Error::other("the client's hello is malformed"))?;
        }
        let holder = tls
            .get_ref()
            .1
            .peer_certificates()
            .and_then(|chain| chain.first())
            .map(|der| Holder::of(der));
        let is_controller = matches!(&holder, Some(Ok(holder)) if holder.role == Role::Controller);
        let (address, credential) = match (hello.on_behalf_of, hello.token) {
            (Some(caller), _) if is_controller => (
                caller.address,
                Some(Ok(Arc::unwrap_or_clone(caller.principal).into())),
            ),
            (Some(_), _) => (
                address,
                Some(Err(Refusal::new("only a controller may act for another caller"))),
            ),
            (None, Some(token)) => (address, Some(self.authority.verify(&token).await)),
            (None, None) => (
                address,
                holder.map(|holder| Ok(Credential::from(holder?.principal()))),
            ),
        };
        Ok(Socket::tls(
            tls.into(),
            Peer::client(address, Some(self), credential),
        ))
    }
}

impl fmt::Debug for Security {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.directory.fmt(out)
    }
}

fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = address
        .rsplit_once(':')
        .map_or(address, |(host, _)| host)
        .trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned())
        .map_err(|_| io::Error::other(format!("`{host}` is not a host name or an IP address")))
}
