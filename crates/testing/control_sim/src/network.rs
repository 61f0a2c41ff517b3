//! Messages in flight, and links that are down.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_controller_core::residents::Visit;
use lakebed_placement::entry::LogEntry;
use lakebed_placement::plan::PlacedShard;
use lakebed_placement::{Call, Command};
use lakebed_types::fence::FencingToken;
use lakebed_types::{NodeId, TenantId};
use rand::Rng;
use rand::rngs::StdRng;

use crate::agents::{Exchange, Process};
use crate::nodes::Answer;

/// A leader's term, and the number of one of its steps.
pub type StepId = (u64, u64);

pub enum Message {
    Call(StepId, Call, FencingToken),
    Answer(StepId, Answer),
    /// The leader gives up on a call.
    Timeout(StepId),
    /// A step's command reaches the log.
    Proposal(StepId, Command),
    /// A command of a client, a proposer or a repair, decided on an earlier state.
    Request(Command),
    /// As a request, with any kind of entry.
    Entry(Box<LogEntry>),
    Agent(Process, Exchange),
    /// A leader's request for a pageserver's shards.
    List(u64, Visit),
    Listing(u64, Visit, Vec<(TenantId, PlacedShard)>),
    Release(NodeId, TenantId, PlacedShard),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Link {
    To(NodeId),
    From(NodeId),
    /// Between the controllers and object storage.
    Store,
}

pub struct Network {
    random: StdRng,
    /// The share of messages that are lost or very late.
    pub trouble: f64,
    /// Until when.
    pub down: BTreeMap<Link, Duration>,
    queue: BTreeMap<(Duration, u64), Message>,
    sent: u64,
}

impl Network {
    pub fn new(random: StdRng, trouble: f64) -> Network {
        Network {
            random,
            trouble,
            down: BTreeMap::new(),
            queue: BTreeMap::new(),
            sent: 0,
        }
    }

    pub fn is_up(&self, link: Link, now: Duration) -> bool {
        self.down.get(&link).is_none_or(|until| *until <= now)
    }

    pub fn schedule(&mut self, message: Message, at: Duration) {
        self.sent += 1;
        self.queue.insert((at, self.sent), message);
    }

    /// Sends a message that is not lost.
    pub fn deliver(&mut self, message: Message, now: Duration) {
        let longest_ms = if self.random.random_bool(self.trouble) {
            5000
        } else {
            100
        };
        let delay = Duration::from_millis(self.random.random_range(0..longest_ms));
        self.schedule(message, now + delay);
    }

    pub fn send(&mut self, link: Link, message: Message, now: Duration) {
        if self.is_up(link, now) && !self.random.random_bool(self.trouble) {
            self.deliver(message, now);
        } else if self.down.get(&link) != Some(&Duration::MAX) && self.random.random_bool(0.7) {
            let delay = Duration::from_millis(self.random.random_range(0..60_000));
            self.schedule(message, now + delay);
        }
    }

    /// How often a request is sent: clients may ask a second controller.
    pub fn copies(&mut self) -> u32 {
        1 + u32::from(self.random.random_bool(self.trouble))
    }

    /// Commands end with the controllers that were to append them.
    pub fn drop_requests(&mut self) {
        self.queue
            .retain(|_, message| !matches!(message, Message::Request(_) | Message::Entry(_)));
    }

    pub fn receive(&mut self, now: Duration) -> Option<Message> {
        Some(
            self.queue
                .first_entry()
                .filter(|next| next.key().0 <= now)?
                .remove(),
        )
    }

    pub fn is_idle(&self) -> bool {
        self.queue.is_empty()
    }
}
