//! The connections to all safekeepers. A [`link`] task reconnects and reads each one; the sending halves are here.

use std::collections::BTreeMap;
use std::time::Instant;

use lakebed_control_client::branch::Branch;
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_quorum::message::{Body, Request};
use lakebed_quorum::proposer::Input;
use lakebed_types::{Lsn, NodeId};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use super::RESTART_TIMEOUT;
use super::encoder::RequestEncoder;
use super::link::{self, LinkEvent, LinkEventKind, LinkId};
use super::outbox::Outbox;
use crate::config::WireWal;

/// Limit on the WAL in one message.
pub(super) const CHUNK_BYTES: u64 = 1 << 20;

/// One safekeeper at one address.
#[derive(Debug)]
struct Link {
    id: LinkId,
    address: String,
    task: JoinHandle<()>,
    stream: Option<Stream>,
    last_error: Option<String>,
    /// The commit LSN in its latest acknowledgement.
    reported_commit: Option<Lsn>,
    /// When it announced a shutdown, unless it has responded since.
    shut_down: Option<Instant>,
}

/// The sending half of an open connection. Dropping it makes the task reconnect.
#[derive(Debug)]
struct Stream {
    outbox: Outbox,
    encoder: RequestEncoder,
    client: SafekeeperClient<Channel>,
    /// See [`HeartbeatDelay`](super::timers::HeartbeatDelay). Any later request supersedes it.
    heartbeat: Option<Request>,
    has_replicas: bool,
}

impl Link {
    fn send(&mut self, request: Request, branch: &Branch) -> Option<Input> {
        let stream = self.stream.as_mut()?;
        stream.heartbeat = None;
        let messages = pieces(request).map(|piece| stream.encoder.encode(piece, branch));
        if stream.outbox.send(messages) {
            return None;
        }
        (self.stream, self.last_error) = (None, Some("too far behind".to_owned()));
        Some(Input::Disconnected(self.id.node))
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Debug)]
pub(super) struct Links {
    links: BTreeMap<NodeId, Link>,
    last_serial: u64,
    branch: Branch,
    wire: WireWal,
    events: mpsc::Sender<LinkEvent>,
}

impl Links {
    pub(super) fn new(branch: Branch, wire: WireWal, events: mpsc::Sender<LinkEvent>) -> Links {
        Links {
            links: BTreeMap::new(),
            last_serial: 0,
            branch,
            wire,
            events,
        }
    }

    /// Keeps one link for each address. Returns the safekeepers that were disconnected because they left or moved.
    pub(super) fn reconcile(&mut self, addresses: &BTreeMap<NodeId, String>) -> Vec<NodeId> {
        let is_stale = |node: &NodeId, link: &mut Link| addresses.get(node) != Some(&link.address);
        let stale = self.links.extract_if(.., is_stale);
        let closed = Vec::from_iter(stale.filter_map(|(node, link)| link.stream.is_some().then_some(node)));
        for (&node, address) in addresses {
            self.links.entry(node).or_insert_with(|| {
                let serial = self.last_serial + 1;
                self.last_serial = serial;
                let id = LinkId { node, serial };
                Link {
                    id,
                    address: address.clone(),
                    task: tokio::spawn(link::run(id, address.clone(), self.wire, self.events.clone())),
                    stream: None,
                    last_error: None,
                    reported_commit: None,
                    shut_down: None,
                }
            });
        }
        closed
    }

    /// Translates an event for the proposer. The progress of pageservers goes to `ingested` instead.
    pub(super) fn on_event(&mut self, event: LinkEvent, ingested: impl FnOnce(NodeId, Lsn)) -> Option<Input> {
        let from = event.link.node;
        let link = self.links.get_mut(&from).filter(|link| link.id == event.link)?;
        match event.kind {
            LinkEventKind::Open { outbox, client, wire } => {
                assert!(link.stream.is_none(), "two open streams to safekeeper {from}");
                link.stream = Some(Stream {
                    outbox,
                    encoder: RequestEncoder::new(&self.branch, wire),
                    client,
                    heartbeat: None,
                    has_replicas: false,
                });
                (link.last_error, link.reported_commit) = (None, None);
                return Some(Input::Connected(from));
            }
            LinkEventKind::Codec(codec) => link.stream.as_mut()?.encoder.negotiate(codec),
            LinkEventKind::HasReplicas(has) => link.stream.as_mut()?.has_replicas = has,
            LinkEventKind::Ingested(lsn) => ingested(from, lsn),
            LinkEventKind::ShuttingDown => link.shut_down = Some(Instant::now()),
            LinkEventKind::Received(msg) => {
                link.shut_down = None;
                let stream = link.stream.as_mut()?;
                if let Body::Appended { commit, flush } = msg.body {
                    stream.encoder.acknowledged(flush);
                    link.reported_commit = Some(commit);
                }
                return Some(Input::Received { from, msg: *msg });
            }
            LinkEventKind::Closed(error) => {
                if link.last_error.as_ref() != Some(&error) {
                    let safekeeper = from.0;
                    tracing::warn!(safekeeper, error, "connection to safekeeper lost; reconnecting");
                }
                link.last_error = Some(error);
                return link.stream.take().map(|_| Input::Disconnected(from));
            }
        }
        None
    }

    /// Writes to the socket without blocking. Returns [`Input::Disconnected`] if the stream is broken or its buffer is full.
    pub(super) fn send(&mut self, to: NodeId, request: Request) -> Option<Input> {
        self.links.get_mut(&to)?.send(request, &self.branch)
    }

    pub(super) fn delay_heartbeat(&mut self, to: NodeId, heartbeat: Request) {
        if let Some(stream) = self.links.get_mut(&to).and_then(|link| link.stream.as_mut()) {
            stream.heartbeat = Some(heartbeat);
        }
    }

    /// Sends the delayed heartbeats, with the results of [`Links::send`].
    pub(super) fn send_heartbeats(&mut self) -> Vec<Input> {
        let send = |link: &mut Link| {
            let heartbeat = link.stream.as_mut()?.heartbeat.take()?;
            link.send(heartbeat, &self.branch)
        };
        self.links.values_mut().filter_map(send).collect()
    }

    /// The gRPC client of a connected safekeeper.
    pub(super) fn client(&self, node: NodeId) -> Option<SafekeeperClient<Channel>> {
        Some(self.links.get(&node)?.stream.as_ref()?.client.clone())
    }

    /// The safekeepers that announced a shutdown and are still expected back.
    pub(super) fn restarting(&self) -> Vec<NodeId> {
        let is_expected = |link: &&Link| link.shut_down.is_some_and(|at| at.elapsed() < RESTART_TIMEOUT);
        self.links
            .values()
            .filter(is_expected)
            .map(|link| link.id.node)
            .collect()
    }

    pub(super) fn has_replicas(&self, node: NodeId) -> bool {
        let stream = self.links.get(&node).and_then(|link| link.stream.as_ref());
        stream.is_some_and(|stream| stream.has_replicas)
    }

    pub(super) fn reported_commit(&self, node: NodeId) -> Option<Lsn> {
        self.links.get(&node)?.reported_commit
    }

    pub(super) fn last_error(&self, node: NodeId) -> Option<String> {
        self.links.get(&node)?.last_error.clone()
    }

    pub(super) fn set_error(&mut self, node: NodeId, error: String) {
        if let Some(link) = self.links.get_mut(&node) {
            link.last_error = Some(error);
        }
    }
}

/// Splits an append whose one record exceeds a message. The safekeeper reassembles records, so the pieces need not end at
/// record boundaries. Its response to the last piece acknowledges the whole append.
fn pieces(request: Request) -> impl Iterator<Item = Request> {
    let (whole, cut) = match request {
        Request::Append {
            generation,
            term,
            begin,
            bytes,
            commit,
            truncate,
        } if bytes.len() as u64 > CHUNK_BYTES => {
            let offsets = (0..bytes.len() as u64).step_by(CHUNK_BYTES as usize);
            let piece = move |offset: u64| Request::Append {
                generation,
                term,
                begin: Lsn(begin.0 + offset),
                bytes: bytes.slice(offset as usize..bytes.len().min((offset + CHUNK_BYTES) as usize)),
                commit,
                truncate,
            };
            (None, Some(offsets.map(piece)))
        }
        other => (Some(other), None),
    };
    whole.into_iter().chain(cut.into_iter().flatten())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use lakebed_types::{Generation, Term};

    use super::*;

    #[test]
    fn a_long_record_goes_in_pieces_without_a_gap() {
        let bytes = Bytes::from(vec![7; 2 * CHUNK_BYTES as usize + 5]);
        let append = |begin, bytes| Request::Append {
            generation: Generation(1),
            term: Term(2),
            begin: Lsn(begin),
            bytes,
            commit: Lsn(8),
            truncate: Lsn(0),
        };
        let sent: Vec<Request> = pieces(append(100, bytes.clone())).collect();
        let cut = |from: u64, to: u64| append(100 + from, bytes.slice(from as usize..to as usize));
        let (one, two) = (CHUNK_BYTES, 2 * CHUNK_BYTES);
        assert_eq!(sent, [cut(0, one), cut(one, two), cut(two, two + 5)]);
        let short = append(100, Bytes::from_static(b"short"));
        assert_eq!(pieces(short.clone()).collect::<Vec<_>>(), [short]);
        let empty = append(100, Bytes::new());
        assert_eq!(pieces(empty.clone()).collect::<Vec<_>>(), [empty]);
    }
}
