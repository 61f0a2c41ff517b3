//! Links that delay messages, lose them or are down, and nodes that are slow.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use lakebed_types::NodeId;
use rand::Rng;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tonic::Status;

use crate::agents::{self, AGENTS};
use crate::grpc::{Call, Pending, Reply};
use crate::scale::lean;
use crate::site::{Site, site};
use crate::{Mutant, nodes, users};

/// Keep-alive ends a connection that has been silent for this long. What was sent may still arrive.
const KEEP_ALIVE_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Link {
    To(NodeId),
    From(NodeId),
    /// Between the controllers and object storage.
    Store,
}

#[derive(Default)]
pub struct Network {
    /// The share of messages that are lost or very late.
    pub trouble: f64,
    /// The probability of a fault at a moment at which it is most dangerous.
    pub ambushes: f64,
    /// Whether a new safekeeper and a member may fail just as the new one has caught up.
    pub disrupts_joins: bool,
    /// Until when.
    pub down: BTreeMap<Link, Duration>,
    /// When these agents froze with their computes. It lasts while their links are down.
    pub frozen: BTreeMap<NodeId, Duration>,
    /// The longest time in milliseconds that each of these takes for a request.
    pub slow: BTreeMap<NodeId, u64>,
    /// No message is late or lost after this time, so far.
    pub calm_from: Duration,
}

pub fn address(node: NodeId) -> String {
    format!("n{node}:1")
}

pub fn node(address: &str) -> Option<NodeId> {
    address
        .strip_prefix('n')?
        .strip_suffix(":1")?
        .parse()
        .ok()
        .map(NodeId)
}

impl Site {
    pub fn is_up(&self, link: Link) -> bool {
        self.network
            .down
            .get(&link)
            .is_none_or(|until| *until <= self.log.now)
    }

    pub fn has_trouble(&mut self) -> bool {
        self.random.random_bool(self.network.trouble)
    }

    pub fn disturb(&mut self, time: Duration) -> Duration {
        self.network.calm_from = self.network.calm_from.max(self.log.now + time);
        time
    }

    pub fn is_ambushed(&mut self) -> bool {
        self.random.random_bool(self.network.ambushes)
    }

    pub fn cut(&mut self, links: impl IntoIterator<Item = Link>, time: Duration) {
        let until = self.log.now + self.disturb(time);
        self.network
            .down
            .extend(links.into_iter().map(|link| (link, until)));
    }

    pub fn long_delay(&mut self) -> Duration {
        let longest = if self.one_in(2) { 5000 } else { 45_000 };
        let delay = self.up_to(longest);
        self.disturb(delay)
    }

    /// The time that a message or a step takes.
    pub fn delay(&mut self) -> Duration {
        if self.has_trouble() {
            self.long_delay()
        } else {
            self.up_to(30)
        }
    }

    /// How much longer a node takes because it is overloaded.
    pub fn slowness(&mut self, node: NodeId) -> Duration {
        self.network
            .slow
            .get(&node)
            .copied()
            .map(|longest| self.up_to(longest))
            .unwrap_or_default()
    }

    /// `None` if the message is lost.
    fn transit(&mut self, link: Link) -> Option<Duration> {
        if self.is_up(link) && !self.has_trouble() {
            return Some(self.up_to(30));
        }
        let delay = self.long_delay();
        (self.network.down.get(&link) != Some(&Duration::MAX) && !self.one_in(3)).then_some(delay)
    }
}

/// Runs `work` at the far end, to its end. Returns whether the response came back.
async fn exchange(there: Link, back: Link, work: BoxFuture<'static, ()>) -> bool {
    let is_in_time = |delay: &Duration| *delay <= Duration::from_millis(KEEP_ALIVE_MS);
    if let Some(delay) = site(|s| s.transit(there)) {
        let arrival = tokio::spawn(sleep(delay).then(|()| work));
        if is_in_time(&delay)
            && arrival.await.is_ok()
            && let Some(delay) = site(|s| s.transit(back)).filter(is_in_time)
        {
            sleep(delay).await;
            return true;
        }
    }
    sleep(site(|s| s.up_to(KEEP_ALIVE_MS))).await;
    false
}

async fn round_trip<T: Send + 'static>(there: Link, back: Link, work: BoxFuture<'static, T>) -> Option<T> {
    let (sender, result) = oneshot::channel();
    exchange(there, back, work.map(|value| drop(sender.send(value))).boxed())
        .await
        .then_some(())?;
    result.await.ok()
}

/// A node's call to the controllers.
pub async fn from<T: Send + 'static>(node: NodeId, call: Pending<T>) -> Result<T, Status> {
    let result = round_trip(Link::From(node), Link::To(node), call).await;
    result.unwrap_or_else(|| Err(Status::unavailable("no controller responds")))
}

/// A controller's call to a node. `None` if the connection breaks.
pub async fn to(node: NodeId, call: Call) -> Option<Result<Reply, Status>> {
    if site(|s| s.lean.is_some()) {
        return Some(lean::call(node, call).await);
    }
    let is_held = site(|s| {
        users::interrupt(s);
        let is_critical = ["DeleteTimeline", "ListShards"].contains(&call.method.as_str());
        if is_critical && s.group.has_one_leader() && s.is_ambushed() {
            s.elect(Duration::from_secs(25));
        }
        is_critical && s.is_ambushed()
    });
    let execute = async move {
        sleep(site(|s| s.slowness(node))).await;
        let result = match AGENTS.contains(&node) {
            true => agents::execute(node, &call).await?,
            false => nodes::execute(node, &call).await,
        };
        let error = result.as_ref().err().map(Status::message);
        site(|s| s.log.record(&format_args!("{}", call.method), &(node, error)));
        Some(result)
    };
    let result = if is_held {
        tokio::spawn(sleep(site(Site::long_delay)).then(|()| execute));
        None
    } else {
        round_trip(Link::To(node), Link::From(node), execute.boxed())
            .await
            .flatten()
    };
    match result {
        None if site(|s| s.is(Mutant::TokenOutlivesTimeout)) => Some(Err(Status::internal("refused"))),
        result => result,
    }
}
