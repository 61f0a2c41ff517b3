//! Three real controllers around a model of Raft: one log, which only the present leader can extend.

use std::sync::Arc;
use std::time::Duration;

use lakebed_controller::ControllerConfig;
use lakebed_controller::raft_node::ProposeError;
use lakebed_controller::simulation::{LogRequest, Member, Service};
use lakebed_controller_core::standing::Standing;
use lakebed_placement::Outcome;
use lakebed_placement::entry::LogEntry;
use lakebed_placement::liveness::Timeouts;
use lakebed_placement::state::FORMAT;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::environment::STORE;
use crate::sickness::{Fault, LEADER};
use crate::site::{Site, site};
use crate::{Mutant, mutants, users};

const VOTERS: [u64; 3] = [1, 2, 3];
/// Short, so that a run sees nodes replaced.
pub const TIMEOUTS: Timeouts = Timeouts {
    down: Duration::from_secs(3),
    gone: Duration::from_secs(20),
    steady: Duration::from_secs(5),
};

struct Seat {
    member: Member,
    /// A deposed leader believes that it leads until this time.
    unaware_until: Option<Duration>,
    /// Its requests of that time, which reach no majority.
    unanswered: Vec<LogRequest>,
}

pub struct Group {
    pub config: ControllerConfig,
    pub term: u64,
    /// The log takes no request before this time.
    pub stalled_until: Duration,
    /// When the leader was last seen not to manage the cluster.
    pub active_since: Duration,
    /// The last three are the members. The others have lost their log.
    seats: Vec<Seat>,
    leader: usize,
}

impl Default for Group {
    fn default() -> Group {
        let mut config = ControllerConfig::new(1, "/nonexistent".into(), ([127, 0, 0, 1], 1).into());
        (config.store, config.default_shards) = (Some(STORE.to_owned()), 1);
        Group {
            config,
            term: 0,
            stalled_until: Duration::ZERO,
            active_since: Duration::ZERO,
            seats: Vec::new(),
            leader: 0,
        }
    }
}

impl Group {
    pub fn leader(&self) -> &Member {
        &self.seats[self.leader].member
    }

    pub fn is_active(&self) -> bool {
        matches!(self.leader().standing(), Standing::Active(_))
    }

    pub fn has_one_leader(&self) -> bool {
        self.seats.iter().all(|seat| seat.unaware_until.is_none())
    }

    /// Sets the format that each controller reports to the others. An old one stands for a rolling upgrade.
    pub fn announce(&self, format: u32) {
        for seat in &self.seats {
            VOTERS
                .iter()
                .for_each(|peer| seat.member.set_format(*peer, format));
        }
    }
}

/// Starts three controllers, which take over at the next election.
pub fn start() {
    for id in VOTERS {
        let (mut config, index) = site(|s| (s.group.config.clone(), s.group.seats.len()));
        config.node_id = id;
        // One is configured without a grace period.
        config.delete_grace_s *= u64::from(id != 3);
        let (sender, mut requests) = mpsc::unbounded_channel();
        let member = Member::start(config, sender).expect("a controller");
        site(|s| {
            s.group.seats.push(Seat {
                member,
                unaware_until: None,
                unanswered: Vec::new(),
            })
        });
        tokio::spawn(async move {
            let mut batch = Vec::new();
            while requests.recv_many(&mut batch, usize::MAX).await > 0 {
                sleep(site(|s| {
                    s.group.stalled_until.saturating_sub(s.log.now) + s.up_to(5) + Duration::from_millis(1)
                }))
                .await;
                batch
                    .drain(..)
                    .for_each(|request| site(|s| s.take(index, request)));
            }
        });
    }
    site(|s| s.group.announce(FORMAT));
}

impl Site {
    /// Replaces the leader, which finds out after this long.
    pub fn elect(&mut self, unaware_for: Duration) {
        let group = &mut self.group;
        group.seats[group.leader].unaware_until = Some(self.log.now + unaware_for);
        group.leader = group.seats.len() - VOTERS.len() + group.term as usize % VOTERS.len();
        (group.term, group.active_since) = (group.term + 1, self.log.now);
        let (leader, term) = (group.leader, group.term);
        self.log.record(&format_args!("Election"), &(term, unaware_for));
        self.inform(leader);
        self.inform_followers();
    }

    pub fn inform_followers(&mut self) {
        for index in 0..self.group.seats.len() {
            if self.group.seats[index]
                .unaware_until
                .is_some_and(|until| until <= self.log.now)
            {
                self.inform(index);
            }
        }
    }

    fn is_member(&self, index: usize) -> bool {
        index + VOTERS.len() >= self.group.seats.len()
    }

    /// A controller hears from the present leader.
    fn inform(&mut self, index: usize) {
        let (is_member, leader, term) = (self.is_member(index), self.group.leader, self.group.term);
        let seat = &mut self.group.seats[index];
        seat.unaware_until = None;
        if !is_member {
            return seat.member.stop();
        }
        seat.member.log.install(self.log.state.0.clone());
        seat.member.log.publish(|status| {
            (status.leader, status.in_charge) = (VOTERS[leader % VOTERS.len()], index == leader);
            (status.term, status.voters) = (term, VOTERS.into());
        });
        // Raft repeats reads, and a follower passes the barrier too.
        for request in seat
            .unanswered
            .extract_if(.., |it| matches!(it, LogRequest::Read(_)))
        {
            if let LogRequest::Read(answer) = request {
                let _ = answer.send(Ok(()));
            }
        }
    }

    /// The handlers of a controller that believes that it leads.
    pub fn any_leader(&mut self) -> Arc<Service> {
        let deposed = self
            .group
            .seats
            .iter()
            .position(|seat| seat.unaware_until.is_some());
        let rarity = if self.is(Mutant::DeposedLeaderAnswers) {
            3
        } else {
            12
        };
        let index = deposed
            .filter(|_| self.one_in(rarity))
            .inspect(|_| _ = self.disturb(Duration::ZERO));
        self.group.seats[index.unwrap_or(self.group.leader)]
            .member
            .service
            .clone()
    }

    fn take(&mut self, index: usize, request: LogRequest) {
        users::interrupt(self);
        let is_cut_off = |s: &Site| s.group.seats[index].unaware_until.is_some() || !s.is_member(index);
        let (leads, term) = (index == self.group.leader, self.group.term);
        let confirms_anybody = [
            Mutant::UnconfirmedLeader,
            Mutant::UnconfirmedRelease,
            Mutant::DeposedLeaderAnswers,
        ]
        .map(Some)
        .contains(&self.log.mutant);
        match request {
            LogRequest::Read(answer) if !is_cut_off(self) || confirms_anybody => drop(answer.send(Ok(()))),
            request if is_cut_off(self) => self.group.seats[index].unanswered.push(request),
            LogRequest::Propose(ref data, ..) if mutants::is_ignored(self, data) => {
                self.group.seats[index].unanswered.push(request)
            }
            LogRequest::Propose(_, Some(wanted), answer) if !leads || wanted != term => {
                drop(answer.send(Err(ProposeError::NoLeader)))
            }
            LogRequest::Propose(data, _, answer) if data.is_empty() => {
                drop(answer.send(Ok(Outcome::Unchanged)))
            }
            LogRequest::Propose(data, _, answer) => {
                let outcome = self.append(LogEntry::decode(&data).expect("a valid entry"));
                users::interrupt(self);
                // A leader may be deposed before it hears of its commit.
                match self.group.term != term && self.one_in(2) {
                    true => self.group.seats[index]
                        .unanswered
                        .push(LogRequest::Propose(data, None, answer)),
                    false => drop(answer.send(outcome.map_err(ProposeError::Rejected))),
                }
            }
            LogRequest::HandOver if leads => {
                self.sickness.faults.remove(&Fault::Outgoing(LEADER));
                self.elect(Duration::ZERO);
            }
            _ => {}
        }
        if !leads && !is_cut_off(self) {
            self.inform(index);
        }
    }
}
