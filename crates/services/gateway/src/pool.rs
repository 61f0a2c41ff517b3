//! Transaction pooling: a session borrows a backend for a request, and returns it once the shim reports it clean.
//!
//! [`queue`] makes the decisions, [`client`] is a session's side, and [`driver`] starts and ends backends within the slots
//! that the agent grants. A loan involves neither the driver nor the agent.

mod backend;
mod client;
mod driver;
mod freshness;
mod initial_values;
mod logins;
mod protocol;
mod queue;
mod reported;

use std::sync::{Arc, Mutex};
use std::time::Instant;

use lakebed_pgwire::scram::ClientKey;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

use self::backend::Backend;
pub use self::backend::Profile;
pub use self::client::{Claim, Client};
pub use self::driver::Pools;
pub use self::initial_values::{InitialValues, Overrides};
pub use self::logins::Admitted;
pub use self::protocol::FIRST_CLIENT_ID;
use self::queue::{Class, Demand, Queue};
pub use self::reported::Reported;
use crate::account::Account;
use crate::endpoints::Environment;
use crate::lock;
use crate::metrics::Counted;

/// A backend, or why the session gets none.
type Outcome = Result<Box<Backend>, String>;

/// What it takes to start a backend for a session.
struct Origin {
    account: Account,
    admitted: Arc<Admitted>,
    /// The compute's count before the password was read. `None` for a compute of release 0.3.0, which takes no reports back.
    terminations: Option<u64>,
    environment: Arc<Environment>,
    /// The session's thread, so that the backends' sockets are spread as the sessions are.
    thread: Handle,
}

struct Waiter {
    origin: Arc<Origin>,
    outcome: oneshot::Sender<Outcome>,
}

impl Waiter {
    fn fail(self, cause: impl Into<String>) {
        let _ = self.outcome.send(Err(cause.into()));
    }
}

/// The backends of one role and database.
struct Pool {
    id: u64,
    state: Mutex<State>,
    /// Wakes the driver.
    changed: Arc<Notify>,
}

struct State {
    queue: Queue<Box<Backend>, Waiter>,
    reported: Demand,
    /// When the agent was told of waiters, unless it knows that there are none.
    reported_waits: Option<Instant>,
    shares_state: bool,
    /// Of the latest login, because the password of an earlier one may have changed.
    password: ClientKey,
}

impl State {
    fn lend(&mut self, next: Option<(Waiter, Box<Backend>)>) {
        if let Some((waiter, backend)) = next
            && let Err(Ok(backend)) = waiter.outcome.send(Ok(backend))
        {
            self.queue.discard(backend);
        }
    }
}

impl Pool {
    /// Cancel-safe.
    async fn borrow(&self, origin: &Arc<Origin>, last_loan: u64) -> Outcome {
        let mut place = {
            let mut state = lock(&self.state);
            while let Some(mut backend) = state.queue.take(origin.admitted.profile.class, |backend| {
                backend.occupant.loan == last_loan
            }) {
                if backend.is_silent() {
                    return Ok(backend);
                }
                state.queue.discard(backend);
                self.changed.notify_one();
            }
            let (outcome, receiver) = oneshot::channel();
            let waiter = Waiter {
                origin: origin.clone(),
                outcome,
            };
            let since = Instant::now();
            state.queue.wait(origin.admitted.profile.class, waiter, since);
            if !state.reported.wants {
                self.changed.notify_one();
            }
            Place {
                pool: self,
                origin,
                receiver,
                since,
                _counted: Counted::new(&origin.environment.metrics.pool_waiting),
            }
        };
        (&mut place.receiver)
            .await
            .expect("the pool responds to each waiter")
    }

    fn put(&self, class: Class, backend: Box<Backend>) {
        let (mut state, now) = (lock(&self.state), Instant::now());
        let next = match backend.freshness.has_expired(now) {
            true => {
                state.queue.discard(backend);
                None
            }
            false => state.queue.put(class, backend, now),
        };
        state.lend(next);
        if state.queue.has_discarded() {
            self.changed.notify_one();
        }
    }

    fn discard(&self, backend: Box<Backend>) {
        lock(&self.state).queue.discard(backend);
        self.changed.notify_one();
    }
}

/// A session's place in the queue. Dropping it passes on a backend that has just arrived.
struct Place<'a> {
    pool: &'a Pool,
    origin: &'a Arc<Origin>,
    receiver: oneshot::Receiver<Outcome>,
    since: Instant,
    _counted: Counted,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.origin
            .environment
            .metrics
            .pool_wait_seconds
            .observe(self.since.elapsed().as_secs_f64());
        if self.receiver.is_terminated() {
            return;
        }
        lock(&self.pool.state)
            .queue
            .withdraw(|waiter| Arc::ptr_eq(&waiter.origin, self.origin));
        if let Ok(Ok(backend)) = self.receiver.try_recv() {
            self.pool.put(self.origin.admitted.profile.class, backend);
        }
    }
}
