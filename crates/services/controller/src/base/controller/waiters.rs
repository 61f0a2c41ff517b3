//! The requests that wait for operations.

use std::collections::BTreeMap;

use lakebed_placement::operation::OperationId;
use tokio::sync::watch;

#[derive(Default)]
pub(crate) struct Interest {
    requests: usize,
    /// Those of them that pass the notices to their client.
    readers: usize,
    /// No attempt has failed since the last of them arrived.
    wants_attempt: bool,
}

#[derive(Default)]
pub(crate) struct Waiters(watch::Sender<BTreeMap<OperationId, Interest>>);

/// Counts as waiting until it is dropped.
pub(crate) struct Waiter<'a>(&'a Waiters, OperationId, bool);

impl Waiters {
    pub fn add(&self, id: OperationId, sees_notices: bool) -> Waiter<'_> {
        self.0.send_modify(|all| {
            let interest = all.entry(id).or_default();
            interest.requests += 1;
            interest.readers += usize::from(sees_notices);
            interest.wants_attempt = true;
        });
        Waiter(self, id, sees_notices)
    }

    pub fn see_notices(&self, id: OperationId) -> bool {
        self.0
            .borrow()
            .get(&id)
            .is_some_and(|interest| interest.readers > 0)
    }

    pub fn want_attempt(&self, id: OperationId) -> bool {
        self.0
            .borrow()
            .get(&id)
            .is_some_and(|interest| interest.wants_attempt)
    }

    pub fn attempted(&self, id: OperationId) {
        self.0.send_if_modified(|all| {
            all.get_mut(&id)
                .is_some_and(|interest| std::mem::take(&mut interest.wants_attempt))
        });
    }

    /// Announces a change of an operation that is not in the Raft log.
    pub fn wake(&self) {
        self.0.send_modify(|_| ());
    }

    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<OperationId, Interest>> {
        self.0.subscribe()
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let Waiter(waiters, id, sees_notices) = *self;
        waiters.0.send_modify(|all| {
            if let Some(interest) = all.get_mut(&id) {
                interest.requests -= 1;
                interest.readers -= usize::from(sees_notices);
            }
            all.retain(|_, interest| interest.requests > 0);
        });
    }
}
