//! Snapshots and their schedules. A snapshot is a branch that nothing writes to, so its branch point outlives the retention period.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{Lsn, NodeId, TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use super::BranchRef;
use crate::compat::{SCHEDULE, SNAPSHOT};
use crate::index::Draft;
use crate::{Name, Outcome, Rejection, State, Tenant, Timeline, TimelineState};

const MAX_KEPT: u32 = 100;
const DAY_MICROS: i64 = 86_400_000_000;

/// A calendar period in UTC. Weeks begin on Monday.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Period {
    /// A day.
    Daily,
    /// A week.
    Weekly,
    /// A month.
    Monthly,
}

impl Period {
    /// Its name.
    pub fn as_str(self) -> &'static str {
        match self {
            Period::Daily => "daily",
            Period::Weekly => "weekly",
            Period::Monthly => "monthly",
        }
    }

    /// Numbers the periods consecutively.
    pub(super) fn number(self, unix_micros: i64) -> i64 {
        let day = unix_micros.div_euclid(DAY_MICROS);
        match self {
            Period::Daily => day,
            // Day 0 was a Thursday.
            Period::Weekly => (day + 3).div_euclid(7),
            Period::Monthly => {
                // Counted from 1 March of year 0, leap days end their years, and five months have 153 days.
                let day = day + 719_468;
                let start = |year: i64| 365 * year + year / 4 - year / 100 + year / 400;
                let year = day * 400 / 146_097;
                let year = year + i64::from(start(year + 1) <= day);
                12 * year + (5 * (day - start(year)) + 2) / 153
            }
        }
    }
}

/// How many snapshots to keep for each period. Zero takes none, and a period without an entry stays as it is.
pub type Keep = BTreeMap<Period, u32>;

/// The schedule for one period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Rule {
    /// How many snapshots are kept.
    pub keep: u32,
    /// When the last one was taken.
    pub last_unix_micros: Option<i64>,
    /// How many periods immediately before that have none.
    pub missed: u64,
}

impl Rule {
    fn elapsed(&self, period: Period, unix_micros: i64) -> i64 {
        self.last_unix_micros
            .map_or(1, |last| period.number(unix_micros) - period.number(last))
    }

    /// Whether a snapshot is due. Leaders may disagree around midnight, but a clock that was far ahead must not halt the schedule.
    pub fn is_due(&self, period: Period, unix_micros: i64) -> bool {
        !matches!(self.elapsed(period, unix_micros), -1 | 0)
    }
}

/// A branch's schedule.
pub type Schedule = BTreeMap<Period, Rule>;

/// Marks a timeline as a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Snapshot {
    /// The present timeline of its branch, which may be deleted.
    pub of: TimelineId,
    /// The rule that prunes it. None: only a user deletes it.
    pub period: Option<Period>,
}

/// A snapshot to take.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSnapshot {
    /// Its name, which no branch may have.
    pub name: Name,
    /// Its timeline.
    pub timeline: TimelineId,
    /// The head of the branch.
    pub lsn: Lsn,
    /// Start of the record that ends there.
    pub last_record: Lsn,
    /// Its safekeepers.
    pub safekeepers: BTreeSet<NodeId>,
    /// The rule that is due, and the leader's time. None: on demand.
    pub scheduled: Option<(Period, i64)>,
}

impl NewSnapshot {
    pub(super) fn apply(self, state: &mut Draft<'_>, branch: &BranchRef) -> Result<Outcome, Rejection> {
        branch.check(state)?;
        let (tenant, of) = (branch.tenant, branch.timeline);
        state.check_writable(of)?;
        let mut schedule = state.schedule(of);
        if let Some((period, now)) = self.scheduled {
            let Some(rule) = schedule.get_mut(&period).filter(|rule| rule.is_due(period, now)) else {
                return Ok(Outcome::Unchanged);
            };
            rule.missed = u64::try_from(rule.elapsed(period, now) - 1).unwrap_or(0);
            rule.last_unix_micros = Some(now);
        }
        if state.tenant(tenant)?.branches.contains_key(&self.name) {
            return Err(Rejection::BranchExists(self.name));
        }
        let child = state.new_child(
            tenant,
            self.timeline,
            (of, self.lsn, self.last_record),
            Some(self.safekeepers),
        )?;
        state.add_timeline(tenant, self.timeline, child)?;
        state.give_name(tenant, self.name, self.timeline)?;
        state.inherit_origin(self.timeline, of, self.lsn);
        let period = self.scheduled.map(|(period, _)| period);
        SNAPSHOT.set(state, self.timeline, &Snapshot { of, period });
        if period.is_some() {
            SCHEDULE.set(state, of, &schedule);
        }
        Ok(Outcome::Applied)
    }
}

pub(super) fn schedule(state: &mut Draft<'_>, branch: &BranchRef, keep: Keep) -> Result<Outcome, Rejection> {
    branch.check(state)?;
    state.check_writable(branch.timeline)?;
    if keep.values().any(|keep| *keep > MAX_KEPT) {
        return Err(Rejection::Invalid(
            "a schedule keeps at most 100 snapshots of each period",
        ));
    }
    let mut schedule = SCHEDULE.take(state, branch.timeline).unwrap_or_default();
    for (period, keep) in keep {
        let rule = schedule.entry(period).or_default();
        (rule.keep, rule.missed) = (keep, 0);
    }
    schedule.retain(|_, rule| rule.keep > 0);
    if !schedule.is_empty() {
        SCHEDULE.set(state, branch.timeline, &schedule);
    }
    Ok(Outcome::Applied)
}

pub(super) fn prune(
    state: &mut Draft<'_>,
    id: TenantId,
    timeline: TimelineId,
    purge_unix_micros: Option<i64>,
) -> Result<Outcome, Rejection> {
    let tenant = state
        .tenants
        .get(&id)
        .filter(|tenant| state.surplus_snapshots(tenant).contains(&timeline));
    let name = tenant.and_then(|tenant| tenant.name_of(timeline)).cloned();
    let Some((name, snapshot)) = name.zip(state.snapshot(timeline)) else {
        return Ok(Outcome::Unchanged);
    };
    match purge_unix_micros {
        Some(until) => state.soft_delete_branch(id, timeline, until)?,
        None => state.delete_branch(id, &name)?,
    };
    // If it is undeleted, it stays.
    SNAPSHOT.set(
        state,
        timeline,
        &Snapshot {
            period: None,
            ..snapshot
        },
    );
    Ok(Outcome::Applied)
}

pub(super) fn is_live(timeline: &Timeline) -> bool {
    timeline.deleted.is_none() && timeline.state != TimelineState::Deleting
}

impl State {
    /// None unless the timeline is a snapshot.
    pub fn snapshot(&self, timeline: TimelineId) -> Option<Snapshot> {
        SNAPSHOT.get(self, timeline)
    }

    /// The schedule of the branch on this timeline.
    pub fn schedule(&self, timeline: TimelineId) -> Schedule {
        SCHEDULE.get(self, timeline).unwrap_or_default()
    }

    /// The timelines that have a schedule.
    pub fn scheduled_timelines(&self) -> BTreeSet<TimelineId> {
        SCHEDULE.keys(self).collect()
    }

    /// Whether any has one.
    pub fn has_schedules(&self) -> bool {
        SCHEDULE.keys(self).next().is_some()
    }

    /// Refuses a snapshot.
    pub fn check_writable(&self, timeline: TimelineId) -> Result<(), Rejection> {
        match self.snapshot(timeline) {
            Some(_) => Err(Rejection::Invalid(
                "this is a snapshot, which is read-only; `lakebed branch create NAME --from SNAPSHOT` makes a branch of it",
            )),
            None => Ok(()),
        }
    }

    /// The timeline from whose endpoint a child of `parent` inherits its options. A snapshot has no endpoint.
    pub fn endpoint_donor(&self, tenant: TenantId, parent: TimelineId) -> Option<TimelineId> {
        let timelines = &self.tenants.get(&tenant)?.timelines;
        match self.snapshot(parent) {
            None => Some(parent),
            Some(snapshot) if timelines.contains_key(&snapshot.of) => Some(snapshot.of),
            Some(_) => timelines.get(&parent)?.parent,
        }
    }

    /// The scheduled snapshots that enough newer, complete ones have replaced. One that is protected or has a child stays,
    /// even if that child is in its grace period.
    pub fn surplus_snapshots(&self, tenant: &Tenant) -> Vec<TimelineId> {
        let mut series = BTreeMap::<_, Vec<_>>::new();
        for (id, found) in &tenant.timelines {
            if let Some(Snapshot {
                of,
                period: Some(period),
            }) = self.snapshot(*id)
                && found.state == TimelineState::Active
                && is_live(found)
            {
                series
                    .entry((of, period))
                    .or_default()
                    .push((found.created_unix_micros, *id));
            }
        }
        let mut surplus = Vec::new();
        for ((of, period), mut taken) in series {
            taken.sort_unstable();
            let keep = self
                .schedule(of)
                .get(&period)
                .map_or(usize::MAX, |rule| rule.keep as usize);
            surplus.extend(taken.into_iter().rev().skip(keep).map(|(_, id)| id));
        }
        surplus.retain(|id| {
            !tenant.timelines[id].protected
                && tenant
                    .children(*id)
                    .all(|(_, child)| child.state == TimelineState::Deleting)
        });
        surplus
    }
}
