//! How the agent reaches a compute. A Postgres superuser controls the compute's directory, and can put links to a neighbour's there.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use lakebed_fs::owner::Owner;
use lakebed_pghost::own_user::{ADMIN_SOCKET, CLIENT_SOCKETS};
use rustix::fs::{Mode, OFlags};
use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use tokio::net::{TcpStream, UnixStream};
use tokio_util::either::Either;

/// Limit on the wait for room in a socket's queue of connections.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_ADMIN_BYTES: usize = 1 << 20;

/// A connection to Postgres.
pub(crate) type Stream = Either<TcpStream, UnixStream>;

#[derive(Clone, Debug)]
pub(crate) struct Access {
    pub directory: PathBuf,
    /// Of Postgres.
    pub port: u16,
    pub owner: Owner,
    /// The owner is this compute's alone, and port numbers only name Unix sockets.
    pub is_isolated: bool,
}

/// A socket that cannot be replaced between the check of its owner and the connection.
struct Pinned(File);

impl Pinned {
    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

fn socket(directory: &Path, port: u16) -> PathBuf {
    directory.join(format!(".s.PGSQL.{port}"))
}

impl Access {
    /// Connects as a client from loopback.
    pub async fn connect(&self) -> io::Result<Stream> {
        let port = self.port;
        if !self.is_isolated {
            let stream = lakebed_transport::stream::connect(&format!("127.0.0.1:{port}")).await?;
            // A backend may stop reading for any length of time.
            rustix::net::sockopt::set_tcp_user_timeout(&stream, 0)?;
            return Ok(Either::Left(stream));
        }
        let path = socket(&self.directory.join(CLIENT_SOCKETS), port);
        self.connect_to(&path).await.map(Either::Right)
    }

    /// Connects to the socket to which the `local` rules of `pg_hba.conf` apply.
    pub async fn connect_locally(&self) -> io::Result<UnixStream> {
        self.connect_to(&socket(&self.directory, self.port)).await
    }

    /// The same as the user of Postgres, for `peer` authentication.
    pub async fn connect_as_owner(&self) -> io::Result<UnixStream> {
        // Even the owner's rights would let a link to `/proc/self/fd` reach a neighbour's pinned socket.
        let (owner, socket) = (self.owner, self.pin(&socket(&self.directory, self.port))?);
        let connect =
            move || as_user(owner, || std::os::unix::net::UnixStream::connect(socket.path())).flatten();
        let stream = tokio::task::spawn_blocking(connect).await??;
        stream.set_nonblocking(true)?;
        UnixStream::from_std(stream)
    }

    async fn connect_to(&self, path: &Path) -> io::Result<UnixStream> {
        let (socket, deadline) = (self.pin(path)?, Instant::now() + CONNECT_TIMEOUT);
        loop {
            match UnixStream::connect(socket.path()).await {
                Err(error) if error.kind() == ErrorKind::WouldBlock && Instant::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                result => return result,
            }
        }
    }

    fn pin(&self, path: &Path) -> io::Result<Pinned> {
        let file = File::from(rustix::fs::open(
            path,
            OFlags::PATH | OFlags::CLOEXEC,
            Mode::empty(),
        )?);
        let found = file.metadata()?.uid();
        if self.owner.is_some_and(|(uid, _)| uid != found) {
            let reason = format!("{} does not belong to the compute's user", path.display());
            return Err(io::Error::new(ErrorKind::PermissionDenied, reason));
        }
        Ok(Pinned(file))
    }

    /// Requests a path of the admin service, which is at `address` unless the compute is isolated. With a body, it is a `PUT`.
    pub async fn admin_request(
        &self,
        address: &str,
        path: &str,
        body: Option<serde_json::Value>,
        timeout: Duration,
    ) -> anyhow::Result<(reqwest::StatusCode, Vec<u8>)> {
        self.admin_client(address, timeout)?.request(path, body).await
    }

    /// `timeout` applies to each request.
    pub fn admin_client(&self, address: &str, timeout: Duration) -> anyhow::Result<AdminClient> {
        let client = reqwest::Client::builder()
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .tls_certs_only([])
            .timeout(timeout);
        let socket = self
            .is_isolated
            .then(|| self.pin(&self.directory.join(ADMIN_SOCKET)))
            .transpose()?;
        let (client, host) = match &socket {
            Some(socket) => (client.unix_socket(socket.path()), "localhost"),
            None => (client, address),
        };
        Ok(AdminClient {
            client: client.build()?,
            host: host.to_owned(),
            _socket: socket,
        })
    }
}

/// Keeps its connection to a sidecar's admin service.
pub(crate) struct AdminClient {
    client: reqwest::Client,
    host: String,
    _socket: Option<Pinned>,
}

impl AdminClient {
    /// A `PUT` of `body`, or a `GET`.
    pub async fn request(
        &self,
        path: &str,
        body: Option<serde_json::Value>,
    ) -> anyhow::Result<(reqwest::StatusCode, Vec<u8>)> {
        let (client, url) = (&self.client, format!("http://{}{path}", self.host));
        let request = match body {
            Some(body) => client
                .put(url)
                .header("content-type", "application/json")
                .body(body.to_string()),
            None => client.get(url),
        };
        let mut response = request.send().await?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            body.extend_from_slice(&chunk);
            anyhow::ensure!(body.len() <= MAX_ADMIN_BYTES, "the response is larger than 1 MiB");
        }
        Ok((response.status(), body))
    }
}

/// Runs `work` on a thread that has only the owner's access to files. `work` must start no program: the real user remains root,
/// because the owner could otherwise send the thread a signal that kills the whole agent.
pub(crate) fn as_user<T: Send>(owner: Owner, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let Some((uid, gid)) = owner else {
        return Ok(work());
    };
    let unprivileged = || {
        set_thread_groups(&[])?;
        set_thread_res_gid(None, Gid::from_raw(gid), None)?;
        set_thread_res_uid(None, Uid::from_raw(uid), None)?;
        Ok(work())
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, unprivileged)?;
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
