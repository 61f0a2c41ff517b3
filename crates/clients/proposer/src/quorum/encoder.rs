//! Encodes the requests of one stream, and compresses their WAL if the safekeeper accepts that.
//!
//! Compression refers to earlier batches of the stream. The method follows its measured speed ([`lakebed_walcodec::choice`]).

use std::time::Instant;

use bytes::Bytes;
use lakebed_control_client::branch::Branch;
use lakebed_proto::differences::{AppendHead, Appends};
use lakebed_proto::{quorum, v1};
use lakebed_quorum::message::Request;
use lakebed_types::Lsn;
use lakebed_wal::page::WalFormat;
use lakebed_walcodec::choice::{Choice, LARGE_BYTES};
use lakebed_walcodec::stream::{CodecError, Encoder, MAX_BATCH_BYTES, Method, VERSION};
use v1::proposer_message::Message;

use super::in_flight::{InFlight, nanoseconds};
use crate::config::WireWal;

/// Level of zstd: the next ones are slower than they are smaller.
const ZSTD_LEVEL: i32 = 1;

#[derive(Debug)]
pub(super) struct RequestEncoder {
    format: WalFormat,
    wire: WireWal,
    /// The safekeeper takes batches.
    accepted: bool,
    appends: Appends,
    /// Made for the first batch.
    encoder: Option<Encoder>,
    choice: Choice,
    in_flight: InFlight,
}

impl RequestEncoder {
    pub(super) fn new(branch: &Branch, wire: WireWal) -> RequestEncoder {
        RequestEncoder {
            format: branch.format(),
            wire,
            accepted: false,
            appends: Appends::default(),
            encoder: None,
            choice: Choice::default(),
            in_flight: InFlight::default(),
        }
    }

    /// Applies the codec version from the safekeeper's greeting.
    pub(super) fn negotiate(&mut self, codec: u32) {
        self.accepted = codec == u32::from(VERSION) && self.wire != WireWal::Plain;
    }

    pub(super) fn encode(&mut self, request: Request, branch: &Branch) -> v1::ProposerMessage {
        let message = match request {
            Request::Append {
                generation,
                term,
                begin,
                bytes,
                commit,
                truncate,
            } if self.accepted && bytes.len() <= MAX_BATCH_BYTES => {
                let head = AppendHead {
                    generation,
                    term,
                    begin,
                    commit,
                    truncate,
                };
                let method = self.method(bytes.len());
                if method == Method::Plain && bytes.len() >= LARGE_BYTES {
                    // A batch would only add a checksum and two copies.
                    self.sent(begin, bytes.len(), bytes.len());
                    return self.plain(head.request(bytes), branch);
                }
                match self.batch(begin, &bytes, method) {
                    Ok(batch) => self.appends.to_wire(head, bytes.len(), batch),
                    Err(error) => {
                        tracing::error!(%begin, %error, "WAL compression failed; sending uncompressed WAL");
                        self.accepted = false;
                        return self.encode(head.request(bytes), branch);
                    }
                }
            }
            other => return self.plain(other, branch),
        };
        v1::ProposerMessage {
            message: Some(message),
        }
    }

    fn plain(&mut self, request: Request, branch: &Branch) -> v1::ProposerMessage {
        let mut message = quorum::request_to_wire(request, branch.tenant, branch.timeline);
        match &mut message.message {
            Some(Message::Greeting(greeting)) if self.wire != WireWal::Plain => {
                greeting.codec = VERSION.into()
            }
            Some(Message::Append(append)) => self.appends.sent(Appends::in_full(append), append.wal.len()),
            _ => {}
        }
        message
    }

    fn method(&mut self, length: usize) -> Method {
        match self.wire {
            // On a fast link, even the occasional commit that is compressed to learn its cost would be wasted.
            WireWal::Auto if length > 0 && !self.in_flight.is_fast(Instant::now()) => {
                self.choice.choose(length)
            }
            WireWal::Compact => Method::Records,
            WireWal::Auto | WireWal::Plain => Method::Plain,
        }
    }

    fn batch(&mut self, begin: Lsn, wal: &[u8], method: Method) -> Result<Bytes, CodecError> {
        if wal.is_empty() {
            return Ok(Bytes::new());
        }
        let encoder = match &mut self.encoder {
            Some(encoder) => encoder,
            None => self.encoder.insert(Encoder::new(self.format, ZSTD_LEVEL)?),
        };
        let began = Instant::now();
        let batch = encoder.encode(begin, wal, method)?;
        self.choice
            .encoded(method, wal.len(), batch.len(), nanoseconds(began.elapsed()));
        self.sent(begin, wal.len(), batch.len());
        Ok(batch.into())
    }

    fn sent(&mut self, begin: Lsn, length: usize, bytes: usize) {
        let end = Lsn(begin.0 + length as u64);
        self.in_flight.sent(begin..end, bytes, Instant::now());
    }

    /// The safekeeper has everything below `flush`.
    pub(super) fn acknowledged(&mut self, flush: Lsn) {
        self.in_flight
            .acknowledged(flush, Instant::now(), &mut self.choice);
    }
}
