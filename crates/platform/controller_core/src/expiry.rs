//! Which branches have expired, and which deletions have reached the end of their grace period.

use std::time::Duration;

use lakebed_placement::recovery::aftermath;
use lakebed_placement::{Change, Command, State, Tenant, TenantState, Timeline, TimelineState};
use lakebed_types::{TenantId, TimelineId};

use crate::operations::compat;

/// A new leader purges nothing for this long, so that every running node can object to an outdated state.
const PURGE_DELAY: Duration = Duration::from_secs(3);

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
        let found = state.tenants.get(&tenant)?.timelines.get(&timeline)?;
        (found.state != TimelineState::Importing).then_some(timeline)
    }
}

/// As [`due`], without the deletions that a recovery, a recent election or an unfinished reset postpones.
pub fn permitted(state: &State, now_unix_micros: i64, active_for: Duration) -> (Vec<Due>, Option<i64>) {
    let (mut due, first) = due(state, now_unix_micros);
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
    let (mut due, mut first) = (Vec::new(), None);
    for (&tenant, found) in state
        .tenants
        .iter()
        .filter(|(_, found)| found.state == TenantState::Active)
    {
        let timelines = found.timelines.iter();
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
            // Children are purged first: theirs may be the longer grace period.
            let blocks = |(_, child): (_, &Timeline)| {
                child.state != TimelineState::Deleting && (expired.is_none() || child.deleted.is_none())
            };
            if timeline.is_some_and(|id| found.children(id).any(blocks)) {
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
