//! A semaphore that serves its waiters in the order of the [scheduler](crate::scheduler). It needs no runtime.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use crate::scheduler::{Grant, Request, Scheduler, Ticket};

/// Units of a resource that tenants and branches share fairly. One owner can use all common units while no other wants them.
#[derive(Clone, Debug)]
pub struct FairQueue(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    scheduler: Scheduler,
    wakers: BTreeMap<Ticket, Waker>,
    /// Grants that their waiters have not collected yet.
    granted: BTreeMap<Ticket, Grant>,
}

/// Units that return to their queue when this is dropped.
#[derive(Debug)]
#[must_use]
pub struct Permit {
    queue: FairQueue,
    grant: Grant,
}

/// Withdraws a request whose future is dropped.
struct Waiter<'a> {
    queue: &'a FairQueue,
    request: Request,
    ticket: Option<Ticket>,
}

impl FairQueue {
    /// A queue without a reserve.
    pub fn new(units: u64) -> FairQueue {
        FairQueue::with_reserve(units, 0)
    }

    /// A queue with `reserve` further units for urgent requests and for branches that hold at most half that many.
    pub fn with_reserve(common: u64, reserve: u64) -> FairQueue {
        let queue = FairQueue(Arc::default());
        queue.resize(common, reserve);
        queue
    }

    /// Changes the limits. Existing permits stay valid.
    pub fn resize(&self, common: u64, reserve: u64) {
        self.change(|state| state.scheduler.resize(common, reserve));
    }

    /// The units in use.
    pub fn held(&self) -> u64 {
        self.state().scheduler.held()
    }

    /// Returns a permit if that needs no wait.
    pub fn try_acquire(&self, request: Request) -> Option<Permit> {
        let grant = self.change(|state| state.scheduler.try_grant(request))?;
        Some(Permit {
            queue: self.clone(),
            grant,
        })
    }

    /// Waits for a permit. Dropping the future withdraws the request and loses no units.
    pub async fn acquire(&self, request: Request) -> Permit {
        if let Some(permit) = self.try_acquire(request) {
            return permit;
        }
        let ticket = self.change(|state| state.scheduler.enqueue(request));
        let mut waiter = Waiter {
            queue: self,
            request,
            ticket: Some(ticket),
        };
        let grant = poll_fn(|context| self.collect(ticket, context.waker())).await;
        waiter.ticket.take();
        Permit {
            queue: self.clone(),
            grant,
        }
    }

    fn collect(&self, ticket: Ticket, waker: &Waker) -> Poll<Grant> {
        let mut state = self.state();
        if let Some(grant) = state.granted.remove(&ticket) {
            return Poll::Ready(grant);
        }
        let _replaced = state.wakers.insert(ticket, waker.clone());
        drop(state);
        Poll::Pending
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies a change and serves the waiters that it admits.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let (mut state, mut wakers) = (self.state(), Vec::new());
        let result = change(&mut state);
        while let Some((ticket, grant)) = state.scheduler.grant_next() {
            state.granted.insert(ticket, grant);
            wakers.extend(state.wakers.remove(&ticket));
        }
        // Waking or dropping a waker can drop its task, and with it a permit.
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        result
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.queue.change(|state| state.scheduler.release(self.grant));
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };
        let _waker = self.queue.change(|state| {
            match state.granted.remove(&ticket) {
                Some(grant) => state.scheduler.release(grant),
                None => state.scheduler.cancel(ticket, self.request),
            }
            state.wakers.remove(&ticket)
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Wake};

    use super::*;
    use crate::Owner;

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn a_waiter_that_is_dropped_before_or_after_its_grant_passes_it_on() {
        let (queue, request, wakes) = (
            FairQueue::new(1),
            Request::new(Owner::default()),
            Arc::<Wakes>::default(),
        );
        let permit = queue.try_acquire(request).unwrap();
        let [before, after, mut last] = [(); 3].map(|()| {
            let mut waiting = Box::pin(queue.acquire(request));
            assert!(
                waiting
                    .as_mut()
                    .poll(&mut Context::from_waker(Waker::noop()))
                    .is_pending()
            );
            waiting
        });
        let waker = Waker::from(wakes.clone());
        let mut is_ready = || last.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
        drop((before, permit));
        assert!(!is_ready());
        drop(after);
        assert_eq!(wakes.0.load(Ordering::Relaxed), 1);
        assert!(is_ready());
        let state = queue.state();
        assert!(state.scheduler.held() == 0 && state.wakers.is_empty() && state.granted.is_empty());
    }
}
