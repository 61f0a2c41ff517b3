//! One run: virtual time, faults, and the delivery of messages.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_placement::{Command, plan};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};

use crate::clients::Clients;
use crate::leader::Leader;
use crate::log::Log;
use crate::network::{Link, Message, Network};
use crate::nodes::{self, Nodes};
use crate::proposers::{self, Commits};
use crate::{Mutant, checks};

const TICKS_PER_SECOND: u32 = 4;
const FAULT_SECONDS: u32 = 120;
const SETTLE_SECONDS: u32 = 300;
/// How long a deposed leader keeps acting after it has thawed.
const UNAWARE: Duration = Duration::from_secs(3);

pub struct World {
    random: StdRng,
    log: Log,
    network: Network,
    nodes: Nodes,
    clients: Clients,
    commits: Commits,
    /// By term. The last one leads.
    leaders: BTreeMap<u64, Leader>,
}

impl World {
    pub fn new(seed: u64, mutant: Option<Mutant>, trace: bool) -> World {
        let mut random = StdRng::seed_from_u64(seed);
        World {
            log: Log {
                mutant,
                trace,
                ..Log::default()
            },
            network: Network::new(StdRng::from_rng(&mut random), random.random_range(0.0..0.2)),
            nodes: Nodes::default(),
            clients: Clients::new(StdRng::from_rng(&mut random)),
            commits: Commits::new(),
            leaders: [(1, Leader::new(1, Duration::ZERO))].into(),
            random,
        }
    }

    pub fn run(mut self) -> Result<Vec<String>, String> {
        self.log.apply(Command::Initialize {
            cluster: "simulated".to_owned(),
        })?;
        for node in nodes::all() {
            self.log.apply(self.nodes.start(node))?;
        }
        let fault_rate = self.random.random_range(0.0..0.3);
        for _ in 0..FAULT_SECONDS {
            if self.random.random_bool(fault_rate) {
                self.inject_fault();
            }
            if let Some(command) = self.clients.request(&self.log, &mut self.nodes.store) {
                self.network.deliver(Message::Request(command), self.log.now);
            }
            self.second()?;
        }
        self.network.trouble = 0.0;
        self.network.down.clear();
        let mut planned = Vec::new();
        for second in 0..SETTLE_SECONDS {
            if second == SETTLE_SECONDS / 2 {
                self.abort_splits_with_stale_copies()?;
            }
            self.second()?;
            planned = plan(
                &self.log.state,
                &self.leaders.values().next_back().expect("a leader").observed,
            );
            if planned.is_empty() && self.network.is_idle() && self.leaders.len() == 1 {
                return checks::settled(&self.log.state, &self.nodes).map(|()| self.log.events);
            }
        }
        Err(format!("the cluster does not settle: {planned:?}"))
    }

    /// The one case that needs an operator: an owner in an aborted split stored its copy late, and a later split has adopted it.
    fn abort_splits_with_stale_copies(&mut self) -> Result<(), String> {
        for (tenant, found) in self.log.state.tenants.clone() {
            let copies = found
                .shards_to_be()
                .filter_map(|(shard, _)| self.nodes.store.get(&(tenant, shard)));
            let is_detached = |id| {
                found
                    .timelines
                    .get(id)
                    .is_some_and(|timeline| timeline.parent.is_none())
            };
            if copies
                .flatten()
                .any(|(id, copy)| copy.parent.is_some() && is_detached(id))
            {
                self.log.apply(Command::AbortSplit { tenant })?;
            }
        }
        Ok(())
    }

    fn inject_fault(&mut self) {
        let (now, node) = (
            self.log.now,
            nodes::all().choose(&mut self.random).expect("a node"),
        );
        let until = now + Duration::from_secs(self.random.random_range(0..30));
        match self.random.random_range(0..6) {
            0 => self.network.down.extend([(Link::To(node), until)]),
            1 => self.network.down.extend([(Link::From(node), until)]),
            2 => self
                .network
                .down
                .extend([(Link::To(node), until), (Link::From(node), until)]),
            3 => {
                self.log.record(&"restart", &node);
                self.network
                    .deliver(Message::Request(self.nodes.start(node)), now);
            }
            _ => {
                let (&term, leader) = self.leaders.iter_mut().next_back().expect("a leader");
                (leader.deposed, leader.frozen_until) = (Some(self.log.state.clone()), until);
                self.leaders.insert(term + 1, Leader::new(term + 1, now));
                self.log.record(&"election", &(term + 1));
            }
        }
    }

    fn second(&mut self) -> Result<(), String> {
        for _ in 0..TICKS_PER_SECOND {
            self.log.now += Duration::from_secs(1) / TICKS_PER_SECOND;
            let now = self.log.now;
            while let Some(message) = self.network.receive(now) {
                let events = self.log.events.len();
                self.deliver(message)?;
                if self.log.events.len() > events {
                    checks::safety(&self.log.state, &self.nodes, &self.commits)?;
                }
            }
            self.leaders
                .retain(|_, leader| leader.deposed.is_none() || now < leader.frozen_until + UNAWARE);
            for leader in self
                .leaders
                .values_mut()
                .filter(|leader| leader.frozen_until <= now)
            {
                leader.start_steps(&self.log, &mut self.network);
            }
        }
        let leader = self.leaders.values_mut().next_back().expect("a leader");
        leader.watch_nodes(&self.log, &mut self.network);
        proposers::commit(&mut self.commits, &self.log, &mut self.nodes, &mut self.network);
        Ok(())
    }

    fn deliver(&mut self, message: Message) -> Result<(), String> {
        let ((term, number), answer) = match message {
            Message::Request(command) => return self.log.apply(command).map(drop),
            Message::Call(id, call, token) => {
                let answer = self
                    .nodes
                    .execute(&call, token, self.random.random(), self.log.mutant);
                self.log.record(&call.action, &(id, call.node, &answer));
                self.network
                    .send(Link::From(call.node), Message::Answer(id, answer), self.log.now);
                return Ok(());
            }
            Message::Proposal((term, number), command) => {
                if let Some(leader) = self.leaders.get_mut(&term) {
                    let is_accepted = leader.deposed.is_none() && self.log.apply(command)?;
                    leader.proposed(number, is_accepted, self.log.now);
                }
                return Ok(());
            }
            Message::Answer(id, answer) => (id, Some(answer)),
            Message::Timeout(id) => (id, None),
        };
        if let Some(leader) = self.leaders.get_mut(&term) {
            leader.answered(number, answer, &self.log, &mut self.network);
        }
        Ok(())
    }
}
