//! Which scheduled snapshots to take and to prune, and which to report.

use std::collections::BTreeMap;

use lakebed_placement::records::BranchRef;
use lakebed_placement::records::snapshots::{Period, Rule};
use lakebed_placement::recovery::aftermath;
use lakebed_placement::{State, Tenant, TenantState, TimelineState};
use lakebed_proto::v1;
use lakebed_types::{TenantId, TimelineId};

/// Pause after a failed attempt.
const RETRY_MICROS: i64 = 5_000_000;
/// A snapshot that the nodes have not created after this long is reported.
const CREATION_MICROS: i64 = 60_000_000;

/// The time and cause of each rule's last attempt, if that failed.
#[derive(Default)]
pub struct Attempts(BTreeMap<(TimelineId, Period), (i64, String)>);

fn tenants(state: &State) -> impl Iterator<Item = (&TenantId, &Tenant)> {
    let live = |tenant: &Tenant| tenant.state == TenantState::Active && tenant.purge_unix_micros.is_none();
    state.tenants.iter().filter(move |(_, tenant)| live(tenant))
}

/// The rules of a tenant's branches that are not deleted.
fn rules_of<'a>(state: &'a State, tenant: TenantId) -> impl Iterator<Item = (BranchRef, Period, Rule)> + 'a {
    let live = state
        .live_tenant(tenant)
        .filter(|it| it.state == TenantState::Active);
    let branches = live.into_iter().flat_map(|it| &it.branches);
    branches.flat_map(move |(name, &timeline)| {
        state.schedule(timeline).into_iter().map(move |(period, rule)| {
            let name = name.clone();
            (
                BranchRef {
                    tenant,
                    name,
                    timeline,
                },
                period,
                rule,
            )
        })
    })
}

fn rules(state: &State) -> impl Iterator<Item = (BranchRef, Period, Rule)> {
    let scheduled = state.scheduled_timelines();
    let has_any = move |tenant: &Tenant| {
        !scheduled.is_empty() && tenant.timelines.keys().any(|id| scheduled.contains(id))
    };
    let all = state.tenants.iter().filter(move |(_, tenant)| has_any(tenant));
    all.flat_map(|(id, _)| rules_of(state, *id))
}

/// Whether a tenant has a snapshot to take or to delete. That changes only with the tenant and the date.
pub fn has_work(state: &State, (id, tenant): (TenantId, &Tenant), now_unix_micros: i64) -> bool {
    let mut rules = rules_of(state, id).peekable();
    state.has_schedules()
        && rules.peek().is_some()
        && (rules.any(|(_, period, rule)| rule.is_due(period, now_unix_micros))
            || !state.surplus_snapshots(tenant).is_empty())
}

/// The snapshots to delete. A recovered state may lack a protection or a longer schedule, so none is deleted during its hold.
pub fn surplus(state: &State, now_unix_micros: i64) -> Vec<(TenantId, TimelineId)> {
    surplus_in(
        state,
        &Vec::from_iter(state.tenants.keys().copied()),
        now_unix_micros,
    )
}

/// As [`surplus`], for some tenants.
pub fn surplus_in(state: &State, tenants: &[TenantId], now_unix_micros: i64) -> Vec<(TenantId, TimelineId)> {
    if aftermath::held_until(state, now_unix_micros).is_some() {
        return Vec::new();
    }
    let tenants = tenants
        .iter()
        .copied()
        .filter(|id| rules_of(state, *id).next().is_some());
    let of = |id| {
        state
            .surplus_snapshots(&state.tenants[&id])
            .into_iter()
            .map(move |timeline| (id, timeline))
    };
    tenants.flat_map(of).collect()
}

impl Attempts {
    /// The snapshots to take now. Report each result to [`finished`](Self::finished).
    pub fn due(&mut self, state: &State, now_unix_micros: i64) -> Vec<(BranchRef, Period)> {
        self.due_in(
            state,
            &Vec::from_iter(state.tenants.keys().copied()),
            now_unix_micros,
        )
    }

    /// As [`due`](Self::due), given all tenants that [have work](has_work).
    pub fn due_in(
        &mut self,
        state: &State,
        tenants: &[TenantId],
        now_unix_micros: i64,
    ) -> Vec<(BranchRef, Period)> {
        let (mut failed, mut due) = (std::mem::take(&mut self.0), Vec::new());
        for (branch, period, rule) in tenants.iter().flat_map(|id| rules_of(state, *id)) {
            if !rule.is_due(period, now_unix_micros) {
                continue;
            }
            let failure = failed.remove_entry(&(branch.timeline, period));
            if failure
                .as_ref()
                .is_none_or(|(_, (at, _))| !(0..RETRY_MICROS).contains(&(now_unix_micros - at)))
            {
                due.push((branch, period));
            }
            self.0.extend(failure);
        }
        due
    }

    /// Records the end of an attempt.
    pub fn finished(&mut self, rule: (TimelineId, Period), now_unix_micros: i64, failure: Option<String>) {
        match failure {
            Some(cause) => self.0.insert(rule, (now_unix_micros, cause)),
            None => self.0.remove(&rule),
        };
    }

    /// The snapshots that fail, were missed or stay incomplete.
    pub fn problems(&self, state: &State, now_unix_micros: i64) -> Vec<v1::Problem> {
        let mut problems = Vec::new();
        for (branch, period, Rule { keep, missed, .. }) in rules(state) {
            let name = format!("{}/{}", state.tenants[&branch.tenant].name, branch.name);
            let (failure, period) = (self.0.get(&(branch.timeline, period)), period.as_str());
            problems.extend(failure.map(|(_, cause)| v1::Problem {
                what: format!("the {period} snapshot of branch {name} has failed: {cause}"),
                action: "remove the cause; the snapshot is retried automatically".to_owned(),
            }));
            problems.extend((missed > 0).then(|| v1::Problem {
                what: format!("branch {name} has missed {missed} of its {period} snapshots"),
                action: format!(
                    "if you need that time, branch from it within the retention period; \
                     `lakebed snapshot schedule {name} --{period} {keep}` clears this"
                ),
            }));
        }
        for (_, tenant) in tenants(state) {
            let stuck = tenant.timelines.iter().filter(|(id, found)| {
                found.state == TimelineState::Creating
                    && now_unix_micros - found.created_unix_micros > CREATION_MICROS
                    && state.snapshot(**id).is_some()
            });
            problems.extend(
                stuck
                    .filter_map(|(id, _)| tenant.name_of(*id))
                    .map(|name| v1::Problem {
                        what: format!("snapshot {}/{name} is incomplete", tenant.name),
                        action: "start the tenant's pageservers and safekeepers".to_owned(),
                    }),
            );
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Branch `live` has all three rules, and its daily snapshot is being created.
    const STATE: &str = include_str!("../../../../tests/fixtures/controller-state-8.json");

    #[test]
    fn failed_missed_and_incomplete_snapshots_are_reported() {
        let state = State::decode(STATE.replacen(r#"missed\":0"#, r#"missed\":2"#, 1).as_bytes()).unwrap();
        let mut attempts = Attempts::default();
        let (branch, period) = attempts.due(&state, 1000).remove(0);
        attempts.finished((branch.timeline, period), 1000, Some("no quorum".to_owned()));
        let times = [1000, 1000 + RETRY_MICROS, 86_400_000_000];
        assert_eq!(times.map(|now| attempts.due(&state, now).len()), [1, 2, 3]);
        let problems = attempts.problems(&state, 2 * CREATION_MICROS);
        assert_eq!(
            problems.iter().map(|problem| &problem.what).collect::<Vec<_>>(),
            [
                "branch acme/live has missed 2 of its daily snapshots",
                "the weekly snapshot of branch acme/live has failed: no quorum",
                "snapshot acme/first is incomplete"
            ]
        );
    }
}
