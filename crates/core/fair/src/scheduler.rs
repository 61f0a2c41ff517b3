//! Decides which request gets the next units of a resource. Each step takes logarithmic time, and an idle owner takes no memory.
//!
//! The tenant that holds the fewest units is next, and within it the branch that holds the fewest. Ties go to the earliest
//! virtual finish time (self-clocked fair queuing), so owners that take turns with one unit get equal amounts of work done.
//! If the next request does not fit, the others wait behind it, so that small requests cannot starve a large one.
//!
//! Nothing is pre-empted. So that a light user need not wait for a release, there can be a *reserve* beyond the common
//! units. It serves urgent requests and branches that hold little, and one tenant gets at most half of it.

use std::collections::{BTreeMap, BTreeSet};

use crate::Owner;

/// A request for units of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    owner: Owner,
    units: u64,
    cost: u64,
    is_urgent: bool,
}

impl Request {
    /// For one unit.
    pub fn new(owner: Owner) -> Request {
        Request {
            owner,
            units: 1,
            cost: 1,
            is_urgent: false,
        }
    }

    /// For several units, which are also its cost. A request for more than exist runs alone.
    #[must_use]
    pub fn units(self, units: u64) -> Request {
        Request {
            units: units.clamp(1, u32::MAX.into()),
            ..self.cost(units)
        }
    }

    /// Sets the amount of work that it will do.
    #[must_use]
    pub fn cost(self, cost: u64) -> Request {
        Request {
            cost: cost.max(1),
            ..self
        }
    }

    /// An urgent request precedes the others of its branch, and may use the reserve however much that branch holds.
    #[must_use]
    pub fn urgent(self, is_urgent: bool) -> Request {
        Request { is_urgent, ..self }
    }
}

/// Identifies a waiting request. Tickets of one branch sort in the order of service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket {
    is_routine: bool,
    number: u64,
}

/// Units that are held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Grant {
    owner: Owner,
    units: u64,
    is_reserve: bool,
}

/// Units held, virtual finish time, number of the next ticket, and ID.
type Position = (u64, u128, u64, u128);

trait Backlog: Default {
    fn head(&self) -> Option<(Ticket, Request)>;
}

/// The tenants of a node, or the branches of a tenant.
#[derive(Debug, Default)]
struct Level<B> {
    flows: BTreeMap<u128, Flow<B>>,
    waiting: BTreeSet<Position>,
    virtual_time: u128,
}

#[derive(Debug, Default)]
struct Flow<B> {
    held: u64,
    /// The part of `held` that is from the reserve.
    reserved: u64,
    /// The virtual time at which it began to wait or was last served.
    start: u128,
    position: Option<Position>,
    backlog: B,
}

#[derive(Clone, Copy)]
enum Change {
    Backlog,
    Granted { grant: Grant, cost: u64 },
    Released(Grant),
}

type Requests = BTreeMap<Ticket, Request>;

impl Backlog for Requests {
    fn head(&self) -> Option<(Ticket, Request)> {
        self.first_key_value()
            .map(|(ticket, request)| (*ticket, *request))
    }
}

impl<B: Backlog> Backlog for Level<B> {
    fn head(&self) -> Option<(Ticket, Request)> {
        let (.., id) = self.waiting.first()?;
        self.flows[id].backlog.head()
    }
}

impl<B: Backlog> Level<B> {
    fn apply(&mut self, id: u128, change: Change, edit: impl FnOnce(&mut B)) {
        let flow = self.flows.entry(id).or_default();
        match flow.position {
            Some(position) => assert!(self.waiting.remove(&position)),
            None => flow.start = self.virtual_time,
        }
        match change {
            Change::Backlog => {}
            Change::Granted { grant, cost } => {
                flow.held += grant.units;
                flow.reserved += grant.units * u64::from(grant.is_reserve);
                self.virtual_time = self.virtual_time.max(flow.start + u128::from(cost));
                flow.start = self.virtual_time;
            }
            Change::Released(grant) => {
                flow.held -= grant.units;
                flow.reserved -= grant.units * u64::from(grant.is_reserve);
            }
        }
        edit(&mut flow.backlog);
        let head = flow.backlog.head();
        flow.position = head.map(|(ticket, request)| {
            (
                flow.held,
                flow.start + u128::from(request.cost),
                ticket.number,
                id,
            )
        });
        self.waiting.extend(flow.position);
        if flow.held == 0 && flow.position.is_none() {
            self.flows.remove(&id);
        }
    }
}

#[derive(Debug, Default)]
struct Pool {
    limit: u64,
    held: u64,
}

/// See the module header. After any change, call [`Scheduler::grant_next`] until it returns `None`.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    common: Pool,
    reserve: Pool,
    tenants: Level<Level<Requests>>,
    tickets: u64,
}

impl Scheduler {
    /// Units that are held beyond the new limits are not granted again.
    pub fn resize(&mut self, common: u64, reserve: u64) {
        (self.common.limit, self.reserve.limit) = (common.max(1), reserve);
    }

    pub fn held(&self) -> u64 {
        self.common.held + self.reserve.held
    }

    pub fn is_contended(&self) -> bool {
        !self.tenants.waiting.is_empty()
    }

    /// Grants a request if that delays no waiting one.
    pub fn try_grant(&mut self, request: Request) -> Option<Grant> {
        let common = self.common_grant(request).filter(|_| !self.is_contended());
        let grant = common.or_else(|| self.reserve_grant(request))?;
        self.take(grant, request.cost, None);
        Some(grant)
    }

    pub fn enqueue(&mut self, request: Request) -> Ticket {
        self.tickets += 1;
        let ticket = Ticket {
            is_routine: !request.is_urgent,
            number: self.tickets,
        };
        self.apply(request.owner, Change::Backlog, |requests| {
            requests.insert(ticket, request);
        });
        ticket
    }

    pub fn cancel(&mut self, ticket: Ticket, request: Request) {
        self.apply(request.owner, Change::Backlog, |requests| {
            requests.remove(&ticket);
        });
    }

    pub fn release(&mut self, grant: Grant) {
        self.pool(grant).held -= grant.units;
        self.apply(grant.owner, Change::Released(grant), |_| {});
    }

    pub fn grant_next(&mut self) -> Option<(Ticket, Grant)> {
        let (ticket, request) = self.tenants.head()?;
        let grant = self
            .common_grant(request)
            .or_else(|| self.reserve_grant(request))?;
        self.take(grant, request.cost, Some(ticket));
        Some((ticket, grant))
    }

    fn common_grant(&self, Request { owner, units, .. }: Request) -> Option<Grant> {
        let units = units.min(self.common.limit);
        (self.common.held + units <= self.common.limit).then_some(Grant {
            owner,
            units,
            is_reserve: false,
        })
    }

    fn reserve_grant(
        &self,
        Request {
            owner,
            units,
            is_urgent,
            ..
        }: Request,
    ) -> Option<Grant> {
        let tenant = self.tenants.flows.get(&owner.tenant);
        let branch = tenant.and_then(|tenant| tenant.backlog.flows.get(&owner.branch));
        let half = self.reserve.limit.div_ceil(2);
        let is_allowed = self.reserve.held + units <= self.reserve.limit
            && tenant.map_or(0, |tenant| tenant.reserved) + units <= half
            && (is_urgent || branch.map_or(0, |branch| branch.held) + units <= half);
        // Many branches with a backlog each hold little, and would fill the reserve between them.
        let has_backlog = branch.is_some_and(|branch| branch.backlog.len() as u64 > half);
        (is_allowed && (is_urgent || !has_backlog)).then_some(Grant {
            owner,
            units,
            is_reserve: true,
        })
    }

    fn take(&mut self, grant: Grant, cost: u64, ticket: Option<Ticket>) {
        self.pool(grant).held += grant.units;
        self.apply(grant.owner, Change::Granted { grant, cost }, |requests| {
            if let Some(ticket) = ticket {
                requests.remove(&ticket);
            }
        });
    }

    fn pool(&mut self, grant: Grant) -> &mut Pool {
        if grant.is_reserve {
            &mut self.reserve
        } else {
            &mut self.common
        }
    }

    fn apply(&mut self, owner: Owner, change: Change, edit: impl FnOnce(&mut Requests)) {
        self.tenants.apply(owner.tenant, change, |branches| {
            branches.apply(owner.branch, change, edit)
        });
    }
}

#[cfg(test)]
mod tests;
