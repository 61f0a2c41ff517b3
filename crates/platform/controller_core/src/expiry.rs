//! Which branches have expired, and which deletions have reached the end of their grace period.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::time::Duration;

use lakebed_placement::ancestry::Ancestry;
use lakebed_placement::expiry::{ExpiryChange, has_work};
use lakebed_placement::recovery::aftermath;
use lakebed_placement::replicated::Tables;
use lakebed_placement::{Change, Command, State, Tenant, TenantState, Timeline, TimelineState};
use lakebed_types::{TenantId, TimelineId};

use crate::Leader;
use crate::operations::compat;

/// A new leader purges nothing for this long, so that every running node can object to an outdated state.
const PURGE_DELAY: Duration = Duration::from_secs(3);
/// Computes report every second, and gateways every two.
const USE_MEMORY: Duration = Duration::from_secs(3);
/// An expiry stays announced for this long, so that each of them has reported.
const NOTICE: Duration = Duration::from_secs(5);

/// What one leader knows about the use of branches that have a TTL.
#[derive(Default)]
pub struct Uses {
    last: BTreeMap<TimelineId, Duration>,
    /// Each announcement, and when this leader first saw it.
    announced: BTreeMap<TimelineId, (u64, Duration)>,
}

/// Notes a use. The caller must also cancel an announced expiry.
pub fn note_use(core: &mut Leader, timeline: TimelineId) {
    core.uses.last.insert(timeline, core.writers.now);
}

/// Forgets what no decision needs any more.
pub fn forget(core: &mut Leader, tables: &Tables) {
    core.uses.last.retain(|_, at| core.writers.now < *at + USE_MEMORY);
    core.uses
        .announced
        .retain(|id, _| tables.expiries().announcement(*id).is_some());
}

/// The next step in the expiry of an overdue branch. The caller must first check that the safekeepers have no writer.
pub fn next_step(
    core: &mut Leader,
    (state, tables): (&State, &Tables),
    (tenant, id): (TenantId, TimelineId),
    purge_unix_micros: i64,
) -> Option<ExpiryChange> {
    let (now, agents) = (core.writers.now, &core.agents);
    let mut endpoints = state.timeline(tenant, id)?.endpoints.iter();
    let may_run = endpoints.any(|(name, endpoint)| {
        endpoint
            .agent
            .as_ref()
            .is_some_and(|agent| match agents.peers.get(agent) {
                Some(_) => agents.may_run(agent, name.as_str()),
                None => agents.peers.is_awaited(agent),
            })
    });
    if may_run
        || core.uses.last.get(&id).is_some_and(|at| now < *at + USE_MEMORY)
        || [tables.operations(), &core.operations]
            .iter()
            .any(|operations| has_work(state, operations, id))
    {
        core.uses.announced.remove(&id);
        return None;
    }
    let Some(announcement) = tables.expiries().announcement(id) else {
        return Some(ExpiryChange::Announce);
    };
    let seen = core.uses.announced.entry(id).or_insert((announcement, now));
    if seen.0 != announcement {
        *seen = (announcement, now);
    }
    // A leader that was stalled has missed the reports.
    let has_listened = now >= seen.1 + NOTICE && agents.peers.listening_for() >= USE_MEMORY;
    has_listened.then_some(ExpiryChange::Complete {
        announcement,
        purge_unix_micros,
    })
}

/// A deletion that is due by the leader's clock. That of the tenant's shard 0 must agree.
#[derive(Debug)]
#[non_exhaustive]
pub struct Due {
    /// The tenant.
    pub tenant: TenantId,
    /// None for the whole tenant.
    pub timeline: Option<TimelineId>,
    /// When it became due.
    pub unix_micros: i64,
    /// A purge, or the expiry of a branch, which must also be unused.
    pub command: Command,
}

impl Due {
    /// The timeline that must have no compute. No node runs one that is being imported.
    pub fn must_be_unused(&self, state: &State) -> Option<TimelineId> {
        let Command::ExpireBranch { tenant, timeline } = self.command else {
            return None;
        };
        let found = state.timeline(tenant, timeline)?;
        (found.state != TimelineState::Importing).then_some(timeline)
    }
}

/// As [`due`], without the deletions that a recovery, a recent election or an unfinished reset postpones.
pub fn permitted(state: &State, now_unix_micros: i64, active_for: Duration) -> (Vec<Due>, Option<i64>) {
    permitted_with(state, &Ancestry::default(), now_unix_micros, active_for)
}

/// As [`permitted`], for a state that has tables.
pub fn permitted_with(
    state: &State,
    ancestry: &Ancestry,
    now_unix_micros: i64,
    active_for: Duration,
) -> (Vec<Due>, Option<i64>) {
    permitted_in(state, ancestry, state.tenants.iter(), now_unix_micros, active_for)
}

/// As [`permitted_with`], for some tenants.
pub fn permitted_in<'a>(
    state: &State,
    ancestry: &Ancestry,
    tenants: impl Iterator<Item = (&'a TenantId, &'a Tenant)>,
    now_unix_micros: i64,
    active_for: Duration,
) -> (Vec<Due>, Option<i64>) {
    let (mut due, first) = due_with(state, ancestry, tenants, now_unix_micros);
    due.retain(|due| {
        let is_postponed = match due.command {
            Command::ExpireBranch { tenant, timeline } => {
                compat::needs_passwords_of(&state.tenants[&tenant], timeline)
            }
            _ => active_for < PURGE_DELAY,
        };
        !is_postponed && aftermath::held_until(state, now_unix_micros).is_none()
    });
    (due, first)
}

/// The deletions that are due, and the time of the first one, whether it is due or not.
pub fn due(state: &State, now_unix_micros: i64) -> (Vec<Due>, Option<i64>) {
    due_with(state, &Ancestry::default(), state.tenants.iter(), now_unix_micros)
}

fn due_with<'a>(
    state: &State,
    ancestry: &Ancestry,
    tenants: impl Iterator<Item = (&'a TenantId, &'a Tenant)>,
    now_unix_micros: i64,
) -> (Vec<Due>, Option<i64>) {
    let (mut due, mut first) = (Vec::new(), None);
    for (&tenant, found) in tenants.filter(|(_, it)| it.state == TenantState::Active) {
        let needed = LazyCell::new(|| ancestry.needed(found));
        let parents = LazyCell::new(|| ancestry.last_branch_points(state, found));
        let timelines = found
            .timelines
            .iter()
            .filter(|(id, timeline)| !(timeline.is_retained() && parents.contains_key(id)));
        let branches = timelines.filter_map(|(id, timeline)| Some((Some(*id), deadline(found, timeline)?)));
        // A protection that raced with the deletion prevails.
        let whole = found
            .purge_unix_micros
            .filter(|_| !found.protected && found.timelines.values().all(|timeline| !timeline.protected));
        for (timeline, unix_micros) in branches.chain(whole.map(|at| (None, at))) {
            first = Some(unix_micros.min(first.unwrap_or(i64::MAX)));
            if unix_micros > now_unix_micros {
                continue;
            }
            let expired = timeline.filter(|id| found.timelines[id].deleted.is_none());
            let waits = |id| match expired {
                Some(_) => needed.contains(&id) && state.backup_of(id).is_none(),
                // Deleted children are purged first: theirs may be the longer grace period.
                None => parents.contains_key(&id) && !needed.contains(&id),
            };
            if timeline.is_some_and(waits) {
                continue;
            }
            let command = match expired {
                Some(timeline) => Command::ExpireBranch { tenant, timeline },
                None => Change::Purge {
                    tenant,
                    timeline,
                    purge_unix_micros: unix_micros,
                }
                .into(),
            };
            due.push(Due {
                tenant,
                timeline,
                unix_micros,
                command,
            });
        }
    }
    (due, first)
}

fn deadline(tenant: &Tenant, timeline: &Timeline) -> Option<i64> {
    let may_expire = tenant.branches.len() > 1 && tenant.purge_unix_micros.is_none() && !timeline.protected;
    match (timeline.state, &timeline.deleted) {
        (TimelineState::Deleting, _) => None,
        (_, Some(deleted)) => Some(deleted.purge_unix_micros),
        (TimelineState::Active | TimelineState::Importing, None) if may_expire => {
            timeline.expires_unix_micros
        }
        _ => None,
    }
}
