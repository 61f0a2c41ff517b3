//! A reader's stream of pages: requests are answered where they arrive.
//!
//! One task reads what is in the socket, makes the answers that can be made at once, and writes all of them together; nothing is
//! handed to another thread. A request that has to wait (for WAL, the disk, object storage) is put aside, those behind it
//! go on, and its answer follows when it is there: answers come in any order. A stream stops reading while the reader does
//! not take its answers, and while many keys wait.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;

use bytes::Buf;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use lakebed_auth::Target;
use lakebed_proto::access::READERS;
use lakebed_proto::frame::{Frame, Inbound};
use lakebed_proto::outbound::Outbound;
use lakebed_proto::stream::packed::{PackedResponse, PageRequest};
use lakebed_proto::stream::{end, pages::MAX_KEYS};
use lakebed_proto::v1;
use lakebed_transport::{Caller, Socket};
use lakebed_types::{TenantId, TimelineId};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::pages;
use crate::node::Node;
use crate::time_slices::TimeSlices;

/// Bytes of a request: its keys, and what else is in it.
const MAX_REQUEST_BYTES: usize = MAX_KEYS * 32 + 1024;
/// With so many bytes of answers no more are made before they have gone.
const OUT_BYTES: usize = 256 << 10;
/// The same for pages, because even a short stored block keeps the buffer that it was read into, of up to 128 KiB.
const OUT_PAGES: usize = 64;
/// Buffers in one write: more than the pages of a compute's prefetch.
const WRITE_SLICES: usize = 128;
/// Room for what is not pages is given back when it was more.
const KEPT_BYTES: usize = 64 << 10;
/// With so many keys under way no more requests are read.
const KEYS_UNDER_WAY: usize = 4 * MAX_KEYS;

const ACTION: &str = "the page stream";

/// A response, and whether the reader accepts it packed.
type Answer = (Result<PackedResponse, Status>, bool);
/// A request that waits: the number of its keys, and what comes of it.
type Waiting = Pin<Box<dyn Future<Output = (usize, Answer)> + Send>>;

struct PageStream {
    node: Arc<Node>,
    slices: Arc<TimeSlices>,
    inbound: Inbound,
    out: Outbound,
    /// Added to `out` since it was last flushed.
    pages_out: usize,
    waiting: FuturesUnordered<Waiting>,
    keys_waiting: usize,
}

/// Serves a stream behind its preamble, until the reader goes or `ending`.
pub(crate) async fn serve(
    node: Arc<Node>,
    slices: Arc<TimeSlices>,
    mut socket: Socket,
    ending: CancellationToken,
) {
    node.metrics.page_streams.inc();
    let mut stream = PageStream {
        node: node.clone(),
        slices,
        inbound: Inbound::at_most(MAX_REQUEST_BYTES),
        out: Outbound::default(),
        waiting: FuturesUnordered::new(),
        pages_out: 0,
        keys_waiting: 0,
    };
    if let Err(status) = stream.work(&mut socket, &ending).await {
        tracing::info!(%status, "page stream closed");
        // A request that is no longer polled would keep its turn from the other streams.
        drop(stream);
        end(&mut socket, &status).await;
    }
    node.metrics.page_streams.dec();
}

impl PageStream {
    async fn work(&mut self, socket: &mut Socket, ending: &CancellationToken) -> Result<(), Status> {
        let caller = socket.peer().caller()?;
        caller.require(ACTION, READERS, Target::Visible)?;
        socket.set_write_limit(OUT_BYTES);
        let (mut read, mut write) = tokio::io::split(socket);
        // TLS may hold bytes that have left `out`.
        let mut sending = false;
        let ended = ending.cancelled();
        tokio::pin!(ended);
        loop {
            self.answer_what_is_here(&caller)?;
            sending |= self.out.has_remaining();
            // Requests that nobody takes up would only pile up here.
            let room = !self.out.has_remaining() && self.has_room();
            tokio::select! {
                biased;
                written = send(&mut write, &mut self.out), if sending => {
                    if written.is_err() {
                        return Ok(());
                    }
                    sending = false;
                    self.pages_out = 0;
                    if self.out.capacity() > KEPT_BYTES {
                        self.out = Outbound::default();
                    }
                }
                Some((keys, answer)) = self.waiting.next(), if !self.waiting.is_empty() => {
                    self.keys_waiting -= keys;
                    self.put(answer)?;
                }
                received = self.inbound.read(&mut read), if room => {
                    if !matches!(received, Ok(1..)) {
                        return Ok(());
                    }
                }
                () = &mut ended => {}
            }
            // Also when there is always something else to do.
            if ending.is_cancelled() {
                return Err(Status::unavailable(
                    "this pageserver is shutting down; get the new shard locations from the controller",
                ));
            }
        }
    }

    fn put(&mut self, (response, is_packed): Answer) -> Result<(), Status> {
        let response = response?;
        self.pages_out += response.pages.len();
        if is_packed {
            return Ok(self.out.put_packed(response)?);
        }
        let plain = response
            .into_plain()
            .ok_or_else(|| Status::internal("a page was not decoded"))?;
        Ok(self.out.put(plain)?)
    }

    fn has_room(&self) -> bool {
        self.out.remaining() < OUT_BYTES && self.pages_out < OUT_PAGES && self.keys_waiting < KEYS_UNDER_WAY
    }

    /// Takes the requests that have arrived, as long as there is room for their answers.
    fn answer_what_is_here(&mut self, caller: &Caller) -> Result<(), Status> {
        if self.out.has_remaining() {
            // First the reader gets what is there.
            return Ok(());
        }
        while self.has_room() {
            let (request, is_packed) = match self.inbound.next::<PageRequest>()? {
                Some(Frame::Message(request)) => request.into_parts(),
                Some(Frame::End(_)) => {
                    return Err(Status::invalid_argument(
                        "only a pageserver may send an end-of-stream status",
                    ));
                }
                None => break,
            };
            caller.require(ACTION, READERS, target(&request))?;
            let (node, slices, keys) = (self.node.clone(), self.slices.clone(), request.keys.len());
            let mut answer: Waiting = Box::pin(async move {
                (
                    keys,
                    (pages::get(&node, &slices, request, is_packed).await, is_packed),
                )
            });
            match (&mut answer).now_or_never() {
                Some((_, answer)) => self.put(answer)?,
                None => {
                    self.keys_waiting += keys;
                    self.waiting.push(answer);
                }
            }
        }
        Ok(())
    }
}

/// Sends all of `out`. Nothing is lost if this is cancelled.
async fn send(socket: &mut (impl AsyncWrite + Unpin), out: &mut Outbound) -> io::Result<()> {
    while out.has_remaining() {
        let mut slices = [IoSlice::new(&[]); WRITE_SLICES];
        let count = out.chunks_vectored(&mut slices);
        let written = socket.write_vectored(&slices[..count]).await?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        out.advance(written);
    }
    socket.flush().await
}

/// An invalid reference is within nobody's scope.
fn target(request: &v1::GetPagesRequest) -> Target<'static> {
    let tenant = request
        .shard
        .as_ref()
        .and_then(|shard| TenantId::from_slice(&shard.tenant).ok());
    let both = tenant.zip(TimelineId::from_slice(&request.timeline).ok());
    both.map_or(Target::Cluster, |(tenant, timeline)| {
        Target::Timeline(tenant, timeline)
    })
}
