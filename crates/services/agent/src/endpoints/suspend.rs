//! Suspending a compute without losing session state.
//!
//! Only a session itself can tell what it holds, so the agent asks the gateways. They hold their clients back and probe each
//! session. The agent then looks once more from outside, and stops Postgres only if every session is accounted for.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use lakebed_proto::v1::agent_message::Message as Order;
use lakebed_proto::v1::gateway_message::Message as Reply;
use lakebed_proto::v1::{self, AgentMessage, GatewayMessage};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::idle::MAX_REASONS;
use super::run::Run;
use super::{Agent, Slot};
use crate::lock;

/// A gateway answers within 5 seconds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(6);
/// A gateway holds for 15 seconds; a round that takes nearly as long proves nothing.
const ROUND_TIMEOUT: Duration = Duration::from_secs(12);
/// Time for a gateway to close or park its sessions.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Messages that wait for a gateway. One that falls further behind misses orders, and so keeps the compute awake.
const QUEUE: usize = 8;

pub(super) type Orders = ReceiverStream<Result<AgentMessage, Status>>;

#[derive(Clone)]
pub(super) struct Link {
    pub can_hand_over: bool,
    orders: mpsc::Sender<Order>,
    /// The last reply; closed with the stream.
    replies: watch::Receiver<Option<Reply>>,
}

/// The gateways that are attached to a compute.
#[derive(Default)]
pub(super) struct Gateways {
    links: Mutex<Vec<Link>>,
    rounds: AtomicU64,
}

impl Gateways {
    pub fn next_round(&self) -> u64 {
        self.rounds.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub fn links(&self) -> Vec<Link> {
        let mut links = lock(&self.links);
        links.retain(|link| !link.orders.is_closed());
        links.clone()
    }
}

/// Serves a gateway's stream until either side ends it.
pub(super) fn attach(run: Arc<Run>, mut inbound: Streaming<GatewayMessage>, can_hand_over: bool) -> Orders {
    let ((out, stream), (orders, mut queue), (tell, replies)) =
        (mpsc::channel(QUEUE), mpsc::channel(QUEUE), watch::channel(None));
    run.touch();
    run.gateways.links();
    lock(&run.gateways.links).push(Link {
        can_hand_over,
        orders,
        replies,
    });
    let (over, mut awake) = (run.over.clone(), run.awake.subscribe());
    awake.mark_changed();
    tokio::spawn(over.run_until_cancelled_owned(async move {
        loop {
            let message = tokio::select! {
                biased;
                Ok(()) = awake.changed() => Order::Awake(awake.borrow_and_update().clone()),
                Some(order) = queue.recv() => order,
                received = inbound.message() => {
                    let Ok(Some(received)) = received else { return };
                    tell.send_replace(received.message);
                    continue;
                }
            };
            if out
                .send(Ok(AgentMessage {
                    message: Some(message),
                }))
                .await
                .is_err()
            {
                return;
            }
        }
    }));
    ReceiverStream::new(stream)
}

impl Link {
    pub fn send(&self, order: Order) {
        let _ = self.orders.try_send(order);
    }

    pub async fn closed(&self) {
        self.orders.closed().await;
    }

    /// Whether the gateway has withdrawn its consent.
    pub fn has_objected(&self, round: u64) -> bool {
        *self.replies.borrow() == Some(Reply::Busy(round))
    }

    /// Begins a round, and returns the gateway's answer.
    pub async fn ask(&self, round: u64, limit: Duration) -> Result<v1::Quiesced, &'static str> {
        self.send(Order::Quiesce(round));
        let mut replies = self.replies.clone();
        let reply = replies.wait_for(|reply| {
            matches!(reply, Some(Reply::Quiesced(v1::Quiesced { round: of, .. }) | Reply::Busy(of)) if *of == round)
        });
        match tokio::time::timeout(limit, async { reply.await.map(|reply| reply.clone()) }).await {
            Ok(Ok(Some(Reply::Quiesced(quiesced)))) => Ok(quiesced),
            Ok(Ok(_)) => Err(BUSY),
            // Sessions that outlive its stream count as direct connections.
            Ok(Err(_)) => Ok(v1::Quiesced::default()),
            Err(_) => Err("a gateway that does not respond"),
        }
    }
}

const BUSY: &str = "a client that has just become active";

/// Why a suspension is attempted.
#[derive(Clone, Copy)]
pub(super) enum Cause {
    Idle,
    Request,
    /// Another compute needs its place. Even an idle session prevents that, because it could not wake the compute again.
    Yield,
}

/// What keeps the compute awake; nothing if the gateways hold all its sessions back.
async fn examine(run: &Run, links: &[Link], round: u64, cause: Cause) -> Vec<String> {
    let (mut examined, mut blockers) = (BTreeSet::new(), Vec::new());
    for answer in join_all(links.iter().map(|link| link.ask(round, ANSWER_TIMEOUT))).await {
        match answer {
            Ok(answer) => {
                examined.extend(answer.backend_pids);
                blockers.extend(answer.blockers);
            }
            Err(reason) => blockers.push(reason.to_owned()),
        }
    }
    if !blockers.is_empty() {
        return blockers;
    }
    let seen = match run.observe().await {
        Ok(seen) => seen,
        Err(reason) => return vec![reason],
    };
    blockers = match cause {
        Cause::Idle => seen.reasons_to_run(),
        Cause::Request => seen.blockers(),
        Cause::Yield => seen.clone().uses(),
    };
    if blockers.is_empty() {
        blockers.extend(seen.unexamined(&examined));
    }
    if links.iter().any(|link| link.has_objected(round)) {
        blockers.push(BUSY.to_owned());
    }
    blockers
}

impl Agent {
    /// Suspends the endpoint, or says what keeps it awake. The caller holds `slot.changing`.
    pub(super) async fn suspend(&self, slot: &Slot, run: &Run, cause: Cause) -> Result<(), Vec<String>> {
        let (links, round) = (run.gateways.links(), run.gateways.next_round());
        let examined = tokio::time::timeout(ROUND_TIMEOUT, examine(run, &links, round, cause)).await;
        let mut blockers =
            examined.unwrap_or_else(|_| vec!["its sessions could not be checked in time".to_owned()]);
        if !blockers.is_empty() {
            links.iter().for_each(|link| link.send(Order::Resume(round)));
            blockers.truncate(MAX_REASONS);
            run.refused(blockers.clone());
            return Err(blockers);
        }
        links.iter().for_each(|link| link.send(Order::Suspend(round)));
        let closed = tokio::time::timeout(CLOSE_TIMEOUT, join_all(links.iter().map(Link::closed)));
        let (roles, _) = tokio::join!(run.roles(""), closed);
        self.stop_run(slot).await;
        let endpoint = run.endpoint();
        lock(&slot.state).snapshot = roles
            .ok()
            .map(|roles| ((endpoint.id, endpoint.generation), roles));
        self.metrics.suspensions.inc();
        self.status_changed.notify_one();
        tracing::info!(endpoint = endpoint.name, "endpoint suspended");
        Ok(())
    }
}
