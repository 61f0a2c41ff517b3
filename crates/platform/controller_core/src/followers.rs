//! Which agent runs the feed of a [follower](lakebed_placement::followers), and what its reports lead to.

pub mod info;
pub mod rehearsal;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lakebed_placement::followers::{Edit, Follower, FollowerChange, Followers, Stage};
use lakebed_placement::liveness::{Heartbeat, Timeouts};
use lakebed_placement::replicated::Tables;
use lakebed_placement::takeovers::Assignment;
use lakebed_placement::{Name, State};
use lakebed_proto::v1::{self, FeedTask};
use lakebed_types::{Lsn, TimelineId};
use tonic::Status;

use crate::Leader;
use crate::health::Process;
use crate::peers::{MEMORY, Peers};
use crate::platforms::{cannot_run, differ};

/// Their orders fit in one message.
const MAX_FEEDS_PER_AGENT: usize = 64;
/// The most agents that check one source.
const MAX_CHECKS: usize = 4;

/// What a leader has heard about feeds.
pub struct Feeds {
    /// The agents that ask for feeds. Those of earlier releases do not.
    pub(crate) peers: Peers<Name, ()>,
    /// By follower, with their times of arrival.
    reports: BTreeMap<u64, (Duration, v1::FeedReport)>,
    /// Why the leader's last work for a follower failed.
    failures: BTreeMap<u64, String>,
    /// The agent whose host passed the check of each source, and when. The check precedes the row.
    checked_by: BTreeMap<u64, (Duration, Name)>,
    /// The last agent that was given each feed, also after its epoch has ended.
    fed_by: BTreeMap<u64, Name>,
    /// The agents of release 0.3.0, which cannot run a feed that has a scope.
    pub without_scopes: BTreeSet<Name>,
    /// By follower, during a promotion.
    pub rehearsals: BTreeMap<u64, rehearsal::Rehearsal>,
}

impl Feeds {
    pub(crate) fn new(timeouts: Timeouts) -> Feeds {
        Feeds {
            peers: Peers::new(timeouts),
            reports: BTreeMap::new(),
            failures: BTreeMap::new(),
            checked_by: BTreeMap::new(),
            fed_by: BTreeMap::new(),
            without_scopes: BTreeSet::new(),
            rehearsals: BTreeMap::new(),
        }
    }

    /// The last report of the present epoch, and its age.
    fn report(&self, row: &Follower) -> Option<(Duration, &v1::FeedReport)> {
        let (at, report) = self.reports.get(&row.id)?;
        (report.epoch == row.epoch).then(|| (self.peers.now() - *at, report))
    }

    /// Records that an agent has all that a follower's source needs.
    pub fn passed_check(&mut self, follower: u64, agent: Name) {
        self.checked_by.insert(follower, (self.peers.now(), agent));
    }

    /// Records the result of [`Work`], for people.
    pub fn finished(&mut self, follower: u64, failure: Option<&Status>) {
        match failure {
            Some(status) => self.failures.insert(follower, info::line(status.message())),
            None => self.failures.remove(&follower),
        };
    }
}

/// What the leader does for one follower.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Work {
    /// Proposes this.
    Propose(FollowerChange),
    /// Proposes [`Edit::Consistent`] with the head of this copy.
    MarkConsistent(TimelineId),
    /// Runs a rewind to this LSN.
    Rewind(Lsn),
    /// Runs the operation that gives this copy the branch's name.
    Switch(TimelineId),
    /// Has an agent drop the slot, and proposes [`Edit::CleanedUp`].
    CleanUp,
}

/// What a follower's feed does, if it needs one.
pub fn task(row: &Follower) -> Option<FeedTask> {
    match row.stage {
        _ if row.broken.is_some() => None,
        Stage::Copying | Stage::Refreshing => Some(FeedTask::Copy),
        Stage::Following if !row.options.only_copies() => Some(FeedTask::Follow),
        Stage::Promoted => Some(FeedTask::Watch),
        _ => None,
    }
}

/// Whether its feed is to run now.
pub fn is_fed(tables: &Tables, row: &Follower) -> bool {
    task(row).is_some()
        && !tables
            .operations()
            .of_follower(row.id)
            .is_some_and(|own| own.stops_feed())
}

/// Takes an agent's reports, and returns the followers that it is to feed. The leader must have confirmed that `tables` is current.
pub fn sync<'a>(
    core: &mut Leader,
    tables: &'a Tables,
    agent: &Name,
    reports: Vec<v1::FeedReport>,
) -> Vec<&'a Follower> {
    let (feeds, is_own) = (&mut core.feeds, |row: &Follower| {
        row.agent.as_ref() == Some(agent)
    });
    if core.agents.address(agent).is_some() {
        feeds.peers.record(agent.clone(), (), Heartbeat::default());
    }
    for report in reports {
        if tables
            .followers()
            .get(report.id)
            .is_some_and(|row| is_own(row) && row.epoch == report.epoch)
        {
            feeds
                .reports
                .insert(report.id, (feeds.peers.now(), info::bounded(report)));
        }
    }
    let own: Vec<_> = tables
        .followers()
        .all()
        .filter(|row| is_own(row) && is_fed(tables, row))
        .collect();
    feeds.fed_by.extend(own.iter().map(|row| (row.id, agent.clone())));
    own
}

/// Whether a writer that resolves a timeline is its feed. Any other writer of a follower is refused.
pub fn admit_writer(
    tables: &Tables,
    timeline: TimelineId,
    assignment: Option<&Assignment>,
) -> Result<bool, Status> {
    let Some(row) = tables.followers().reserving(timeline) else {
        return Ok(false);
    };
    let feed = row
        .agent
        .as_ref()
        .map(|agent| Assignment::new(row.id, row.epoch, agent.as_str()));
    if feed.is_some() && feed.as_ref() == assignment && row.written() == timeline && is_fed(tables, row) {
        return Ok(true);
    }
    // Computes retry after other codes, and one that waits could then take the promoted branch.
    Err(Status::invalid_argument(format!(
        "branch {0}/{1} follows another server, so nothing else may write to it; create a branch of it, or run `lakebed follow promote {0}/{1}`",
        row.tenant_name, row.branch.name
    )))
}

fn is_unwanted(core: &Leader, agent: &Name) -> bool {
    core.agents.drains.contains(agent) || core.health.finding(&Process::Agent(agent.clone())).is_some()
}

fn loads(followers: &Followers) -> BTreeMap<Name, usize> {
    let mut loads = BTreeMap::new();
    for agent in followers.all().filter_map(|row| row.agent.clone()) {
        *loads.entry(agent).or_default() += 1;
    }
    loads
}

/// The live agents that ask for feeds, with their loads. The most available comes first.
fn candidates<'a>(core: &'a Leader, loads: &BTreeMap<Name, usize>) -> Vec<(&'a Name, usize)> {
    let peers = &core.feeds.peers;
    let mut all: Vec<_> = peers
        .iter()
        .filter(|(agent, ())| peers.is_fresh(agent) && core.agents.address(agent).is_some())
        .map(|(agent, ())| (agent, loads.get(agent).copied().unwrap_or(0)))
        .collect();
    all.sort_by_cached_key(|(agent, load)| {
        (
            is_unwanted(core, agent),
            core.feeds.without_scopes.contains(*agent),
            *load,
        )
    });
    all
}

/// One agent of each platform, for a step that any can take. The one that last had the feed comes first, because it can stop
/// that feed, which may still hold the slot.
pub fn step_agents(core: &Leader, followers: &Followers, follower: u64) -> Vec<Name> {
    let (mut all, mut chosen) = (candidates(core, &loads(followers)), Vec::new());
    all.sort_by_key(|(agent, _)| core.feeds.fed_by.get(&follower) != Some(*agent));
    for (agent, _) in all {
        if chosen.len() < MAX_CHECKS && chosen.iter().all(|other| differ(&core.agents, agent, other)) {
            chosen.push(agent.clone());
        }
    }
    chosen
}

/// Whether an agent probably cannot run a feed. Only a logical one runs Postgres.
fn is_unsuited(core: &Leader, state: &State, row: &Follower, agent: &Name) -> bool {
    row.options.logical
        && match core.feeds.checked_by.get(&row.id) {
            // A copy's version is unknown until its import.
            Some((_, checker)) if row.is_copying() => differ(&core.agents, agent, checker),
            _ => cannot_run(&core.agents, agent, state, (row.branch.tenant, row.written())),
        }
}

/// The agent that should take a feed over.
fn successor(core: &Leader, state: &State, loads: &BTreeMap<Name, usize>, row: &Follower) -> Option<Name> {
    let is_unsuited = |agent: &Name| is_unsuited(core, state, row, agent);
    let best = || {
        let free = candidates(core, loads).into_iter().filter(|(agent, load)| {
            *load < MAX_FEEDS_PER_AGENT
                && (row.options.scope.is_none() || !core.feeds.without_scopes.contains(*agent))
        });
        free.map(|(agent, _)| agent)
            .min_by_key(|agent| is_unsuited(agent))
            .cloned()
    };
    let progress = core
        .feeds
        .report(row)
        .and_then(|(_, report)| report.progress.as_ref());
    match row
        .agent
        .as_ref()
        .filter(|agent| !core.feeds.peers.condition(agent).is_down())
    {
        None => best(),
        Some(agent) if progress.is_some_and(|it| !it.error.is_empty()) && is_unsuited(agent) => {
            best().filter(|other| !is_unsuited(other))
        }
        // A copy would start over.
        Some(agent) if is_unwanted(core, agent) && !row.is_copying() => {
            best().filter(|other| !is_unwanted(core, other) && !is_unsuited(other))
        }
        Some(_) => None,
    }
}

/// The work that is due, at most one for each follower. To be called several times a second.
pub fn plan<'a>(
    core: &mut Leader,
    state: &State,
    tables: &'a Tables,
    unix_micros: i64,
) -> Vec<(&'a Follower, Work)> {
    let followers = tables.followers();
    core.feeds.peers.forget_silent(MEMORY);
    core.feeds.reports.retain(|id, _| followers.get(*id).is_some());
    core.feeds.failures.retain(|id, _| followers.get(*id).is_some());
    core.feeds.fed_by.retain(|id, _| followers.get(*id).is_some());
    core.feeds
        .rehearsals
        .retain(|id, _| tables.operations().of_follower(*id).is_some());
    let now = core.feeds.peers.now();
    core.feeds
        .checked_by
        .retain(|id, (at, _)| followers.get(*id).is_some() || now - *at < MEMORY);
    let (mut loads, mut due) = (loads(followers), Vec::new());
    for row in followers.all() {
        let work = reaction(&core.feeds, state, tables, row, unix_micros).or_else(|| {
            let agent = is_fed(tables, row).then(|| successor(core, state, &loads, row))??;
            *loads.entry(agent.clone()).or_default() += 1;
            Some(Work::Propose(row.edit(Edit::Assign(agent))))
        });
        due.extend(work.map(|work| (row, work)));
    }
    due
}

/// What a deletion, the feed's report or the schedule asks for.
fn reaction(feeds: &Feeds, state: &State, tables: &Tables, row: &Follower, unix_micros: i64) -> Option<Work> {
    if row.stage == Stage::Deleting || !row.is_live(state) {
        return (!row.is_cleaned_up).then_some(Work::CleanUp);
    }
    let silence = v1::FeedReport::default();
    let report = feeds
        .report(row)
        .filter(|_| is_fed(tables, row))
        .map_or(&silence, |(_, report)| report);
    let ready = row.copy.filter(|copy| report.ready == copy.0[..]);
    let is_marked = |copy| {
        state.tenants[&row.branch.tenant]
            .timelines
            .get(&copy)
            .is_some_and(|it| it.consistent_lsn.is_valid())
    };
    let edit = match (row.stage, ready) {
        (Stage::Promoted, _) => {
            (report.source_wrote_again && !row.source_wrote_again).then_some(Edit::SourceWroteAgain)?
        }
        _ if !report.broken.is_empty() => Edit::Break(report.broken.clone()),
        _ if tables.operations().of_follower(row.id).is_some() => return None,
        (_, Some(copy)) if row.options.logical && !is_marked(copy) => {
            return Some(Work::MarkConsistent(copy));
        }
        (Stage::Copying, Some(copy)) => Edit::Ready(copy),
        (_, Some(copy)) => return Some(Work::Switch(copy)),
        (Stage::Following, _) if report.fork_lsn != 0 => return Some(Work::Rewind(Lsn(report.fork_lsn))),
        _ if report.fork_lsn != 0 => Edit::Refresh { is_scheduled: false },
        _ => is_refresh_due(row, unix_micros).then_some(Edit::Refresh { is_scheduled: true })?,
    };
    Some(Work::Propose(row.edit(edit)))
}

/// A copy that takes longer than the interval is followed by a pause of half the interval.
fn is_refresh_due(row: &Follower, unix_micros: i64) -> bool {
    let every = i64::try_from(row.options.every_seconds)
        .unwrap_or(i64::MAX)
        .saturating_mul(1_000_000);
    every > 0
        && (row.stage == Stage::Following || row.broken.is_some())
        && unix_micros - row.ordered_unix_micros >= every
        && unix_micros - row.copied_unix_micros >= every / 2
}

#[cfg(test)]
mod tests {
    use lakebed_placement::records::BranchRef;
    use lakebed_types::TenantId;

    use super::*;
    use crate::peers::testing::TIMEOUTS;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    #[test]
    fn checks_try_each_platform_and_a_logical_feed_runs_where_one_passed() {
        let (mut core, state) = (Leader::new(TIMEOUTS), State::default());
        for (agent, major) in [(name("a"), 15), (name("b"), 15), (name("c"), 17)] {
            core.agents
                .record(&agent, Default::default(), &BTreeMap::new(), &BTreeMap::new())
                .unwrap();
            let (mut report, mut host) = (v1::PlatformReport::default(), v1::PlatformOfHost::default());
            host.postgres_major = major;
            report.hosts.push(host);
            crate::platforms::report(&mut core, &state, &Default::default(), &agent, report).unwrap();
            sync(&mut core, &Tables::default(), &agent, Vec::new());
        }
        assert_eq!(step_agents(&core, Followers::NONE, 7), [name("a"), name("c")]);
        core.feeds.fed_by.insert(7, name("b"));
        assert_eq!(step_agents(&core, Followers::NONE, 7), [name("b"), name("c")]);

        let branch = BranchRef {
            tenant: TenantId([1; 16]),
            name: name("main"),
            timeline: TimelineId([1; 16]),
        };
        let mut row = Follower::new(7, name("shop"), branch, Default::default(), Default::default());
        core.feeds.passed_check(7, name("c"));
        for (logical, agent, error, expected) in [
            (false, None, "", Some("a")),
            (true, None, "", Some("c")),
            (true, Some("a"), "", None),
            (true, Some("a"), "no Postgres 17", Some("c")),
            (true, Some("c"), "the source is down", None),
        ] {
            (row.options.logical, row.agent) = (logical, agent.map(name));
            let mut report = v1::FeedReport::default();
            report.progress.get_or_insert_default().error = error.to_owned();
            core.feeds.reports.insert(7, (Duration::ZERO, report));
            assert_eq!(
                successor(&core, &state, &BTreeMap::new(), &row),
                expected.map(name),
                "{agent:?} {error}"
            );
        }
    }
}
