//! Carries Raft messages between the controllers. Each peer has a queue and a connection of its own, so one that is frozen
//! delays no other. A full queue drops messages, which Raft sends again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use lakebed_placement::Member;
use lakebed_placement::state::FORMAT;
use lakebed_proto::v1;
use lakebed_proto::v1::raft_client::RaftClient;
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::base::controller::Controller;
use crate::base::nodes::NodeError;
use crate::base::raft_node::messages;
use crate::lock;

/// Messages that wait for one peer.
const QUEUE: usize = 256;

/// Messages in one batch. Each has up to 1 MiB of entries, or one larger entry, or a snapshot.
const BATCH: usize = 16;

/// Room for the largest snapshot or recovered state.
const MAX_BATCH_BYTES: usize = u32::MAX as usize;

const CHUNK_BYTES: usize = 512 << 10;

/// Time for a batch, and more for each of its chunks.
const BATCH_TIMEOUT: Duration = Duration::from_secs(1);

const CHUNK_TIMEOUT: Duration = Duration::from_millis(500);

/// Sends Raft's messages until the controller stops.
pub(crate) async fn send(controller: Arc<Controller>) {
    let Some(mut outgoing) = lock(&controller.peers.outgoing).take() else {
        return;
    };
    let (mut queues, mut senders) = (BTreeMap::new(), JoinSet::new());
    while let Some(Some(message)) = controller.ending.run_until_cancelled(outgoing.recv()).await {
        let (to, is_snapshot) = (message.to, message.has_snapshot());
        let queue = queues.entry(to).or_insert_with(|| {
            let (queue, queued) = mpsc::channel(QUEUE);
            senders.spawn(send_to(controller.clone(), to, queued));
            queue
        });
        if queue.try_send(message).is_err() {
            controller.raft.report_delivery(to, false, is_snapshot);
        }
    }
    senders.shutdown().await;
}

async fn send_to(controller: Arc<Controller>, to: u64, mut queued: mpsc::Receiver<Message>) {
    let (mut batch, mut was_reachable) = (Vec::new(), true);
    while queued.recv_many(&mut batch, BATCH).await > 0 {
        let mut has_snapshot = batch.iter().any(Message::has_snapshot);
        let delivered = deliver(&controller, to, std::mem::take(&mut batch)).await;
        match &delivered {
            Ok(()) => drop(lock(&controller.peers.contact).insert(to, Instant::now())),
            Err(error) => {
                if was_reachable {
                    tracing::warn!(
                        controller = to,
                        error,
                        "cannot reach another controller; retrying"
                    );
                }
                // What queued up meanwhile is stale.
                while let Ok(message) = queued.try_recv() {
                    has_snapshot |= message.has_snapshot();
                }
            }
        }
        was_reachable = delivered.is_ok();
        controller.raft.report_delivery(to, was_reachable, has_snapshot);
    }
}

async fn deliver(controller: &Controller, to: u64, batch: Vec<Message>) -> Result<(), String> {
    let (own, peer) = controller
        .member(controller.config.node_id)
        .zip(controller.member(to))
        .ok_or("its address is unknown")?;
    let batch = v1::RaftBatch {
        group: controller.group(),
        // A controller that listens on all interfaces may not know its address yet.
        address: if controller.peers.knows_self() {
            own.address
        } else {
            String::new()
        },
        zone: own.zone,
        messages: batch.into_iter().map(messages::to_wire).collect(),
    };
    let encoded = Bytes::from(batch.encode_to_vec());
    let chunks: Vec<_> = encoded
        .chunks(CHUNK_BYTES)
        .map(|chunk| v1::RaftChunk {
            data: encoded.slice_ref(chunk),
        })
        .collect();
    let timeout = BATCH_TIMEOUT + CHUNK_TIMEOUT * chunks.len() as u32;
    let sent = controller
        .peers
        .connections
        .call(&peer.address, timeout, async |channel| {
            RaftClient::new(channel)
                .deliver(futures::stream::iter(chunks))
                .await
                .inspect(|response| controller.mask_keys.agreement.observe(to, response.metadata()))
        });
    let sent = sent.await;
    match &sent {
        Err(NodeError::Answered { status, .. }) if status.code() == Code::FailedPrecondition => {
            lock(&controller.peers.refusals).insert(to, status.message().to_owned())
        }
        _ => lock(&controller.peers.refusals).remove(&to),
    };
    let response = sent.map_err(|error| error.to_string())?;
    lock(&controller.peers.formats).insert(to, response.state_format);
    Ok(())
}

/// Refuses the messages of another group, whose log must never mix with this one's.
fn check_group(controller: &Controller, batch: &v1::RaftBatch) -> Result<(), Status> {
    let id = controller.config.node_id;
    // A founder names its group only after its first election, and admits nobody before that.
    let is_founder = controller.raft_status().voters == [id];
    let group = controller.group();
    if batch.group.is_empty() || batch.group == group || group.is_empty() && !is_founder {
        return Ok(());
    }
    if batch.messages.iter().any(|message| message.to == id) && controller.raft.state().tenants.is_empty() {
        *lock(&controller.peers.claimed) = Some(Instant::now());
    }
    Err(Status::failed_precondition(format!(
        "controller {id} at this address belongs to another group; to add it, empty its directory and set `peers`"
    )))
}

/// Receives the messages of the other controllers.
pub(crate) struct RaftService(pub Arc<Controller>);

#[tonic::async_trait]
impl v1::raft_server::Raft for RaftService {
    async fn deliver(
        &self,
        request: Request<Streaming<v1::RaftChunk>>,
    ) -> Result<Response<v1::DeliverResponse>, Status> {
        let (controller, mut chunks, mut encoded) = (&self.0, request.into_inner(), BytesMut::new());
        while let Some(chunk) = chunks.message().await? {
            if encoded.len() + chunk.data.len() > MAX_BATCH_BYTES {
                return Err(Status::resource_exhausted("a Raft batch has at most 4 GiB"));
            }
            encoded.extend_from_slice(&chunk.data);
        }
        let batch = v1::RaftBatch::decode(encoded.freeze())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        check_group(controller, &batch)?;
        let id = controller.config.node_id;
        for wire in batch.messages {
            let message = messages::from_wire(wire)
                .ok_or_else(|| Status::invalid_argument("not a Raft message between members"))?;
            if message.to != id {
                return Err(Status::failed_precondition(format!(
                    "this is controller {id}, not {}",
                    message.to
                )));
            }
            if message.msg_type == MessageType::MsgRequestPreVote
                && controller.raft.status().borrow().voters.is_empty()
            {
                return Err(Status::failed_precondition(format!(
                    "controller {id} has an empty directory, and can rejoin only while the others have a leader"
                )));
            }
            if !batch.address.is_empty() {
                let member = Member {
                    address: batch.address.clone(),
                    zone: batch.zone.clone(),
                };
                lock(&controller.peers.announced).insert(message.from, member);
            }
            lock(&controller.peers.senders).insert(message.from);
            controller.raft.step(message);
        }
        let mut response = Response::new(v1::DeliverResponse { state_format: FORMAT });
        controller.mask_keys.agreement.attach(response.metadata_mut());
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_founder_refuses_another_group_before_its_own_has_a_name() {
        let batch = v1::RaftBatch {
            group: "other".to_owned(),
            messages: vec![v1::RaftMessage {
                to: 1,
                ..Default::default()
            }],
            ..Default::default()
        };
        for (peers, is_refused) in [(Vec::new(), true), (vec!["127.0.0.1:1".to_owned()], false)] {
            let directory = tempfile::tempdir().unwrap();
            let mut config =
                crate::ControllerConfig::new(1, directory.path().into(), "127.0.0.1:0".parse().unwrap());
            config.peers = peers;
            let controller = Controller::open(config).unwrap();
            assert_eq!(check_group(&controller, &batch).is_err(), is_refused);
            assert_eq!(controller.peers.stray().is_some(), is_refused);
        }
    }
}
