//! The stream to one safekeeper: opened, reopened, and told about.

use std::time::Duration;

use lakebed_proto::differences::Answers;
use lakebed_proto::frame::{self, Frame, Inbound};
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

/// Largest answer to a call beside the stream.
const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// Pause before a stream is opened again, at first and at most.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Which stream, of all that there ever were to a safekeeper: the task that kept it, and its number there; both rise.
pub(super) type StreamId = (u64, u64);

/// What happened to a stream.
pub(super) struct LinkEvent {
    /// With whom.
    pub(super) node: NodeId,
    /// Which stream.
    pub(super) stream: StreamId,
    /// What.
    pub(super) kind: LinkEventKind,
}

pub(super) enum LinkEventKind {
    /// It is open.
    Open {
        outbox: Outbox,
        /// For what is asked beside the stream.
        client: SafekeeperClient<Channel>,
        /// How WAL may go out on it.
        wire: WireWal,
    },
    /// The version of batches of WAL that the safekeeper takes; 0: none.
    Codec(u32),
    /// An answer.
    Received(Box<Response>),
    /// All pageservers that the safekeeper feeds have everything below.
    Ingested(Lsn),
    /// It broke.
    Closed(String),
}

/// How a stream broke.
struct Broken {
    error: String,
    /// Something was received before.
    worked: bool,
    /// The safekeeper could not decode a batch: the next stream carries plain WAL.
    batch_refused: bool,
}

impl Broken {
    fn here(error: String, worked: bool) -> Broken {
        Broken {
            error,
            worked,
            batch_refused: false,
        }
    }

    fn there(status: &tonic::Status, worked: bool) -> Broken {
        Broken {
            error: status.message().to_owned(),
            worked,
            batch_refused: status.code() == tonic::Code::DataLoss,
        }
    }
}

/// Keeps a stream open until the receiver of events is gone.
pub(super) async fn keep(
    (node, task): (NodeId, u64),
    address: String,
    mut wire: WireWal,
    events: mpsc::Sender<LinkEvent>,
) {
    let mut backoff = Backoff::new(RETRY.0, RETRY.1);
    for number in 1.. {
        let stream = (task, number);
        let event = |kind| LinkEvent { node, stream, kind };
        let (error, worked) = match follow((node, &address), wire, &event, &events).await {
            Ok(worked) => ("the safekeeper ended the stream".to_owned(), worked),
            Err(broken) => {
                if broken.batch_refused {
                    wire = WireWal::Plain;
                }
                (broken.error, broken.worked)
            }
        };
        if events.send(event(LinkEventKind::Closed(error))).await.is_err() {
            return;
        }
        if worked {
            backoff.reset();
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// One stream, from its opening to its end; tells also whether anything was received.
async fn follow(
    (node, address): (NodeId, &str),
    wire: WireWal,
    event: &impl Fn(LinkEventKind) -> LinkEvent,
    events: &mpsc::Sender<LinkEvent>,
) -> Result<bool, Broken> {
    let mut worked = false;
    let socket = stream::open(address).await;
    let socket = socket.map_err(|error| Broken::here(format!("{address}: {error}"), worked))?;
    let (mut read, write) = tokio::io::split(socket);
    let channel = connect_lazy(address).map_err(|error| Broken::here(format!("{error:?}"), worked))?;
    let outbox = Outbox::new(write);
    let sending = outbox.rest();
    let client = SafekeeperClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let open = LinkEventKind::Open { outbox, client, wire };
    if events.send(event(open)).await.is_err() {
        return Ok(false);
    }
    let sending = sending.send();
    tokio::pin!(sending);
    let (mut inbound, mut differences) = (Inbound::default(), Answers::default());
    loop {
        while let Some(frame) = inbound
            .next()
            .map_err(|error| Broken::here(error.to_string(), worked))?
        {
            let answer: v1::AcceptorMessage = match frame {
                Frame::Message(answer) => answer,
                Frame::End(end) => return Err(Broken::there(&frame::status(end), worked)),
            };
            if let Some(Message::Greeting(greeting)) = &answer.message {
                // Its vote would count for the one that is meant, which may have promised and flushed something else.
                if greeting.node_id != node.0 {
                    let found = format!("{address} is safekeeper {} now, not {node}", greeting.node_id);
                    return Err(Broken::here(found, false));
                }
                // Before the greeting itself, which lets WAL flow.
                let codec = event(LinkEventKind::Codec(greeting.codec));
                if events.send(codec).await.is_err() {
                    return Ok(worked);
                }
            }
            if let Some(slowest) = slowest_shard(&answer) {
                let ingested = event(LinkEventKind::Ingested(Lsn(slowest.last_record_lsn)));
                if events.send(ingested).await.is_err() {
                    return Ok(worked);
                }
            }
            let response = differences
                .response(answer)
                .map_err(|error| Broken::here(error.to_string(), worked))?;
            worked = true;
            let received = event(LinkEventKind::Received(Box::new(response)));
            if events.send(received).await.is_err() {
                return Ok(true);
            }
        }
        tokio::select! {
            biased;
            received = inbound.read(&mut read) => match received {
                Ok(1..) => {}
                Ok(0) => return Ok(worked),
                Err(error) => return Err(Broken::here(error.to_string(), worked)),
            },
            () = &mut sending => return Ok(worked),
        }
    }
}

/// The pageserver that lags most of those that are fed there. It is told now and then.
fn slowest_shard(answer: &v1::AcceptorMessage) -> Option<v1::ShardProgress> {
    match answer.message.as_ref()? {
        Message::Append(answer) => answer.slowest_shard,
        Message::AppendedNext(answer) => answer.slowest_shard,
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
        let link = tokio::spawn(keep((NodeId(1), 0), address, WireWal::Plain, sender));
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
