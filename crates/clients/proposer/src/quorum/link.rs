//! The task that connects to one safekeeper, reads its responses, and reconnects.

use std::pin::pin;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use lakebed_proto::differences::Answers;
use lakebed_proto::frame::{self, Frame, Inbound};
use lakebed_proto::quorum::AcceptorReply;
use lakebed_proto::reason::Reason;
use lakebed_proto::stream;
use lakebed_proto::v1::safekeeper_client::SafekeeperClient;
use lakebed_proto::{connect_lazy, v1};
use lakebed_quorum::message::Response;
use lakebed_transport::Backoff;
use lakebed_types::{Lsn, NodeId};
use tokio::sync::mpsc;
use tonic::transport::Channel;
use v1::acceptor_message::Message;

use super::outbox::Outbox;
use crate::config::WireWal;

/// Limit on a gRPC response.
const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// First and longest delay before reconnecting.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Identifies a link's task. After a safekeeper has moved, events of its previous link may still be queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LinkId {
    pub(super) node: NodeId,
    pub(super) serial: u64,
}

/// A link's events arrive in order, and `Closed` ends each stream before the next one opens.
pub(super) struct LinkEvent {
    pub(super) link: LinkId,
    pub(super) kind: LinkEventKind,
}

pub(super) enum LinkEventKind {
    Open {
        outbox: Outbox,
        client: SafekeeperClient<Channel>,
        wire: WireWal,
    },
    /// The version of WAL compression that the safekeeper accepts; 0 for none.
    Codec(u32),
    Received(Box<Response>),
    /// All pageservers that the safekeeper feeds have ingested the WAL below this LSN.
    Ingested(Lsn),
    /// Whether replicas stream from the safekeeper. A new stream starts without.
    HasReplicas(bool),
    /// The safekeeper announced that it is shutting down. `Closed` follows.
    ShuttingDown,
    Closed(String),
}

/// Keeps a stream open until the receiver of events is dropped.
pub(super) async fn run(link: LinkId, address: String, mut wire: WireWal, events: mpsc::Sender<LinkEvent>) {
    let mut backoff = Backoff::new(RETRY.0, RETRY.1);
    loop {
        let mut responded = false;
        let kind = match read_stream(link, &address, &mut wire, &mut responded, &events).await {
            Ok(()) => LinkEventKind::Closed("the safekeeper ended the stream".to_owned()),
            Err(error) => LinkEventKind::Closed(error.to_string()),
        };
        if events.send(LinkEvent { link, kind }).await.is_err() {
            return;
        }
        if responded {
            backoff.reset();
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Opens one stream and forwards its responses until it ends. May turn off compression in `wire` for the next one.
async fn read_stream(
    link: LinkId,
    address: &str,
    wire: &mut WireWal,
    responded: &mut bool,
    events: &mpsc::Sender<LinkEvent>,
) -> anyhow::Result<()> {
    let emit = |kind| events.send(LinkEvent { link, kind });
    let socket = stream::open(address).await;
    let (mut read, write) = tokio::io::split(socket.map_err(|error| anyhow!("{address}: {error}"))?);
    let channel = connect_lazy(address).map_err(|error| anyhow!("{error:?}"))?;
    let outbox = Outbox::new(write);
    let mut draining = pin!(outbox.drainer().run());
    let client = SafekeeperClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let open = |wire| LinkEventKind::Open { outbox, client, wire };
    emit(open(*wire)).await?;
    let (mut inbound, mut differences) = (Inbound::default(), Answers::default());
    let mut has_replicas = false;
    loop {
        while let Some(frame) = inbound.next()? {
            let reply: AcceptorReply = match frame {
                Frame::Message(reply) => reply,
                Frame::End(end) => {
                    let (reason, status) = (Reason::of_stream_end(&inbound, &end), frame::status(end));
                    if status.code() == tonic::Code::DataLoss {
                        // The safekeeper could not decompress a batch.
                        *wire = WireWal::Plain;
                    }
                    if status.code() == tonic::Code::Unavailable && reason == Reason::ShuttingDown {
                        emit(LinkEventKind::ShuttingDown).await?;
                    }
                    bail!("{}", status.message());
                }
            };
            if std::mem::replace(&mut has_replicas, reply.has_replicas) != has_replicas {
                emit(LinkEventKind::HasReplicas(has_replicas)).await?;
            }
            let message = v1::AcceptorMessage {
                message: reply.message,
            };
            if let Some(Message::Greeting(greeting)) = &message.message {
                // Otherwise its vote would count for a member that may have voted and flushed differently.
                let (found, node) = (greeting.node_id, link.node);
                ensure!(found == node.0, "{address} is safekeeper {found} now, not {node}");
                // Before the greeting itself, which lets WAL flow.
                emit(LinkEventKind::Codec(greeting.codec)).await?;
            }
            if let Some(slowest) = slowest_shard(&message) {
                emit(LinkEventKind::Ingested(Lsn(slowest.last_record_lsn))).await?;
            }
            emit(LinkEventKind::Received(Box::new(differences.response(message)?))).await?;
            *responded = true;
        }
        tokio::select! {
            biased;
            received = inbound.read(&mut read) => if received? == 0 { return Ok(()) },
            () = &mut draining => return Ok(()),
        }
    }
}

/// The progress of the slowest pageserver that the safekeeper feeds, which some acknowledgements carry.
fn slowest_shard(message: &v1::AcceptorMessage) -> Option<v1::ShardProgress> {
    match message.message.as_ref()? {
        Message::Append(response) => response.slowest_shard,
        Message::AppendedNext(response) => response.slowest_shard,
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_safekeeper_at_the_address_of_another_has_no_vote() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (sender, mut events) = mpsc::channel(8);
        let id = LinkId {
            node: NodeId(1),
            serial: 0,
        };
        let link = tokio::spawn(run(id, address, WireWal::Plain, sender));
        let (mut socket, _) = listener.accept().await.unwrap();
        let greeting = v1::AcceptorGreeting {
            node_id: 4,
            ..Default::default()
        };
        let message = Some(Message::Greeting(greeting));
        let mut bytes = BytesMut::new();
        frame::put(&v1::AcceptorMessage { message }, &mut bytes).unwrap();
        socket.write_all(&bytes).await.unwrap();
        let opened = events.recv().await.unwrap().kind;
        assert!(matches!(opened, LinkEventKind::Open { .. }));
        match events.recv().await.unwrap().kind {
            LinkEventKind::Closed(why) => assert!(why.contains("is safekeeper 4 now, not 1"), "{why}"),
            _ => panic!("what it says counts"),
        }
        link.abort();
    }
}
