//! A proposer's stream: queues its requests for the timeline's owner, and sends the replies.
//!
//! The first message is a greeting, which names the timeline. Then the stream moves to the thread of that timeline
//! ([`crate::owner`]), so that a message goes from the socket to the disk and its answer back without another thread.
//! Messages are pipelined: up to [`MAX_ANSWERS_DUE`] may wait for their answers, then reading stops until the proposer
//! has taken some. A message that makes no sense ends the stream with a status; one that the acceptor does not accept
//! gets a refusal, and the stream goes on.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::BytesMut;
use lakebed_auth::Target;
use lakebed_proto::access::WRITERS;
use lakebed_proto::frame::{self, Frame, Inbound};
use lakebed_proto::quorum::AcceptorReply;
use lakebed_proto::stream::{door, end, part};
use lakebed_proto::v1;
use lakebed_quorum::message::Request;
use lakebed_transport::{Detached, Socket};
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tonic::Status;

use crate::metrics::Live;
use crate::owner::{Outgoing, ProposerRequest};
use crate::read::recent_wal::RecentWal;
use crate::server::Safekeeper;
use crate::storage::data_dir::Name;
use crate::timeline::{Timeline, Working};
use crate::write::pack::Pack;
use crate::write::unpack::Unpack;

/// Answers of one stream that may be due at a time.
pub const MAX_ANSWERS_DUE: usize = 1024;
/// Answers that go out in one write.
const ANSWERS_AT_ONCE: usize = 128;
/// How long a proposer may take to read why its stream ends.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A stream whose proposer has greeted, on its way to the thread of the timeline.
pub(crate) struct ProposerStream {
    safekeeper: Arc<Safekeeper>,
    timeline: Arc<Timeline>,
    socket: Detached,
    inbound: Inbound,
    unpack: Unpack,
    pack: Pack,
    greeting: Request,
    live: Live,
}

/// Takes the greeting of a proposer, the first message behind the stream's preamble, and brings the stream to its timeline.
pub(crate) async fn greet(safekeeper: Arc<Safekeeper>, mut socket: Socket) {
    let live = Live::new(&safekeeper.metrics().proposers);
    let shorten = Arc::new(AtomicBool::new(false));
    let (mut inbound, mut unpack) = (Inbound::default(), Unpack::new(shorten.clone()));
    let greeted = tokio::select! {
        greeted = tokio::time::timeout(door::PATIENCE, first(&mut socket, &mut inbound, &mut unpack)) => {
            greeted.unwrap_or_else(|_| Err(Status::deadline_exceeded("no greeting came")))
        }
        () = safekeeper.ending().cancelled() => Err(Safekeeper::unavailable()),
    };
    let found = greeted.and_then(|first| match first {
        Some((name, greeting)) => Ok(Some((safekeeper.timeline(name)?, greeting))),
        None => Ok(None),
    });
    let (timeline, greeting) = match found {
        Ok(Some(found)) => found,
        Ok(None) => return,
        Err(status) => return refuse(&mut socket, &status).await,
    };
    let Some(working) = &timeline.working else {
        return refuse(&mut socket, &stopped_status(&timeline)).await;
    };
    crate::backup::rollback::hasten(&safekeeper, &timeline);
    let pack = Pack::new(safekeeper.config().node_id, safekeeper.may_fold(), shorten);
    let socket = match socket.detach() {
        Ok(socket) => socket,
        Err(error) => return tracing::warn!(%error, "a proposer's connection is lost"),
    };
    let stream = ProposerStream {
        safekeeper: safekeeper.clone(),
        timeline: timeline.clone(),
        socket,
        inbound,
        unpack,
        pack,
        greeting,
        live,
    };
    tokio::select! {
        sent = working.streams.send(Box::new(stream)) => {
            if let Err(mpsc::error::SendError(stream)) = sent
                && let Ok(mut socket) = stream.socket.attach()
            {
                refuse(&mut socket, &stopped_status(&timeline)).await;
            }
        }
        () = safekeeper.ending().cancelled() => {}
    }
}

/// The timeline that the first message names, and the message; `None` when the proposer has gone.
async fn first(
    socket: &mut Socket,
    inbound: &mut Inbound,
    unpack: &mut Unpack,
) -> Result<Option<(Name, Request)>, Status> {
    let caller = socket.peer().caller()?;
    caller.require("the WAL stream", WRITERS, Target::Visible)?;
    let first = loop {
        match inbound.next()? {
            Some(frame) => break message(frame)?,
            None if !matches!(inbound.read(socket).await, Ok(1..)) => return Ok(None),
            None => {}
        }
    };
    let (name, request) = unpack.request(first)?;
    let name = name.ok_or_else(|| Status::invalid_argument("the first message must be a greeting"))?;
    caller.require("the WAL stream", WRITERS, Target::Timeline(name.0, name.1))?;
    Ok(Some((name, request)))
}

fn message(frame: Frame<v1::ProposerMessage>) -> Result<v1::ProposerMessage, Status> {
    match frame {
        Frame::Message(message) => Ok(message),
        Frame::End(_) => Err(Status::invalid_argument(
            "only a safekeeper may send an end-of-stream status",
        )),
    }
}

/// Tells a proposer whose stream nobody serves why.
async fn refuse(socket: &mut Socket, status: &Status) {
    tracing::info!(%status, "proposer stream closed");
    end(socket, status).await;
}

/// Serves a stream until it ends; the reason goes out last. Runs on the thread of the timeline.
pub(crate) async fn serve(stream: ProposerStream) {
    let ProposerStream {
        safekeeper,
        timeline,
        socket,
        inbound,
        unpack,
        pack,
        greeting,
        live: _live,
    } = stream;
    let Some(working) = &timeline.working else { return };
    let here = Live::new(&timeline.proposers);
    let _listening = timeline.signals.listen();
    let (read, write) = match socket.attach() {
        Ok(socket) => tokio::io::split(socket),
        Err(error) => return tracing::warn!(%error, "a proposer's connection is lost"),
    };
    let (out, answers) = mpsc::channel(MAX_ANSWERS_DUE);
    let mut reader = RequestReader {
        safekeeper: &safekeeper,
        timeline: &timeline,
        working,
        read,
        inbound,
        unpack,
    };
    let writing = write_answers(write, answers, pack, &working.recent, here);
    tokio::pin!(writing);
    let write = tokio::select! {
        taken = reader.read_requests(greeting, &out) => {
            if let Err(status) = taken {
                tracing::info!(%status, "proposer stream closed");
                // A proposer that does not read its answers does not read this one either.
                let _ = out.try_send(Outgoing::End(status));
            }
            drop(out);
            tokio::time::timeout(CLOSE_TIMEOUT, writing).await.ok().flatten()
        }
        // The owner has said why it ends, or the proposer takes no answers any more.
        write = &mut writing => write,
    };
    if let Some(write) = write {
        part(&mut reader.read.unsplit(write), &[]).await;
    }
}

/// The receiving half of a stream.
struct RequestReader<'a> {
    safekeeper: &'a Safekeeper,
    timeline: &'a Timeline,
    working: &'a Working,
    read: ReadHalf<Socket>,
    inbound: Inbound,
    unpack: Unpack,
}

impl RequestReader<'_> {
    async fn read_requests(&mut self, greeting: Request, out: &mpsc::Sender<Outgoing>) -> Result<(), Status> {
        let (safekeeper, timeline, working) = (self.safekeeper, self.timeline, self.working);
        tokio::select! {
            biased;
            ended = self.forward(greeting, out) => ended,
            () = safekeeper.ending().cancelled() => Err(Safekeeper::unavailable()),
            // The view would show that the owner has gone too, but it changes with every append.
            () = working.mail.closed() => Err(stopped_status(timeline)),
        }
    }

    async fn forward(&mut self, mut request: Request, out: &mpsc::Sender<Outgoing>) -> Result<(), Status> {
        loop {
            let has_wal = matches!(&request, Request::Append { bytes, .. } if !bytes.is_empty());
            let blocked = Live::new(&self.timeline.signals.blocked);
            let queued = self.enqueue(request, out).await;
            self.timeline.signals.record(has_wal);
            drop(blocked);
            queued?;
            request = loop {
                if let Some(frame) = self.inbound.next()? {
                    let (again, next) = self.unpack.request(message(frame)?)?;
                    check_same(self.timeline.name, again)?;
                    break next;
                }
                if !matches!(self.inbound.read(&mut self.read).await, Ok(1..)) {
                    return Ok(());
                }
                // On a slow link, one message can take seconds.
                self.timeline.signals.record(false);
            };
        }
    }

    async fn enqueue(&self, request: Request, out: &mpsc::Sender<Outgoing>) -> Result<(), Status> {
        if let Request::Greeting { membership, .. } = &request {
            self.timeline
                .check_epoch(lakebed_types::Epoch::of(membership.generation))?;
        }
        let view = || self.timeline.view().borrow().clone();
        self.timeline.rollback.check(&request, view).await?;
        let Ok(reply) = out.clone().reserve_owned().await else {
            return Err(Status::cancelled("the proposer no longer reads"));
        };
        let room = match &request {
            Request::Append { bytes, .. } if !bytes.is_empty() => {
                let bytes = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
                self.working.room.clone().acquire_many_owned(bytes).await.ok()
            }
            _ => None,
        };
        let sent = self
            .working
            .mail
            .send(ProposerRequest { request, reply, room })
            .await;
        sent.map_err(|_| stopped_status(self.timeline))
    }
}

/// Sends answers, all that are there in one write, until there will be none or the end was sent; the socket then, if
/// it works.
async fn write_answers(
    mut write: WriteHalf<Socket>,
    mut answers: mpsc::Receiver<Outgoing>,
    mut pack: Pack,
    recent: &RecentWal,
    here: Live,
) -> Option<WriteHalf<Socket>> {
    let (mut some, mut bytes) = (Vec::new(), BytesMut::new());
    let mut here = Some(here);
    while here.is_some() && answers.recv_many(&mut some, ANSWERS_AT_ONCE).await > 0 {
        for outgoing in some.drain(..) {
            match outgoing {
                Outgoing::Answer(answer) => {
                    let reply = AcceptorReply::new(pack.answer(*answer), recent.has_replicas());
                    // An answer is far shorter than a frame may be.
                    drop(frame::put(&reply, &mut bytes));
                }
                Outgoing::End(status) => {
                    frame::put_end(&status, &mut bytes);
                    // Who reads it finds that the timeline has no proposer here any more.
                    here = None;
                    break;
                }
            }
        }
        if write.write_all(&bytes).await.is_err() || write.flush().await.is_err() {
            return None;
        }
        bytes.clear();
    }
    Some(write)
}

fn check_same(name: Name, again: Option<Name>) -> Result<(), Status> {
    match again {
        Some(other) if other != name => Err(Status::invalid_argument(
            "a stream is for the one timeline that its first greeting named",
        )),
        _ => Ok(()),
    }
}

/// The running parts of a timeline, or why it has none.
pub(crate) fn require_working(timeline: &Timeline) -> Result<&Working, Status> {
    timeline.working.as_ref().ok_or_else(|| stopped_status(timeline))
}

/// Why a timeline does not work.
pub(crate) fn stopped_status(timeline: &Timeline) -> Status {
    status_of(&timeline.view().borrow())
}

fn status_of(view: &crate::view::View) -> Status {
    let reason = view
        .stopped
        .as_deref()
        .unwrap_or("it is shutting down or being deleted");
    Status::failed_precondition(format!("the timeline is stopped: {reason}"))
}
