//! A TCP proxy that counts what passes, for each connection and direction: the bytes of the application, as the two
//! ends write them to their sockets, without headers of TCP and IP. It can also make a way as long as one to another site:
//! what comes in goes out so much later, and the next may follow meanwhile.
//!
//! Threads and not tasks: a runtime's timers go by the millisecond, a thread may sleep for a tenth of that.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;

/// Bytes that are read at once.
const PIECE: usize = 64 << 10;
/// Pieces on their way, at most.
const UNDER_WAY: usize = 1024;

/// Bytes of one connection.
#[derive(Debug, Default)]
pub struct Counted {
    /// From the one that connected.
    pub to_server: AtomicU64,
    /// To the one that connected.
    pub to_client: AtomicU64,
}

/// A running proxy.
#[derive(Clone, Debug)]
pub struct Proxy {
    /// Where it listens.
    pub address: SocketAddr,
    connections: Arc<Mutex<Vec<Arc<Counted>>>>,
    one_way: Arc<Mutex<Duration>>,
    /// Zero for no limit.
    upload_mbits: Arc<AtomicU64>,
}

impl Proxy {
    /// Forwards to a port of this machine, at once.
    ///
    /// # Errors
    /// There is no port to listen on.
    pub fn start(port: u16) -> anyhow::Result<Proxy> {
        Proxy::far(port, Duration::ZERO)
    }

    /// Forwards to a port of this machine, each way so much later.
    ///
    /// # Errors
    /// There is no port to listen on.
    pub fn far(port: u16, one_way: Duration) -> anyhow::Result<Proxy> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).context("listening for a proxy")?;
        let proxy = Proxy {
            address: listener.local_addr()?,
            connections: Arc::default(),
            one_way: Arc::new(Mutex::new(one_way)),
            upload_mbits: Arc::default(),
        };
        let (connections, delay) = (proxy.connections.clone(), proxy.one_way.clone());
        let upload_mbits = proxy.upload_mbits.clone();
        spawn("proxy", move || {
            while let Ok((client, _)) = listener.accept() {
                let counted = Arc::new(Counted::default());
                let mut all = connections.lock().unwrap_or_else(PoisonError::into_inner);
                all.push(counted.clone());
                drop(all);
                let one_way = *delay.lock().unwrap_or_else(PoisonError::into_inner);
                // Whoever connected sees that it is closed.
                let _ = forward(
                    client,
                    port,
                    one_way,
                    upload_mbits.load(Ordering::Relaxed),
                    counted,
                );
            }
        })?;
        Ok(proxy)
    }

    /// Changes the delay of connections that are accepted from now on.
    pub fn set_delay(&self, one_way: Duration) {
        *self.one_way.lock().unwrap_or_else(PoisonError::into_inner) = one_way;
    }

    /// Limits what each connection that is accepted from now on sends to the server, in Mbit/s.
    pub fn set_upload_rate(&self, mbits: Option<u32>) {
        self.upload_mbits
            .store(mbits.map_or(0, u64::from), Ordering::Relaxed);
    }

    /// Bytes so far, `(to the server, to the client)`, of each connection in the order of their beginnings.
    pub fn counts(&self) -> Vec<(u64, u64)> {
        let all = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        let read = |counted: &Arc<Counted>| {
            (
                counted.to_server.load(Ordering::Relaxed),
                counted.to_client.load(Ordering::Relaxed),
            )
        };
        all.iter().map(read).collect()
    }
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    let thread = thread::Builder::new().name(name.to_owned());
    thread.spawn(run).map(drop)
}

fn forward(
    client: TcpStream,
    port: u16,
    one_way: Duration,
    upload_mbits: u64,
    counted: Arc<Counted>,
) -> std::io::Result<()> {
    let server = TcpStream::connect(("127.0.0.1", port))?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let there = (client.try_clone()?, server.try_clone()?, upload_mbits);
    let back = (server, client, 0);
    let counts: [fn(&Counted) -> &AtomicU64; 2] = [|all| &all.to_server, |all| &all.to_client];
    for ((from, to, mbits), count) in [there, back].into_iter().zip(counts) {
        let counted = counted.clone();
        if one_way.is_zero() && mbits == 0 {
            spawn("proxy", move || {
                copy(from, count(&counted), |piece| (&to).write_all(piece).is_ok());
                let _ = to.shutdown(Shutdown::Write);
            })?;
        } else {
            let (sender, receiver) = sync_channel(UNDER_WAY);
            spawn("proxy-out", move || deliver(&to, &receiver))?;
            spawn("proxy-in", move || {
                let mut link_free = Instant::now();
                let send = |piece: &[u8]| {
                    let nanos = (piece.len() as u64 * 8000).checked_div(mbits).unwrap_or(0);
                    link_free = link_free.max(Instant::now()) + Duration::from_nanos(nanos);
                    sender.send((link_free + one_way, piece.to_vec())).is_ok()
                };
                copy(from, count(&counted), send);
            })?;
        }
    }
    Ok(())
}

/// Until either end is gone.
fn copy(mut from: TcpStream, count: &AtomicU64, mut pass: impl FnMut(&[u8]) -> bool) {
    let mut buffer = vec![0; PIECE];
    while let Ok(bytes @ 1..) = from.read(&mut buffer) {
        count.fetch_add(bytes as u64, Ordering::Relaxed);
        if !pass(buffer.get(..bytes).unwrap_or_default()) {
            break;
        }
    }
    // Who still writes to an end that is gone learns of it.
    let _ = from.shutdown(Shutdown::Read);
}

/// Writes each piece when it is due.
fn deliver(mut to: &TcpStream, pieces: &Receiver<(Instant, Vec<u8>)>) {
    // Else the kernel lets a sleeper oversleep by 50 us, to wake several at once.
    let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1));
    for (due, piece) in pieces {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        if to.write_all(&piece).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Write);
}
