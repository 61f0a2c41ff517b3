//! The earlier states that branch tokens leave behind. Each has a short grace period, and an owner keeps a limited number.
//!
//! The log does not record who has deleted a timeline, so the leader notes each attempt before it proposes the deletion. It purges
//! early only a timeline whose grace period ends at the noted time, and the log compares that time again. A new leader knows
//! none of them, so they last until their grace periods end.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lakebed_placement::expiry::ExpiryChange;
use lakebed_placement::operation::OperationId;
use lakebed_placement::owners::Owners;
use lakebed_placement::{Change, State};
use lakebed_types::{TenantId, TimelineId};

use crate::expiry::Due;

/// The longest grace period of such a state.
pub const GRACE_MICROS: i64 = 86_400 * 1_000_000;
/// An attempt that has deleted nothing after this long is forgotten.
const ATTEMPT_MICROS: i64 = 600 * 1_000_000;
const MAX_NOTED: usize = 100_000;

/// How many earlier states an owner with this limit on branches keeps.
fn allowance(branches: u64) -> u64 {
    match branches {
        0 => 100,
        limit => limit.max(10),
    }
}

#[derive(Debug)]
struct Attempt {
    tenant: TenantId,
    timeline: TimelineId,
    reset: Option<OperationId>,
    unix_micros: i64,
    purge_unix_micros: i64,
}

/// What one leader has noted, oldest first.
#[derive(Debug, Default)]
pub struct Leftovers(VecDeque<Attempt>);

impl Leftovers {
    pub(crate) const NONE: &Leftovers = &Leftovers(VecDeque::new());

    /// Notes that a token's branch is about to lose this timeline. Returns the end of its grace period, which is `usual` at the latest.
    pub fn note(
        &mut self,
        (tenant, timeline): (TenantId, TimelineId),
        reset: Option<OperationId>,
        unix_micros: i64,
        usual: i64,
    ) -> i64 {
        if self.0.len() >= MAX_NOTED {
            self.0.pop_front();
        }
        let purge_unix_micros = usual.min(unix_micros.saturating_add(GRACE_MICROS));
        self.0.push_back(Attempt {
            tenant,
            timeline,
            reset,
            unix_micros,
            purge_unix_micros,
        });
        purge_unix_micros
    }

    /// An expiry counts as the token's deletion, except that of a backup, which only an admin's command makes.
    pub fn shorten(
        &mut self,
        mut step: ExpiryChange,
        (state, owners): (&State, &Owners),
        (tenant, timeline): (TenantId, TimelineId),
        unix_micros: i64,
    ) -> ExpiryChange {
        if let ExpiryChange::Complete {
            purge_unix_micros, ..
        } = &mut step
            && owners.of(tenant, timeline).is_some()
            && state.backup_of(timeline).is_none()
        {
            *purge_unix_micros = self.note((tenant, timeline), None, unix_micros, *purge_unix_micros);
        }
        step
    }

    /// The end of the previous state's grace period, if a token has requested this reset.
    pub(crate) fn of_reset(&self, id: OperationId) -> Option<i64> {
        let found = self.0.iter().rfind(|it| it.reset == Some(id));
        found.map(|it| it.purge_unix_micros)
    }

    /// The purges that bring each owner in these tenants back to its allowance. Forgets the attempts that no longer matter.
    pub fn excess(
        &mut self,
        state: &State,
        owners: &Owners,
        tenants: &BTreeSet<TenantId>,
        unix_micros: i64,
    ) -> Vec<Due> {
        let find = |it: &Attempt| state.live_tenant(it.tenant)?.timelines.get(&it.timeline);
        let is_kept = |it: &Attempt| {
            let deleted = find(it).filter(|found| found.is_restorable());
            deleted.and_then(|found| Some(found.deleted.as_ref()?.purge_unix_micros))
                == Some(it.purge_unix_micros)
        };
        self.0.retain(|it| {
            !tenants.contains(&it.tenant)
                || is_kept(it)
                || find(it).is_some() && unix_micros.saturating_sub(it.unix_micros) < ATTEMPT_MICROS
        });
        let (mut kept, mut due) = (BTreeMap::<_, BTreeSet<_>>::new(), Vec::new());
        for it in self
            .0
            .iter()
            .rev()
            .filter(|it| tenants.contains(&it.tenant) && is_kept(it))
        {
            let Some((owner, terms)) = owners.of(it.tenant, it.timeline) else {
                continue;
            };
            let newer = kept.entry((it.tenant, owner)).or_default();
            if newer.insert(it.timeline) && newer.len() as u64 > allowance(terms.branches) {
                let purge = Change::Purge {
                    tenant: it.tenant,
                    timeline: Some(it.timeline),
                    purge_unix_micros: it.purge_unix_micros,
                };
                due.push(Due {
                    tenant: it.tenant,
                    timeline: Some(it.timeline),
                    unix_micros: it.purge_unix_micros,
                    command: purge.into(),
                });
            }
        }
        due
    }
}
