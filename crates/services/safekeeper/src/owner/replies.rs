//! Holds each reply until the state that it reports is durable.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lakebed_quorum::acceptor::{Acceptor, Durable, When};
use lakebed_quorum::membership::Membership;
use lakebed_quorum::message::{Body, Refusal, Response};
use lakebed_types::{Lsn, Term};
use prometheus_client::metrics::{counter::Counter, histogram::Histogram};
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use crate::metrics::Metrics;
use crate::view::{Progress, Shards};

/// How often a reply carries the shards' progress, which the proposer uses for backpressure.
const FEEDBACK_INTERVAL: Duration = Duration::from_millis(100);

/// A message on a proposer's stream.
#[derive(Debug)]
pub enum Outgoing {
    /// The reply to a request, or the unrequested refusal that announces a higher term.
    Answer(Box<Answer>),
    /// The stream's final status.
    End(Status),
}

/// A reply to a proposer. Its LSNs and term are durable.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The acceptor's response.
    pub response: Response,
    /// The acceptor's configuration.
    pub membership: Membership,
    /// Its commit LSN.
    pub commit: Lsn,
    /// The shard that lags most, and the lowest LSNs of all shards.
    pub slowest: Option<(u8, Progress)>,
    /// Details of a refusal.
    pub reason: Option<String>,
}

pub(super) type ReplySlot = mpsc::OwnedPermit<Outgoing>;
type MembershipReply = oneshot::Sender<Result<(), Membership>>;

struct Pending {
    since: Instant,
    when: When,
    slot: ReplySlot,
    answer: Answer,
}

/// The stream of the elected proposer, which is told of a higher term at once: an idle one sends few heartbeats.
#[derive(Default)]
struct Writer(Option<(Term, mpsc::WeakSender<Outgoing>)>);

impl Writer {
    fn send(&mut self, slot: ReplySlot, answer: Answer) {
        let term = answer.response.term;
        let deposed = self.0.take_if(|(elected, _)| *elected < term);
        if let Some(stream) = deposed.and_then(|(_, stream)| stream.upgrade())
            && !slot.same_channel_as_sender(&stream)
        {
            let mut notice = answer.clone();
            (notice.response.body, notice.reason) = (Body::Refused(Refusal::Term(term)), None);
            // If its queue is full, its next request is refused instead.
            let _ = stream.try_send(Outgoing::Answer(Box::new(notice)));
        }
        let is_elected = matches!(answer.response.body, Body::Applied { .. });
        let stream = slot.send(Outgoing::Answer(Box::new(answer)));
        if is_elected {
            self.0 = Some((term, stream.downgrade()));
        }
    }
}

pub(super) struct PendingReplies {
    writer: Writer,
    to_proposers: Vec<Pending>,
    to_controller: Vec<(When, MembershipReply)>,
    shards: Arc<Shards>,
    last_feedback: Option<Instant>,
    refusals: Counter,
    append_seconds: Histogram,
}

impl PendingReplies {
    pub(super) fn new(shards: Arc<Shards>, metrics: &Metrics) -> PendingReplies {
        PendingReplies {
            writer: Writer::default(),
            to_proposers: Vec::new(),
            to_controller: Vec::new(),
            shards,
            last_feedback: None,
            refusals: metrics.refusals.clone(),
            append_seconds: metrics.append_seconds.clone(),
        }
    }

    pub(super) fn push(
        &mut self,
        slot: ReplySlot,
        response: Response,
        when: When,
        state: &Durable,
        reason: Option<String>,
    ) {
        if let Body::Refused(refusal) = &response.body {
            tracing::debug!(%refusal, reason, "refused a proposer's request");
            self.refusals.inc();
        }
        let since = Instant::now();
        let feedback = matches!(response.body, Body::Appended { .. })
            && self
                .last_feedback
                .is_none_or(|at| since - at >= FEEDBACK_INTERVAL);
        if feedback {
            self.last_feedback = Some(since);
        }
        let answer = Answer {
            response,
            membership: state.membership.clone(),
            commit: state.commit,
            slowest: feedback.then(|| self.shards.slowest()).flatten(),
            reason,
        };
        self.to_proposers.push(Pending {
            since,
            when,
            slot,
            answer,
        });
    }

    pub(super) fn push_membership(&mut self, control_seq: u64, reply: MembershipReply) {
        self.to_controller.push((When::AfterControl(control_seq), reply));
    }

    pub(super) fn send_durable(&mut self, acceptor: &Acceptor) {
        for reply in self.to_proposers.extract_if(.., |r| acceptor.is_met(r.when)) {
            if matches!(reply.answer.response.body, Body::Appended { .. }) {
                self.append_seconds.observe(reply.since.elapsed().as_secs_f64());
            }
            self.writer.send(reply.slot, reply.answer);
        }
        for (_, reply) in self.to_controller.extract_if(.., |r| acceptor.is_met(r.0)) {
            let _ = reply.send(Ok(()));
        }
    }

    /// A weak sender keeps the queue of an ended stream allocated.
    pub(super) fn release_stream(&mut self) {
        self.writer.0.take_if(|(_, stream)| stream.strong_count() == 0);
    }

    /// Ends a stream at once: a status promises nothing.
    pub(super) fn reject(&self, slot: ReplySlot, status: Status) {
        self.refusals.inc();
        slot.send(Outgoing::End(status));
    }

    /// After a truncation, the flush that these replies wait for would be of other WAL.
    pub(super) fn drop_awaiting_flush(&mut self) {
        self.to_proposers.retain(|reply| !reply.when.waits_for_wal());
    }

    /// The awaited writes were lost. Proposers and the controller retry.
    pub(super) fn fail_all(&mut self, status: &Status) {
        for reply in self.to_proposers.drain(..) {
            reply.slot.send(Outgoing::End(status.clone()));
        }
        self.to_controller.clear();
    }
}
