//! The lock through which the WAL thread and the driver's task share the [`Executor`].
//!
//! Every commit would pay for a wake-up between the two. So the thread with new WAL locks the executor and writes to the
//! sockets itself, and wakes the task only to set a timer or to end the term.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};

use lakebed_types::Lsn;
use tokio::sync::Notify;

use super::executor::Executor;

#[derive(Debug, Default)]
struct State {
    end: Lsn,
    closed: bool,
    /// `None` between elections.
    executor: Option<Executor>,
}

#[derive(Debug, Default)]
struct Shared {
    /// Held while waiting for `state`, which makes that lock fair. Otherwise a busy WAL thread would starve the task.
    next: Mutex<()>,
    state: Mutex<State>,
    /// Wakes the driver's task.
    changed: Notify,
}

/// The WAL writer's handle. Dropping it stops the driver.
#[derive(Debug)]
pub struct Written(Arc<Shared>);

/// The driver's handle.
#[derive(Debug)]
pub struct Taken(Arc<Shared>);

/// Creates the two handles.
pub fn written() -> (Written, Taken) {
    let shared = Arc::new(Shared::default());
    (Written(shared.clone()), Taken(shared))
}

impl Shared {
    /// `None` after a panic under the lock, which may have left the executor in any state.
    fn with<T>(&self, body: impl FnOnce(&mut State) -> T) -> Option<T> {
        let next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let state = self.state.lock();
        drop(next);
        // A failed assertion must end the term visibly, and not just one thread. Unwinding poisons the lock.
        catch_unwind(AssertUnwindSafe(move || {
            state.ok().map(|mut state| body(&mut state))
        }))
        .ok()?
    }
}

impl Written {
    /// Sends the [`LocalWal`](crate::local_wal::LocalWal) up to `end` to the safekeepers, as far as flow control allows.
    pub fn advance(&self, end: Lsn) {
        let must_wake = self.0.with(|state| {
            state.end = end;
            let executor = state.executor.as_mut();
            executor.is_some_and(|executor| executor.append(end))
        });
        if must_wake != Some(false) {
            self.0.changed.notify_one();
        }
    }

    /// The LSN of the last [`Written::advance`].
    pub fn end(&self) -> Lsn {
        let state = self.0.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.end
    }
}

impl Drop for Written {
    fn drop(&mut self) {
        self.0.with(|state| state.closed = true);
        self.0.changed.notify_one();
    }
}

impl Taken {
    /// Makes the executor available to the writer. A proposer ignores local WAL until it has won its term.
    pub(super) fn install(&self, executor: Executor) {
        self.0.with(|state| state.executor = Some(executor));
    }

    /// `None` if no executor is installed, or after a panic.
    pub(super) fn remove(&self) -> Option<Executor> {
        self.0.with(|state| state.executor.take())?
    }

    /// Locks the executor. `None` as for [`Taken::remove`].
    pub(super) fn with<T>(&self, body: impl FnOnce(&mut Executor) -> T) -> Option<T> {
        self.0.with(|state| state.executor.as_mut().map(body))?
    }

    /// Whether the writer has dropped its handle.
    pub(super) fn is_closed(&self) -> bool {
        self.0.with(|state| state.closed).unwrap_or(true)
    }

    /// Waits until the writer wakes the task.
    pub(super) async fn changed(&self) {
        self.0.changed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn a_panic_under_the_lock_closes_it() {
        let (_written, taken) = written();
        assert_eq!(taken.0.with(|_| panic!("an assertion")), None::<()>);
        assert!(taken.is_closed());
    }

    #[test]
    fn who_always_has_wal_lets_the_driver_in() {
        let shared = Shared::default();
        let turns = Mutex::new(Vec::new());
        let turn = |whose| shared.with(|_| turns.lock().expect("turns").push(whose));
        thread::scope(|scope| {
            shared.with(|_| {
                scope.spawn(|| turn("driver"));
                // Until the driver stands in line: it has what comes before the state.
                let deadline = Instant::now() + Duration::from_secs(60);
                while shared.next.try_lock().is_ok() {
                    assert!(Instant::now() < deadline, "nobody stands in line");
                    thread::yield_now();
                }
            });
            turn("writer");
        });
        assert_eq!(turns.into_inner().expect("turns"), ["driver", "writer"]);
    }
}
