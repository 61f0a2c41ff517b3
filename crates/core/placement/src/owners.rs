//! The holders of branch tokens, and their branches.
//!
//! An owner is a name within a tenant, so a new token of that name takes over from one that expires.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{TenantId, TimelineId};
use serde::{Deserialize, Serialize};

use crate::endpoint::EndpointName;
use crate::index::Scope;
use crate::limits::Permit;
use crate::operation::{Kind, Operation};
use crate::{Name, Outcome, Rejection, State, Timeline, TimelineState};

/// Refuses a further branch of an owner.
pub const TOO_MANY_BRANCHES: Rejection = Rejection::Invalid(
    "the token has reached its limit on branches; delete one, or have an admin create the token again with a higher --branches",
);
/// Refuses a further compute of an owner.
pub const TOO_MANY_COMPUTES: Rejection = Rejection::Invalid(
    "the branches of this token have reached their limit on running computes, and those are in use; wait for a job to end, or have an admin create the token again with a higher --computes",
);

/// A tenant with this many owners forgets the unused ones.
const MAX_REMEMBERED: usize = 1000;
/// The TTL of the copy of a parent with which a branch is compared.
pub const COPY_TTL_SECONDS: u64 = 120;

/// Whether a branch with these times counts as such a copy.
pub fn is_copy(created: i64, expires: Option<i64>) -> bool {
    expires.is_some_and(|at| at.saturating_sub(created) <= COPY_TTL_SECONDS as i64 * 1_000_000)
}

/// A comparison must work at the limit, so with copies the total may be twice as high.
fn has_room<'a>(limit: u64, counted: impl Iterator<Item = &'a Timeline> + Clone, for_copy: bool) -> bool {
    let ordinary = counted
        .clone()
        .filter(|it| !is_copy(it.created_unix_micros, it.expires_unix_micros));
    limit == 0 || counted.count() as u64 / 2 < limit && (for_copy || (ordinary.count() as u64) < limit)
}

/// What an owner may do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Terms {
    /// The present timeline of the branch that it may take its own from.
    pub parent: TimelineId,
    /// Its Postgres role.
    pub login: String,
    /// The default and longest TTL of a branch.
    pub ttl_seconds: u64,
    /// 0 for no limit.
    pub branches: u64,
    /// 0 for no limit.
    pub computes: u64,
}

impl Terms {
    fn opens_the_same(&self, other: &Terms) -> bool {
        (self.parent, &self.login) == (other.parent, &other.login)
    }

    /// Without limits, and with branches that last 30 days.
    pub fn new(parent: TimelineId, login: String) -> Terms {
        Terms {
            parent,
            login,
            ttl_seconds: 30 * 86_400,
            branches: 0,
            computes: 0,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Row {
    terms: Terms,
    /// IDs.
    tokens: BTreeSet<String>,
    /// With previous states and deleted branches, but without those that were ever protected.
    timelines: BTreeSet<TimelineId>,
}

impl Row {
    fn is_needed(&self) -> bool {
        !self.tokens.is_empty() || !self.timelines.is_empty()
    }

    fn branches<'a>(
        &'a self,
        state: &'a State,
        tenant: TenantId,
    ) -> impl Iterator<Item = &'a Timeline> + Clone {
        let all = self
            .timelines
            .iter()
            .filter_map(move |id| state.timeline(tenant, *id));
        all.filter(|it| it.deleted.is_none() && it.state != TimelineState::Deleting)
    }
}

/// A row for each owner that has a valid token or a timeline. Others keep their terms, so that a new token gets no more rights.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owners(BTreeMap<TenantId, BTreeMap<Name, Row>>);

fn is_valid(state: &State, token: &str) -> bool {
    let issued = state.cluster.as_ref().and_then(|it| it.tokens.issued.get(token));
    issued.is_some_and(|token| !token.revoked)
}

impl Owners {
    fn row(&self, tenant: TenantId, owner: &Name) -> Option<&Row> {
        self.0.get(&tenant)?.get(owner)
    }

    fn rows(&self, tenant: TenantId) -> impl Iterator<Item = (&Name, &Row)> {
        self.0.get(&tenant).into_iter().flatten()
    }

    /// An owner's terms.
    pub fn terms(&self, tenant: TenantId, owner: &Name) -> Option<&Terms> {
        Some(&self.row(tenant, owner)?.terms)
    }

    /// The same, if the token with this ID is one of that owner's.
    pub fn of_token(&self, tenant: TenantId, owner: &Name, id: &str) -> Option<&Terms> {
        Some(
            &self
                .row(tenant, owner)
                .filter(|row| row.tokens.contains(id))?
                .terms,
        )
    }

    /// The owner of a timeline.
    pub fn of(&self, tenant: TenantId, timeline: TimelineId) -> Option<(&Name, &Terms)> {
        self.rows(tenant)
            .find_map(|(name, row)| row.timelines.contains(&timeline).then_some((name, &row.terms)))
    }

    /// Whether a tenant has any owner.
    pub fn has_any(&self, tenant: TenantId) -> bool {
        self.0.contains_key(&tenant)
    }

    pub(crate) fn timelines(&self, tenant: TenantId) -> impl Iterator<Item = TimelineId> {
        self.rows(tenant).flat_map(|(_, row)| &row.timelines).copied()
    }

    pub(crate) fn limit_computes(&self, tenant: TenantId) -> bool {
        self.rows(tenant).any(|(_, row)| row.terms.computes > 0)
    }

    /// Whether the endpoint's owner, if any, has room for it.
    pub(crate) fn admit(
        &self,
        state: &State,
        tenant: TenantId,
        permits: &BTreeMap<EndpointName, Permit>,
        name: &EndpointName,
    ) -> bool {
        let admits = |(_, row): (_, &Row)| {
            let running = row
                .branches(state, tenant)
                .filter(|it| it.endpoints.keys().any(|name| permits.contains_key(name)));
            let own = row
                .branches(state, tenant)
                .find(|it| it.endpoints.contains_key(name));
            own.is_none_or(|it| {
                has_room(
                    row.terms.computes,
                    running,
                    is_copy(it.created_unix_micros, it.expires_unix_micros),
                )
            })
        };
        permits.contains_key(name) || self.rows(tenant).all(admits)
    }

    /// The running endpoints of the same owner whose suspension would bring a start nearer to admission.
    pub fn rivals<'a>(
        &'a self,
        state: &'a State,
        (tenant, timeline): (TenantId, TimelineId),
        permits: &BTreeMap<EndpointName, Permit>,
    ) -> Vec<&'a EndpointName> {
        let row = self
            .rows(tenant)
            .find(|(_, row)| row.timelines.contains(&timeline));
        let Some(((_, row), own)) = row.zip(state.timeline(tenant, timeline)) else {
            return Vec::new();
        };
        let is_ordinary = |it: &Timeline| !is_copy(it.created_unix_micros, it.expires_unix_micros);
        let has_permit = |name: &&EndpointName| permits.contains_key(*name);
        let running = row
            .branches(state, tenant)
            .filter(|it| it.endpoints.keys().any(|name| has_permit(&name)));
        let ordinary = running.clone().filter(|it| is_ordinary(it));
        let needs_ordinary = is_ordinary(own) && !has_room(row.terms.computes, ordinary, false);
        running
            .filter(|it| !std::ptr::eq(*it, own) && (!needs_ordinary || is_ordinary(it)))
            .flat_map(|it| it.endpoints.keys().filter(has_permit))
            .collect()
    }

    /// Refuses terms under which a token would get more of its predecessor's branches than that had.
    pub fn check(&self, state: &State, tenant: TenantId, owner: &Name, new: &Terms) -> Result<(), Rejection> {
        let is_in_use = |row: &Row| !row.tokens.is_empty() || row.branches(state, tenant).next().is_some();
        match self.row(tenant, owner) {
            Some(row) if !row.terms.opens_the_same(new) && is_in_use(row) => Err(Rejection::Invalid(
                "an earlier token of this name has another parent or login; revoke it and delete its branches, or choose another name",
            )),
            _ => Ok(()),
        }
    }

    pub(crate) fn add_token(
        &mut self,
        state: &State,
        tenant: TenantId,
        owner: Name,
        id: String,
        terms: Terms,
    ) -> Result<Outcome, Rejection> {
        self.check(state, tenant, &owner, &terms)?;
        let rows = self.0.entry(tenant).or_default();
        let (mut tokens, timelines) = rows
            .remove(&owner)
            .filter(|row| row.terms.opens_the_same(&terms))
            .map(|row| (row.tokens, row.timelines))
            .unwrap_or_default();
        tokens.insert(id);
        if rows.len() >= MAX_REMEMBERED {
            rows.retain(|_, row| row.is_needed());
        }
        rows.insert(
            owner,
            Row {
                terms,
                tokens,
                timelines,
            },
        );
        Ok(Outcome::Applied)
    }

    /// Refuses a further branch unless it is of the owner's parent, and the owner has room for it.
    pub(crate) fn check_room(
        &self,
        state: &State,
        (tenant, source): (TenantId, TimelineId),
        owner: &Name,
        (now, expires): (i64, Option<i64>),
    ) -> Result<(), Rejection> {
        let row = self
            .row(tenant, owner)
            .filter(|row| row.terms.parent == source)
            .ok_or(Rejection::Invalid(
                "the token or its parent has changed meanwhile",
            ))?;
        has_room(
            row.terms.branches,
            row.branches(state, tenant),
            is_copy(now, expires),
        )
        .then_some(())
        .ok_or(TOO_MANY_BRANCHES)
    }

    pub(crate) fn add_timeline(&mut self, tenant: TenantId, owner: &Name, timeline: TimelineId) {
        if let Some(row) = self.0.get_mut(&tenant).and_then(|rows| rows.get_mut(owner)) {
            row.timelines.insert(timeline);
        }
    }

    /// Follows a branch or parent to the timeline that an operation gives it. A reset from another parent takes a branch away.
    pub(crate) fn follow(&mut self, state: &State, operation: &Operation) {
        let tenant = operation.branch.tenant;
        let source = match &operation.kind {
            // The parent may have been restored since the request.
            Kind::Reset(new) => Some([Some(new.settings_from), state.backup_of(new.settings_from)]),
            _ => None,
        };
        let Some(target) = operation
            .target
            .filter(|_| operation.is_changed && operation.kind.is_exclusive())
        else {
            return;
        };
        for row in self.0.get_mut(&tenant).into_iter().flat_map(BTreeMap::values_mut) {
            if row.terms.parent == operation.branch.timeline {
                row.terms.parent = target;
            } else if row.timelines.contains(&operation.branch.timeline)
                && source.is_none_or(|ids| ids.contains(&Some(row.terms.parent)))
            {
                row.timelines.insert(target);
            }
        }
    }

    /// The tenants in which an owner's token is no longer valid.
    pub(crate) fn with_lost_tokens(&self, state: &State) -> Vec<TenantId> {
        let has_lost = |row: &Row| !row.tokens.iter().all(|id| is_valid(state, id));
        let tenants = self.0.iter().filter(|(_, rows)| rows.values().any(has_lost));
        tenants.map(|(id, _)| *id).collect()
    }

    pub(crate) fn settle(&mut self, state: &State, scope: &Scope) {
        scope.retain_tenants(&mut self.0, |tenant, rows| {
            rows.retain(|_, row| {
                row.tokens.retain(|id| is_valid(state, id));
                row.timelines
                    .retain(|id| state.timeline(*tenant, *id).is_some_and(|it| !it.protected));
                row.is_needed() || state.timeline(*tenant, row.terms.parent).is_some()
            });
            !rows.is_empty() && state.tenants.contains_key(tenant)
        });
    }

    pub(crate) fn absorb(&mut self, other: Owners) {
        self.0.extend(other.0);
    }
}
