//! One run: virtual time, faults, and the delivery of messages.

use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_controller_core::standing::Standing;
use lakebed_placement::endpoint::EndpointChange;
use lakebed_placement::entry::{LogEntry, UpgradeStep};
use lakebed_placement::records::RecordChange;
use lakebed_placement::replicated::TableChange;
use lakebed_placement::takeovers::TakeoverChange;
use lakebed_placement::{Change, Command, Outcome, TimelineState, plan};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};

use crate::agents::{AGENTS, Agents};
use crate::clients::Clients;
use crate::leader::Leader;
use crate::log::{Contents, Log};
use crate::network::{Link, Message, Network};
use crate::nodes::{self, Answer, Nodes};
use crate::proposers::{self, Commits};
use crate::rules::{Checked, Rule};
use crate::sickness::Sickness;
use crate::{Mutant, checks, recovery};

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
    agents: Agents,
    sickness: Sickness,
    /// A copy of the controllers' directories.
    snapshot: Contents,
    /// A recovery has lost changes, so nodes may keep what the state does not know.
    has_leftovers: bool,
    clients: Clients,
    commits: Commits,
    stored: checks::Stored,
    /// By term. The last one leads.
    leaders: BTreeMap<u64, Leader>,
}

fn current(leaders: &mut BTreeMap<u64, Leader>) -> &mut Leader {
    leaders.values_mut().next_back().expect("a leader")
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
            agents: Agents::new(),
            sickness: Sickness::default(),
            snapshot: Contents::default(),
            has_leftovers: false,
            commits: Commits::new(),
            stored: checks::Stored::new(),
            leaders: [(1, Leader::new(1, Duration::ZERO))].into(),
            random,
        }
    }

    fn form(&mut self) -> Checked {
        self.log.apply(Command::Initialize {
            cluster: "simulated".to_owned(),
        })?;
        for node in nodes::all() {
            self.nodes.start(node);
            self.log.apply(self.nodes.registration(node))?;
        }
        self.log.backup = self.log.state.clone();
        Ok(())
    }

    pub fn run(mut self) -> Checked<Vec<String>> {
        self.form()?;
        let formats = [
            self.log.records(RecordChange::Begin),
            self.log.tables(TableChange::Begin),
        ];
        for entry in formats.into_iter().take(self.random.random_range(0..4)) {
            self.log.append(entry)?;
        }
        let fault_rate = self.random.random_range(0.0..0.3);
        for _ in 0..FAULT_SECONDS {
            if self.random.random_bool(fault_rate) {
                self.inject_fault()?;
            }
            if self.random.random_bool(fault_rate / 3.0) {
                self.sickness.inject(&mut self.random, self.log.now);
            }
            self.agents.use_endpoint(&self.log.state, &mut self.random);
            if self.log.lost.is_none()
                && let Some(entry) = self.clients.request(&self.log, &mut self.nodes.store)
            {
                self.network.deliver(Message::Entry(entry.into()), self.log.now);
            }
            self.second()?;
        }
        self.log.check_snapshot()?;
        self.network.trouble = 0.0;
        self.network.down.clear();
        self.sickness.faults.clear();
        self.agents.by_hand = None;
        let mut planned = Vec::new();
        for _ in 0..SETTLE_SECONDS {
            self.second()?;
            self.abort_imports()?;
            planned = plan(
                &self.log.state,
                &current(&mut self.leaders).work.observed.borrow(),
            );
            let is_calm = self.network.is_idle()
                && self.leaders.len() == 1
                && self.log.lost.is_none()
                && self.leaders.values().all(|leader| leader.is_active(&self.log));
            if planned.is_empty() && is_calm && self.agents.have_settled(&self.log.state) {
                return checks::settled(&self.log.state, &self.nodes, self.has_leftovers)
                    .map(|()| self.log.events);
            }
        }
        Rule::ClusterSettles.broken(format!("the cluster does not settle: {planned:?}"))
    }

    /// An abandoned import would expire only after an hour.
    fn abort_imports(&mut self) -> Checked {
        let mut aborts = Vec::new();
        for (&tenant, found) in self.log.state.tenants.iter().filter(|_| self.log.lost.is_none()) {
            let importing = found
                .timelines
                .iter()
                .filter(|(_, found)| found.state == TimelineState::Importing);
            for (&timeline, _) in importing {
                let (branch, protected) = (found.name_of(timeline).cloned(), false);
                aborts.push(
                    self.log.stamp(
                        Change::Protect {
                            tenant,
                            branch,
                            protected,
                        }
                        .into(),
                    ),
                );
                aborts.push(LogEntry::Upgrade {
                    at_unix_micros: 0,
                    tenant,
                    timeline,
                    step: UpgradeStep::Abort,
                });
            }
        }
        aborts
            .into_iter()
            .try_for_each(|entry| self.log.append(entry).map(drop))
    }

    fn inject_fault(&mut self) -> Checked {
        let node = nodes::all()
            .chain(AGENTS)
            .choose(&mut self.random)
            .expect("a node");
        let until = self.log.now + Duration::from_secs(self.random.random_range(0..30));
        let down = &mut self.network.down;
        match self.random.random_range(0..10) {
            0 => down.extend([(Link::To(node), until)]),
            // Outdated controllers that hear from neither the store nor a node cannot know what they are.
            1 | 2 if self.log.lost.is_some() => {}
            1 => down.extend([(Link::From(node), until)]),
            // Like a frozen process: most of its messages arrive later.
            2 => down.extend([(Link::To(node), until), (Link::From(node), until)]),
            3 => down.extend([(Link::Store, until)]),
            4 | 5 if AGENTS.contains(&node) => {
                self.agents
                    .restart(node, &mut self.random, &self.log, &mut self.network)
            }
            4 => {
                self.log.record(&"restart", &node);
                self.nodes.start(node);
            }
            5..8 => self.elect(until),
            _ if self.log.lost.is_some() => {}
            8 if self.random.random() => current(&mut self.leaders).frozen_until = until,
            8 => self.snapshot = self.log.state.clone(),
            _ => self.lose_log(until)?,
        }
        Ok(())
    }

    /// Replaces the leader, which thaws at `until`.
    fn elect(&mut self, until: Duration) {
        let (&term, leader) = self.leaders.iter_mut().next_back().expect("a leader");
        (leader.deposed, leader.frozen_until) = (Some(self.log.state.clone()), until);
        self.leaders.insert(term + 1, Leader::new(term + 1, self.log.now));
        self.log.record(&"election", &(term + 1));
    }

    /// New controllers start from an old copy or from nothing, provided that both the store and a node can tell them so.
    fn lose_log(&mut self, until: Duration) -> Checked {
        let (copy, backup) = (self.snapshot.version(), &self.log.backup);
        let is_witness = |node: &_| {
            let knows_better = match copy {
                Some(_) => copy < self.nodes.seen.get(node),
                None => self
                    .log
                    .state
                    .tenants
                    .values()
                    .flat_map(|tenant| tenant.timelines.values())
                    .any(|found| {
                        found.state == TimelineState::Active
                            && found.created_on.contains(node)
                            && !found.leaving.contains(node)
                    }),
            };
            knows_better && self.network.is_up(Link::From(*node), self.log.now)
        };
        if copy >= backup.version()
            || backup.tenants.is_empty()
            || !nodes::all().any(|node| is_witness(&node))
        {
            return Ok(());
        }
        self.has_leftovers |= backup.version() != self.log.state.version();
        self.elect(until);
        self.network.drop_requests();
        self.log.record(
            &"loss",
            &(
                self.log.backup.version().cloned(),
                self.log.state.version().cloned(),
            ),
        );
        self.agents.primaries.lost_at = self.log.events.len();
        self.log.lost = Some(std::mem::replace(
            &mut self.log.state,
            std::mem::take(&mut self.snapshot),
        ));
        self.log
            .apply(Command::Initialize {
                cluster: "new".to_owned(),
            })
            .map(drop)
    }

    fn second(&mut self) -> Checked {
        self.agents
            .second(current(&mut self.leaders), &self.log, &mut self.network)?;
        for leader in self
            .leaders
            .values_mut()
            .filter(|leader| leader.is_active(&self.log))
        {
            leader.visit_pageservers(&self.log, &mut self.network);
        }
        for _ in 0..TICKS_PER_SECOND {
            self.tick()?;
        }
        let leader = current(&mut self.leaders);
        if leader.is_active(&self.log) {
            self.sickness
                .second(&mut leader.core, &self.network, self.log.now);
        }
        if leader.frozen_until <= self.log.now {
            leader.second(&self.log, &mut self.nodes, &mut self.network);
        }
        if matches!(leader.standing, Standing::NeedsRecovery(_))
            && self.network.is_up(Link::Store, self.log.now)
            && let Some(command) = recovery::attempt(leader, &self.log, &self.nodes, &self.network)
        {
            self.network.drop_requests();
            self.log.apply(command)?;
            // The client of an import has gone, whether it had finished or not.
            for (tenant, _) in self
                .log
                .state
                .tenants
                .clone()
                .into_iter()
                .filter(|(_, found)| found.cluster.is_none())
            {
                self.log.apply(Command::DeleteTenant { tenant })?;
            }
            (self.log.lost, self.log.backup) = (None, self.log.state.clone());
            leader.recovered();
            checks::safety(&self.log.state, &self.nodes, &self.commits, &mut self.stored)?;
        }
        proposers::commit(&mut self.commits, &self.log, &mut self.nodes, &mut self.network);
        Ok(())
    }

    fn tick(&mut self) -> Checked {
        self.log.now += Duration::from_secs(1) / TICKS_PER_SECOND;
        let (now, leader) = (self.log.now, current(&mut self.leaders));
        if leader.frozen_until <= now {
            leader.judge(&self.log, &self.network);
        }
        checks::standing(&leader.standing, self.log.lost.is_some())?;
        let can_back_up = leader.is_active(&self.log) && self.network.is_up(Link::Store, now);
        while let Some(message) = self.network.receive(now) {
            let events = self.log.events.len();
            self.deliver(message)?;
            if self.log.events.len() > events {
                checks::safety(self.log.truth(), &self.nodes, &self.commits, &mut self.stored)?;
            }
        }
        if can_back_up
            && self.log.backup.version() != self.log.state.version()
            && self.random.random_ratio(3, 4)
        {
            self.log.backup = self.log.state.clone();
        }
        self.leaders
            .retain(|_, leader| leader.deposed.is_none() || now < leader.frozen_until + UNAWARE);
        for leader in self
            .leaders
            .values_mut()
            .filter(|leader| leader.is_active(&self.log))
        {
            leader.start_steps(&self.log, &mut self.network);
        }
        Ok(())
    }

    fn deliver(&mut self, message: Message) -> Checked {
        let ((term, number), answer) = match message {
            Message::Request(_) | Message::Entry(_) if self.log.lost.is_some() => return Ok(()),
            Message::Entry(entry) => return self.log.append(*entry).map(drop),
            Message::Request(Command::Change(Change::Endpoint(change)))
                if self.log.state.0.tables().is_enabled() =>
            {
                let Some(takeover) = TakeoverChange::of(&change) else {
                    return self.log.apply(change.into()).map(drop);
                };
                let outcome = self
                    .log
                    .commit(&self.log.tables(TableChange::Takeover(takeover)))?;
                if let (Ok(Outcome::Applied), EndpointChange::Assign { name, .. }) = (outcome, change) {
                    self.agents.primaries.taken_over(name.as_str(), &self.log);
                }
                return Ok(());
            }
            Message::Request(command) => return self.log.apply(command).map(drop),
            Message::Agent(process, exchange) => {
                let leader = match self.log.mutant {
                    Some(Mutant::DeposedLeaderAnswers) => self
                        .leaders
                        .values_mut()
                        .choose(&mut self.random)
                        .expect("a leader"),
                    _ => current(&mut self.leaders),
                };
                return self
                    .agents
                    .deliver(process, exchange, leader, &mut self.log, &mut self.network);
            }
            Message::List(term, visit) => {
                let shards = self.nodes.pageservers[&visit.node].list();
                self.network.send(
                    Link::From(visit.node),
                    Message::Listing(term, visit, shards),
                    self.log.now,
                );
                return Ok(());
            }
            Message::Listing(term, visit, shards) => {
                if let Some(leader) = self.leaders.get_mut(&term) {
                    leader.listed(visit, shards, &self.log, &mut self.network);
                }
                return Ok(());
            }
            Message::Release(node, tenant, held) => {
                self.log.record(&format_args!("Release"), &(node, held));
                self.nodes
                    .pageservers
                    .get_mut(&node)
                    .expect("a node")
                    .release(tenant, &held);
                return checks::release(self.log.truth(), node, tenant, held);
            }
            Message::Call(id, call, token) => {
                checks::deletion(&self.log.backup, &call)?;
                let answer = self.nodes.execute(
                    &call,
                    &self.log.state,
                    token,
                    self.random.random(),
                    self.log.mutant,
                );
                self.log.record(&call.action, &(id, call.node, &answer));
                self.network
                    .send(Link::From(call.node), Message::Answer(id, answer), self.log.now);
                return Ok(());
            }
            Message::Proposal(id, command) => {
                let leads = self
                    .leaders
                    .get(&id.0)
                    .is_some_and(|leader| leader.deposed.is_none());
                match leads && self.log.apply(command)? {
                    true => (id, Some(Answer::Done(Vec::new()))),
                    false => (id, Some(Answer::Failed)),
                }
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

#[cfg(test)]
mod capacity;
#[cfg(test)]
mod sick_nodes;
