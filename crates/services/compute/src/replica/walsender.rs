//! The primary's side of streaming replication, for this replica's own walreceiver on a Unix socket.
//!
//! Only the two commands that a walreceiver without a slot sends are implemented. Formats are those of the manual's
//! chapter "Streaming Replication Protocol".

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context;
use bytes::BufMut;
use lakebed_proto::stream::first::go_first;
use lakebed_types::Lsn;
use lakebed_wal::page::WalFormat;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};

use super::configuration::wal_socket;
use super::filter::Filter;
use super::members::RETRY;
use super::source::{Records, Source};
use crate::feedback::reporter::Received;
use crate::lifecycle::instance::Instance;
use crate::messages::{put_message, read_body, read_message};
use crate::platform::replica::Guard;

/// Limit on the WAL in one message.
const MAX_WAL_BYTES: usize = 1 << 20;
/// Limit on the time from a connection to the start of streaming.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between requests for the replay LSN while no WAL is sent.
const KEEPALIVE: Duration = Duration::from_millis(250);
/// The same once everything is replayed. The replies keep the standby feedback alive, which can expire after 3 s.
const IDLE_KEEPALIVE: Duration = Duration::from_secs(1);
/// Microseconds from 1970 to 2000.
const POSTGRES_EPOCH_MICROS: u128 = 946_684_800_000_000;
const TEXT_OID: u32 = 25;

/// See the module header.
#[derive(Debug)]
pub(super) struct WalSender {
    pub(super) source: Source,
    /// See [`Filter`].
    pub(super) limits: [u32; 5],
    pub(super) guard: Guard,
    /// Limit on WAL that was sent and not replayed, which Postgres keeps on the local disk.
    pub(super) window_bytes: u64,
    pub(super) feedback: Arc<Received>,
}

impl WalSender {
    /// Runs until the compute stops, or until the replica cannot follow any further; the receiver then gets the reason.
    ///
    /// It has a thread and a runtime of its own, so WAL passes from a safekeeper's socket to Postgres's without waking
    /// another thread or queueing behind page reads. The source must not have connected yet.
    pub(super) fn start(self, instance: &Instance) -> anyhow::Result<oneshot::Receiver<anyhow::Error>> {
        let listener = instance.listen(&wal_socket(&instance.config))?;
        let stop = instance.stop.clone();
        let (listener, (report, ended)) = (listener.into_std()?, oneshot::channel());
        let serve = async move {
            let error = match UnixListener::from_std(listener) {
                Ok(listener) => self.run(listener).await,
                Err(error) => error.into(),
            };
            // The replica may have ended meanwhile.
            let _ = report.send(error);
        };
        std::thread::Builder::new()
            .name("walsender".to_owned())
            .spawn(move || {
                go_first();
                match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                    // As a task: waking the future of `block_on` costs a poll for events.
                    Ok(runtime) => {
                        drop(runtime.block_on(runtime.spawn(stop.run_until_cancelled_owned(serve))))
                    }
                    Err(error) => tracing::error!(%error, "cannot create the WAL sender's runtime"),
                }
            })
            .context("starting the WAL sender")?;
        Ok(ended)
    }

    /// Serves one walreceiver after the other.
    async fn run(self, listener: UnixListener) -> anyhow::Error {
        let serve = async {
            loop {
                let served = match listener.accept().await {
                    Ok((stream, _)) => self.serve(stream).await,
                    Err(error) => Ok(error),
                };
                match served {
                    Ok(error) => tracing::info!(%error, "the walreceiver disconnected"),
                    Err(error) => return error,
                }
                tokio::time::sleep(RETRY).await;
            }
        };
        tokio::select! {
            never = self.source.poll() => match never {},
            error = serve => error,
        }
    }

    /// Returns why the connection ended.
    async fn serve(&self, stream: UnixStream) -> anyhow::Result<io::Error> {
        let format = self.source.members.branch.format();
        let (reader, mut writer) = stream.into_split();
        let mut reader = BufReader::new(reader);
        // The walreceiver asks for the start of a segment, but it writes at the LSN of each message and its files have
        // everything that was replayed. Before the boot LSN they hold the prologue, which must stay.
        let begin = self.source.progress.borrow().replayed();
        let started = tokio::time::timeout(
            HANDSHAKE_TIMEOUT,
            handshake(&mut reader, &mut writer, format, begin),
        );
        if let Err(error) = started.await.map_err(io::Error::from).flatten() {
            return Ok(error);
        }
        let (out, records) = mpsc::channel(1);
        let Err(error) = tokio::select! {
            biased;
            ended = self.read_replies(&mut reader) => ended,
            ended = self.send(&mut writer, records) => ended,
            ended = self.source.stream(Filter::new(format, self.limits, self.guard, begin), out) => match ended? {},
        };
        Ok(error)
    }

    async fn read_replies(&self, reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Infallible> {
        loop {
            match read_message(reader).await? {
                // A status update: the written, flushed and replayed LSNs.
                (b'd', body) if body.first() == Some(&b'r') => {
                    let replayed = body.get(17..).and_then(<[u8]>::first_chunk);
                    let replayed =
                        replayed.ok_or_else(|| io::Error::other("a status update is too short"))?;
                    let replayed = Lsn(u64::from_be_bytes(*replayed));
                    self.source
                        .progress
                        .send_modify(|progress| progress.note_replayed(replayed));
                }
                // Hot standby feedback: a time, then the xmin and its epoch.
                (b'd', body) if body.first() == Some(&b'h') => {
                    let xmin = body.get(9..).and_then(<[u8]>::first_chunk);
                    let xmin = xmin.ok_or_else(|| io::Error::other("a feedback message is too short"))?;
                    let xmin = u64::from_be_bytes(*xmin).rotate_left(32);
                    // The epoch is sent even when feedback is off.
                    let xmin = if xmin as u32 == 0 { 0 } else { xmin };
                    self.feedback.xmin.store(xmin, Ordering::Relaxed);
                }
                (b'd', _) => {}
                _ => return Err(io::Error::other("it ended the stream")),
            }
            self.feedback.is_alive.store(true, Ordering::Relaxed);
        }
    }

    async fn send(
        &self,
        writer: &mut (impl AsyncWrite + Unpin),
        mut records: mpsc::Receiver<Records>,
    ) -> io::Result<Infallible> {
        let mut progress = self.source.progress.subscribe();
        let mut position = progress.borrow().replayed();
        loop {
            let is_replayed = progress.borrow().replayed() >= position;
            let keepalive = if is_replayed { IDLE_KEEPALIVE } else { KEEPALIVE };
            let next = async {
                let unreplayed = |replayed: Lsn| position.0.saturating_sub(replayed.0);
                // Cannot fail while `self` has the sender.
                drop(
                    progress
                        .wait_for(|now| unreplayed(now.replayed()) <= self.window_bytes)
                        .await,
                );
                records.recv().await
            };
            let mut out = Vec::new();
            let Ok(Some((begin, wal))) = tokio::time::timeout(keepalive, next).await else {
                put_message(&mut out, b'd', &[b"k", &position.0.to_be_bytes(), &now(), &[1]]);
                writer.write_all(&out).await?;
                continue;
            };
            position = Lsn(begin.0 + wal.len() as u64);
            self.source
                .progress
                .send_modify(|progress| progress.note_sent(position));
            for (at, piece) in (begin.0..).step_by(MAX_WAL_BYTES).zip(wal.chunks(MAX_WAL_BYTES)) {
                out.clear();
                put_message(
                    &mut out,
                    b'd',
                    &[b"w", &at.to_be_bytes(), &position.0.to_be_bytes(), &now(), piece],
                );
                writer.write_all(&out).await?;
            }
        }
    }
}

/// Returns when the connection is in streaming mode. The socket's permissions are the only authentication.
async fn handshake(
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
    format: WalFormat,
    position: Lsn,
) -> io::Result<()> {
    read_body(reader).await?;
    let mut out = Vec::new();
    put_message(&mut out, b'R', &[&[0; 4]]);
    let version = format!("{}.0", format.version.major());
    put_message(&mut out, b'S', &[b"server_version\0", version.as_bytes(), &[0]]);
    put_message(&mut out, b'K', &[&[0; 8]]);
    loop {
        put_message(&mut out, b'Z', &[b"I"]);
        writer.write_all(&out).await?;
        out.clear();
        match read_message(reader).await? {
            (b'Q', query) if query.starts_with(b"IDENTIFY_SYSTEM") => {
                let columns = [
                    ("systemid", format.system_identifier.to_string()),
                    ("timeline", format.timeline.to_string()),
                    ("xlogpos", position.to_string()),
                    ("dbname", String::new()),
                ];
                put_row(&mut out, &columns);
                put_message(&mut out, b'C', &[b"IDENTIFY_SYSTEM\0"]);
            }
            (b'Q', query) if query.starts_with(b"START_REPLICATION") => {
                put_message(&mut out, b'W', &[&[0; 3]]);
                return writer.write_all(&out).await;
            }
            (_, body) => {
                return Err(io::Error::other(format!(
                    "unexpected command `{}`",
                    body.escape_ascii()
                )));
            }
        }
    }
}

/// `RowDescription` and `DataRow` of text columns.
fn put_row(out: &mut Vec<u8>, columns: &[(&str, String)]) {
    let count = (columns.len() as u16).to_be_bytes();
    let (mut description, mut row) = (Vec::new(), Vec::new());
    for (name, value) in columns {
        description.put_slice(name.as_bytes());
        description.put_bytes(0, 7); // terminator, table and column
        description.put_u32(TEXT_OID);
        description.put_bytes(0xff, 6); // variable length, no modifier
        description.put_u16(0);
        row.put_u32(value.len() as u32);
        row.put_slice(value.as_bytes());
    }
    put_message(out, b'T', &[&count, &description]);
    put_message(out, b'D', &[&count, &row]);
}

/// As a `TimestampTz`.
fn now() -> [u8; 8] {
    let unix = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    (unix.as_micros().saturating_sub(POSTGRES_EPOCH_MICROS) as u64).to_be_bytes()
}
