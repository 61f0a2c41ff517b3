//! Loopback ports for the child processes.
//!
//! A port is reserved by a socket that is bound with `SO_REUSEADDR` and never listens. A child can listen on the port,
//! but the kernel does not assign it to another socket, even while the child restarts.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use lakebed_proto::v1::EndpointInfo;
use tokio::net::TcpSocket;

/// Time allowed for a process that is shutting down to release its port.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);
/// A closed outgoing connection blocks its local port for 60 seconds.
const TIME_WAIT: Duration = Duration::from_secs(65);
const POLL: Duration = Duration::from_millis(50);

/// The port that an endpoint's Postgres prefers on every agent, so that addresses that users or Postgres have stored
/// outlast a restart or move. It is above the range that Linux uses for outgoing connections by default.
pub(crate) fn usual_port(name: &str, id: u64) -> u16 {
    const FIRST: u16 = 61_000;
    // The state that a restore preserves may have the same ID. Every release must compute the same value.
    let mixed = name
        .bytes()
        .fold(id, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    FIRST + (mixed % u64::from(u16::MAX - FIRST)) as u16
}

/// An endpoint keeps its ID and name when its branch is renamed. That of a restore's backup may have the same ID.
fn record(log: &Path, endpoint: Option<&EndpointInfo>) -> PathBuf {
    match endpoint {
        Some(EndpointInfo { id, name, .. }) => log.with_file_name(format!("compute-{id:016x}-{name}.port")),
        None => log.with_extension("port"),
    }
}

/// The port, and the log that keeps the record from expiring.
fn read(record: &Path) -> Option<(u16, PathBuf)> {
    let text = std::fs::read_to_string(record).ok()?;
    let (port, log) = text.strip_suffix('\n')?.split_once(' ')?;
    Some((port.parse().ok()?, record.with_file_name(log)))
}

/// Records a port that the user chose, beside the compute's log and for as long.
pub(crate) fn remember(log: &Path, endpoint: Option<&EndpointInfo>, port: u16) {
    let text = format!("{port} {}\n", log.file_name().unwrap_or_default().display());
    if let Err(error) = std::fs::write(record(log, endpoint), text) {
        eprintln!("warning: cannot record port {port} for later starts: {error}");
    }
}

/// A new endpoint of the same name has none. After a rename, this ties the record to the new log.
pub(crate) fn recall(log: &Path, endpoint: Option<&EndpointInfo>) -> Option<u16> {
    let (port, last_log) = read(&record(log, endpoint))?;
    if last_log != log {
        remember(log, endpoint, port);
    }
    Some(port)
}

/// Whether [`remember`] wrote this file, and its log still exists.
pub(crate) fn is_remembered(path: &Path) -> bool {
    path.extension() == Some("port".as_ref()) && read(path).is_some_and(|(_, log)| log.exists())
}

/// A port that is reserved until this is dropped.
#[derive(Debug)]
pub struct Reservation {
    /// The reserved port.
    pub port: u16,
    _socket: TcpSocket,
}

impl Reservation {
    fn bind(port: u16, deadline: Instant) -> io::Result<Reservation> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        while let Err(error) = socket.bind(([127, 0, 0, 1], port).into()) {
            if error.kind() != ErrorKind::AddrInUse || Instant::now() >= deadline {
                return Err(error);
            }
            std::thread::sleep(POLL);
        }
        Ok(Reservation {
            port: socket.local_addr()?.port(),
            _socket: socket,
        })
    }

    /// Reserves `port` if it is available, otherwise any free port.
    pub fn preferring(port: u16) -> anyhow::Result<Reservation> {
        let now = Instant::now();
        Self::bind(port, now)
            .or_else(|_| Self::bind(0, now))
            .context("cannot find a free port")
    }

    /// Reserves the port that the user selected with `option`; 0 selects any. May block for [`TIME_WAIT`].
    pub fn exactly(port: u16, option: &str) -> anyhow::Result<Reservation> {
        let mut result = Self::bind(port, Instant::now() + SHUTDOWN_GRACE);
        if result
            .as_ref()
            .is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
        {
            if has_listener(port) {
                bail!(
                    "another process is listening on port {port}: stop it or choose another port with {option}"
                );
            }
            eprintln!(
                "port {port} is held by an outgoing connection; waiting up to {TIME_WAIT:?} for its release"
            );
            result = Self::bind(port, Instant::now() + TIME_WAIT);
        }
        result.with_context(|| format!("cannot use port {port} (choose another with {option})"))
    }
}

/// Reserves all `ports`, replacing any that is 0, unavailable, listed twice or equal to `postgres`.
pub fn reserve_all(ports: Vec<&mut u16>, postgres: u16) -> anyhow::Result<Vec<Reservation>> {
    let deadline = Instant::now() + SHUTDOWN_GRACE;
    let (mut held, mut to_replace) = (Vec::<Reservation>::new(), Vec::new());
    for port in ports {
        let usable = *port != 0 && *port != postgres && held.iter().all(|other| other.port != *port);
        match usable.then(|| Reservation::bind(*port, deadline)) {
            Some(Ok(reservation)) => held.push(reservation),
            _ => to_replace.push(port),
        }
    }
    // Replacements come last so that none takes a port that could have been kept.
    for port in to_replace {
        let reservation = Reservation::preferring(0)?;
        if *port != 0 {
            eprintln!(
                "internal port {port} is in use; using port {} instead",
                reservation.port
            );
        }
        *port = reservation.port;
        held.push(reservation);
    }
    Ok(held)
}

/// Reads the kernel's socket tables, which unlike a test connection does not disturb the listener.
pub(crate) fn has_listener(port: u16) -> bool {
    const LISTEN: &str = "0A";
    let suffix = format!(":{port:04X}");
    let tables =
        ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| std::fs::read_to_string(path).unwrap_or_default());
    tables.concat().lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        matches!(fields[..], [_, local, _, LISTEN, ..] if local.ends_with(&suffix))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_unusable_ports_are_replaced() {
        let held = [0; 3].map(|any| Reservation::preferring(any).unwrap());
        let [free, busy, postgres] = held.each_ref().map(|reservation| reservation.port);
        let listener = TcpListener::bind(("127.0.0.1", busy)).unwrap();
        let mut ports = [free, free, busy, postgres, 0];
        let _reserved = reserve_all(ports.iter_mut().collect(), postgres).unwrap();
        assert_eq!(ports[0], free);
        let distinct: BTreeSet<u16> = ports.into_iter().chain([busy, postgres, 0]).collect();
        assert_eq!(distinct.len(), 8, "{ports:?}");

        let outgoing = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert!(has_listener(busy) && !has_listener(outgoing.local_addr().unwrap().port()));
    }
}
