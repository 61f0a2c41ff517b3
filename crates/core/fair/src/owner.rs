//! The branch that work is charged to.
//!
//! A branch reads its ancestors' layers, so the data does not identify the reader. A read therefore runs in its owner's
//! scope, as it would in a tracing span. A spawned task or thread does not inherit the scope.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;

use lakebed_types::{TenantId, TimelineId};

thread_local! {
    static CURRENT: Cell<Option<Owner>> = const { Cell::new(None) };
}

/// A branch, with all its shards. The default stands for the node itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner {
    pub(crate) tenant: u128,
    pub(crate) branch: u128,
}

impl Owner {
    /// A branch.
    pub fn new(tenant: TenantId, timeline: TimelineId) -> Owner {
        Owner {
            tenant: u128::from_be_bytes(tenant.0),
            branch: u128::from_be_bytes(timeline.0),
        }
    }

    /// For work that concerns a whole tenant. It has the share of one branch.
    pub fn of_tenant(tenant: TenantId) -> Owner {
        Owner::new(tenant, TimelineId([0; 16]))
    }

    /// Its tenant, unless it is the node.
    pub fn tenant(self) -> Option<TenantId> {
        (self != Owner::default()).then_some(TenantId(self.tenant.to_be_bytes()))
    }

    /// Its timeline, if it is a branch.
    pub fn timeline(self) -> Option<TimelineId> {
        (self.branch != 0).then_some(TimelineId(self.branch.to_be_bytes()))
    }

    /// The owner of the innermost scope.
    #[inline]
    pub fn current() -> Option<Owner> {
        CURRENT.get()
    }

    /// Runs `work` in this owner's scope.
    pub fn run<T>(self, work: impl FnOnce() -> T) -> T {
        struct Restore(Option<Owner>);
        impl Drop for Restore {
            fn drop(&mut self) {
                CURRENT.set(self.0);
            }
        }
        let _restore = Restore(CURRENT.replace(Some(self)));
        work()
    }

    /// Polls `work` in this owner's scope.
    pub async fn scope<T>(self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|context| self.run(|| work.as_mut().poll(context))).await
    }
}

#[cfg(test)]
pub(crate) fn owner(tenant: u128, branch: u128) -> Owner {
    Owner { tenant, branch }
}
