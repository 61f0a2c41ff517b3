//! The contents of timelines, and their writers. The quorum protocol has its own simulation, so a round is atomic here.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use lakebed_placement::{State, Timeline, TimelineState};
use lakebed_proto::{convert, v1};
use lakebed_types::{Lsn, NodeId, TenantId, TimelineId};
use rand::seq::IteratorRandom;
use tokio::time::sleep;
use tonic::Status;

use crate::network::Link;
use crate::site::{Site, site};
use crate::{Mutant, clients, followers};

/// A page of WAL, so that no commit ends near a page's header.
const COMMIT_BYTES: u64 = 8192;
/// The row that a major upgrade adds.
pub const UPGRADED: u64 = u64::MAX;
pub const ANY_TERM: RangeInclusive<u64> = 1..=u64::MAX;

/// The end of this many commits of a new cluster.
pub fn lsn(commits: usize) -> Lsn {
    Lsn(0x100_0100 + commits as u64 * COMMIT_BYTES)
}

/// A proposer that has won a term. It disconnects when it is dropped.
#[derive(Debug)]
pub struct Writer {
    pub timeline: TimelineId,
    pub term: u64,
    pub start: Lsn,
    connection: Arc<()>,
}

#[derive(Debug)]
pub struct Data {
    pub tenant: TenantId,
    pub start: Lsn,
    /// Each commit adds one. Those of the ancestors come first.
    pub rows: Vec<u64>,
    /// The times of its own commits.
    pub times: Vec<i64>,
    /// Its pages after this are deleted.
    pub trimmed_at: Lsn,
    pub configuration: v1::BranchConfiguration,
    pub activations: u64,
    pub password: u64,
    pub has_copied_password: bool,
    pub term: u64,
    /// The safekeepers do not see a frozen writer.
    pub is_frozen: bool,
    /// Slow safekeepers see one that has left until this time.
    pub seen_until: Duration,
    connection: Weak<()>,
}

impl Data {
    pub fn after(&self, commits: usize) -> Lsn {
        Lsn(self.start.0 + commits as u64 * COMMIT_BYTES)
    }

    pub fn head(&self) -> Lsn {
        self.after(self.times.len())
    }

    pub fn commits_up_to(&self, lsn: Lsn) -> usize {
        self.times
            .len()
            .min((lsn.0.saturating_sub(self.start.0) / COMMIT_BYTES) as usize)
    }

    pub fn commits_by(&self, time: i64) -> usize {
        self.times.partition_point(|own| *own <= time)
    }

    pub fn rows_at(&self, lsn: Lsn) -> &[u64] {
        &self.rows[..self.rows.len() - self.times.len() + self.commits_up_to(lsn)]
    }

    pub fn is_connected(&self) -> bool {
        self.connection.strong_count() > 0 && !self.is_frozen
    }

    /// Whether Postgres runs in the present term, frozen or not.
    pub fn can_commit(&self) -> bool {
        self.connection.strong_count() > 0 && self.configuration.term == self.term
    }

    pub fn writer(&self, timeline: TimelineId) -> Writer {
        Writer {
            timeline,
            term: self.term,
            start: self.head(),
            connection: Arc::default(),
        }
    }
}

#[derive(Default)]
pub struct Timelines {
    pub all: BTreeMap<TimelineId, Data>,
    /// The rows of copies that are being imported.
    pub imports: BTreeMap<TimelineId, Vec<u64>>,
}

impl std::ops::Index<TimelineId> for Timelines {
    type Output = Data;

    fn index(&self, timeline: TimelineId) -> &Data {
        &self.all[&timeline]
    }
}

impl std::ops::IndexMut<TimelineId> for Timelines {
    fn index_mut(&mut self, timeline: TimelineId) -> &mut Data {
        self.all.get_mut(&timeline).expect("a created timeline")
    }
}

impl Timelines {
    pub fn has_fenced(&self, writer: &Writer) -> bool {
        self[writer.timeline].term != writer.term
    }

    /// Gives the new timelines of a state their contents.
    pub fn create(&mut self, state: &State) {
        for (&tenant, found) in &state.tenants {
            for (&id, new) in &found.timelines {
                if new.state != TimelineState::Creating || self.all.contains_key(&id) {
                    continue;
                }
                let (parent, fork) = (
                    new.parent.and_then(|parent| self.all.get(&parent)),
                    state.branch_lsn(id, new),
                );
                let upgraded = parent.filter(|_| fork < new.start_lsn);
                let inherited = parent
                    .into_iter()
                    .flat_map(|it| it.rows_at(fork))
                    .copied()
                    .chain(upgraded.map(|_| UPGRADED));
                let data = Data {
                    tenant,
                    start: new.start_lsn,
                    rows: self.imports.remove(&id).unwrap_or_else(|| inherited.collect()),
                    times: Vec::new(),
                    trimmed_at: Lsn::MAX,
                    configuration: message!(BranchConfiguration {
                        branched: parent.is_some()
                    }),
                    activations: 0,
                    password: upgraded.map_or(0, |it| it.password),
                    has_copied_password: false,
                    term: 0,
                    is_frozen: false,
                    seen_until: Duration::ZERO,
                    connection: Weak::new(),
                };
                self.all.insert(id, data);
            }
        }
    }
}

/// Wins the next term, if that is among `terms`.
pub async fn elect(timeline: TimelineId, terms: RangeInclusive<u64>) -> Result<Writer, Status> {
    sleep(site(|s| s.up_to(30))).await;
    site(|s| {
        s.replicate(timeline)
            .ok_or_else(|| Status::unavailable("there is no quorum"))?;
        let term = (s.timelines[timeline].term + 1).max(*terms.start());
        if !terms.contains(&term) {
            return Err(Status::aborted("a later writer was elected"));
        }
        s.check(followers::check_election(s, timeline, *terms.start()));
        s.trace(format_args!("term {term} of {timeline}"));
        let data = &mut s.timelines[timeline];
        (data.term, data.is_frozen, data.seen_until) = (term, false, Duration::ZERO);
        let writer = data.writer(timeline);
        data.connection = Arc::downgrade(&writer.connection);
        s.replicate(timeline);
        Ok(writer)
    })
}

impl Site {
    pub fn timeline(&self, id: TimelineId) -> Option<&Timeline> {
        self.log
            .truth()
            .tenants
            .get(&self.timelines.all.get(&id)?.tenant)?
            .timelines
            .get(&id)
    }

    /// Updates the safekeepers that a proposer reaches, and returns them. `None` if they are no quorum.
    fn replicate(&mut self, id: TimelineId) -> Option<BTreeSet<NodeId>> {
        let found = self
            .timeline(id)
            .filter(|found| found.state == TimelineState::Active)?;
        let (members, mut reached) = (found.safekeepers.clone(), found.keepers());
        reached.retain(|node| {
            let replica = self.nodes.safekeepers[node].0.get(&id);
            self.is_up(Link::To(*node))
                && replica.is_some_and(|it| it.members.generation <= members.generation)
        });
        members.is_quorum(|node| reached.contains(&node)).then_some(())?;
        for node in &reached {
            let replica = self.nodes.safekeepers.get_mut(node)?.0.get_mut(&id)?;
            if replica.members.generation < members.generation {
                replica.members = members.clone();
            }
            (replica.term, replica.commits) = (self.timelines[id].term, self.timelines[id].times.len());
        }
        Some(reached)
    }

    /// Returns whether a quorum has taken the row.
    pub fn commit(&mut self, id: TimelineId, row: u64) -> bool {
        if self.replicate(id).is_none() {
            return false;
        }
        self.timelines[id].rows.push(row);
        self.timelines[id].times.push(self.log.unix_micros());
        self.replicate(id).is_some()
    }

    /// Each proposer reports the progress of a change of its safekeepers. The tenants of raw commands always have one, which commits.
    pub fn run_proposers(&mut self) {
        let written = self
            .timelines
            .all
            .iter()
            .filter(|(_, it)| it.is_connected() || clients::owns(it.tenant));
        for (id, tenant) in Vec::from_iter(written.map(|(id, it)| (*id, it.tenant))) {
            if clients::owns(tenant) {
                self.commit(id, 0);
            }
            let reached = self
                .replicate(id)
                .or(self.is(Mutant::SettlesWithoutQuorum).then(BTreeSet::new));
            let (Some(reached), Some(found)) = (reached, self.timeline(id)) else {
                continue;
            };
            let name = convert::timeline_ref(tenant, id);
            let report = match &found.joining {
                Some(joining) if found.learners().is_subset(&reached) => rpc!(
                    report_caught_up,
                    ReportCaughtUpRequest {
                        timeline: name,
                        attempt: joining.attempt
                    }
                )
                .map(drop)
                .boxed(),
                None if found.is_changing() => rpc!(
                    report_settled,
                    ReportSettledRequest {
                        timeline: name,
                        generation: found.safekeepers.generation.0
                    }
                )
                .map(drop)
                .boxed(),
                _ => continue,
            };
            let mut victims = found.learners();
            let has_caught_up = victims.is_subset(&reached) && !victims.is_empty();
            let members = &found.keepers() - &victims;
            tokio::spawn(sleep(self.delay()).then(|()| report));
            if self.network.disrupts_joins && has_caught_up && clients::owns(tenant) {
                victims.extend(members.into_iter().choose(&mut self.random));
                self.cut(victims.into_iter().map(Link::To), Duration::from_secs(4));
                self.commit(id, 0);
            }
        }
    }
}
