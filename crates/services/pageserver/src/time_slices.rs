//! Fair shares of a runtime's threads.
//!
//! A runtime serves tasks in turn, so a tenant with more streams or feeds would get more time. Here, work waits in a
//! [`FairQueue`] with one unit for each thread. Other tasks can join the queue only while a thread is free to run them. So
//! after each quantum of work, a unit is held back until the runtime has polled its sockets and its other tasks.

use std::sync::atomic::{AtomicUsize, Ordering};

use lakebed_fair::{FairQueue, Owner, Request};

#[derive(Debug)]
pub(crate) struct TimeSlices {
    queue: FairQueue,
    quantum: usize,
    spent: AtomicUsize,
}

impl TimeSlices {
    pub fn new(threads: usize, quantum: usize) -> TimeSlices {
        TimeSlices {
            queue: FairQueue::new(threads as u64),
            quantum,
            spent: AtomicUsize::new(0),
        }
    }

    /// Runs `work` in its owner's turn and scope. `cost` is in the unit of the quantum.
    pub async fn run<T>(&self, owner: Owner, cost: usize, work: impl FnOnce() -> T) -> T {
        let permit = self.queue.acquire(Request::new(owner).cost(cost as u64)).await;
        let result = owner.run(work);
        if self.spent.fetch_add(cost, Ordering::Relaxed) + cost >= self.quantum {
            self.spent.store(0, Ordering::Relaxed);
            // In a task of its own, so that the result is not delayed.
            tokio::spawn(async move {
                tokio::task::yield_now().await;
                drop(permit);
            });
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use lakebed_types::TenantId;

    use super::*;

    #[tokio::test]
    async fn more_tasks_and_longer_slices_get_no_more_of_a_thread() {
        let (slices, done) = (
            Arc::new(TimeSlices::new(1, 32)),
            Arc::new(Mutex::new([0_usize; 2])),
        );
        let mut tasks = tokio::task::JoinSet::new();
        for (tenant, cost) in [(0, 32); 20].into_iter().chain([(1, 4); 3]) {
            let (slices, done) = (slices.clone(), done.clone());
            tasks.spawn(async move {
                let owner = Owner::of_tenant(TenantId([tenant; 16]));
                while done.lock().unwrap().iter().sum::<usize>() < 20_000 {
                    slices
                        .run(owner, cost, || done.lock().unwrap()[usize::from(tenant)] += cost)
                        .await;
                }
            });
        }
        tasks.join_all().await;
        let [heavy, light] = *done.lock().unwrap();
        assert!(heavy.abs_diff(light) < 2000, "{heavy} and {light}");
    }
}
