//! Carries a subscription's connection. It can only stream one of the follower's slots, and the [`Ledger`] has each acknowledgement first.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use lakebed_pgtls::connection::Socket;
use lakebed_types::Lsn;
use postgres_protocol::escape::escape_literal;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::watch;

use crate::ledger::Ledger;
use crate::relay::{BUFFER_BYTES, Relay};

/// What an apply worker sends before `START_REPLICATION`.
const PREAMBLE: [&str; 2] = [
    "SELECT pg_catalog.set_config('search_path', '', false);",
    "IDENTIFY_SYSTEM",
];
/// Of any message but the changes.
const MAX_MESSAGE_BYTES: u32 = 64 << 10;
/// The shortest and the longest pause between acknowledgements, each of which costs a commit.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
const HEADER_BYTES: usize = 5;

/// A message with its header.
async fn receive(from: &mut (impl AsyncRead + Unpin)) -> anyhow::Result<Vec<u8>> {
    let (tag, length) = (from.read_u8().await?, from.read_u32().await?);
    ensure!(
        (4..=MAX_MESSAGE_BYTES).contains(&length),
        "a message has the invalid length {length}"
    );
    let mut message = [&[tag][..], &length.to_be_bytes()].concat();
    message.resize(1 + length as usize, 0);
    from.read_exact(&mut message[HEADER_BYTES..]).await?;
    Ok(message)
}

/// The flushed LSN of a standby status update.
fn flushed(frame: &[u8]) -> Option<Lsn> {
    let fields = frame.strip_prefix(b"d")?.get(4..)?.strip_prefix(b"r")?;
    Some(Lsn(u64::from_be_bytes(fields.get(8..16)?.try_into().ok()?)))
}

/// Passes commands on until the source streams a slot that has lost nothing, and returns its name.
pub(crate) async fn start(
    relay: &Relay,
    client: &mut impl Socket,
    server: &mut impl Socket,
) -> anyhow::Result<String> {
    loop {
        let query = receive(client).await?;
        let command = std::str::from_utf8(&query[HEADER_BYTES..])?.trim_end_matches('\0');
        let slot = command
            .strip_prefix("START_REPLICATION SLOT \"")
            .and_then(|rest| Some(rest.split_once("\" LOGICAL ")?.0));
        let is_catalog_query = command.starts_with("SELECT ") && relay.is_subscribing.load(Ordering::SeqCst);
        ensure!(
            query[0] == b'Q' && (slot.is_some() || is_catalog_query || PREAMBLE.contains(&command)),
            "this connection only streams the follower's slot"
        );
        server.write_all(&query).await?;
        server.flush().await?;
        loop {
            let response = receive(server).await?;
            // CopyBothResponse: the walsender holds the slot, so nobody else can move it any more.
            if let Some(slot) = slot.filter(|_| response[0] == b'W') {
                let confirmed = format!(
                    "select confirmed_flush_lsn from pg_replication_slots where active and slot_name = {}",
                    escape_literal(slot)
                );
                let confirmed = relay.source.open_any().await?.text(&confirmed).await?.parse()?;
                relay.ledger.acknowledged().await?.check(slot, confirmed)?;
                client.write_all(&response).await?;
                return Ok(slot.to_owned());
            }
            client.write_all(&response).await?;
            if response[0] == b'Z' {
                break;
            }
        }
    }
}

/// Runs until either side ends the stream.
pub(crate) async fn stream(
    ledger: &Ledger,
    slot: &str,
    client: impl Socket,
    server: impl Socket,
) -> anyhow::Result<()> {
    let ((from_client, mut to_client), (from_server, mut to_server)) =
        (tokio::io::split(client), tokio::io::split(server));
    let (mut from_client, mut from_server) = (
        BufReader::new(from_client),
        BufReader::with_capacity(BUFFER_BYTES, from_server),
    );
    let changes = async {
        loop {
            let bytes = from_server.fill_buf().await?;
            let length = bytes.len();
            ensure!(length > 0, "the source has closed the connection");
            ledger.admit_changes().await?;
            to_client.write_all(bytes).await?;
            from_server.consume(length);
        }
    };
    // Each status update supersedes the earlier ones.
    let (latest, mut updates) = watch::channel((Lsn::INVALID, Vec::new()));
    let collect = async {
        loop {
            let update = receive(&mut from_client).await?;
            latest.send_replace((flushed(&update).context("the subscription has ended")?, update));
        }
    };
    let acknowledge = async {
        let mut recorded = Lsn::INVALID;
        loop {
            updates.changed().await?;
            let ((lsn, update), began) = (updates.borrow_and_update().clone(), Instant::now());
            if lsn > recorded {
                ledger.acknowledge(slot, lsn).await?;
                recorded = lsn;
            }
            to_server.write_all(&update).await?;
            to_server.flush().await?;
            tokio::time::sleep((10 * began.elapsed()).clamp(PAUSE.0, PAUSE.1)).await;
        }
    };
    tokio::select! {
        result = changes => result,
        result = collect => result,
        result = acknowledge => result,
    }
}
