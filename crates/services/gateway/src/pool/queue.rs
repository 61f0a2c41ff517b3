//! Decides which session gets which backend of a pool, and when backends start and end. It performs no I/O.
//!
//! Each backend occupies one of the agent's slots from before its login until after its exit. A backend serves only sessions
//! of its [`Class`], so a full pool replaces backends to follow the demand.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// `DROP DATABASE` and `CREATE DATABASE ... TEMPLATE` wait 5 seconds for other backends to leave the database.
pub const REVIEW_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a session waits before a backend of another class is replaced for it. Starting one takes about as long.
pub const REPLACE_AFTER: Duration = Duration::from_millis(10);
/// How long sessions wait without progress before other gateways must give up a slot.
const STARVATION: Duration = Duration::from_millis(100);
/// The pause after Postgres has refused a backend because of a connection limit.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// From this age a pin counts as lasting, and may make the pool exceed its size.
const LASTING_PIN: Duration = Duration::from_secs(2);
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Identifies the settings that a backend cannot change after its login.
pub type Class = u128;

struct Entry<T> {
    class: Class,
    since: Instant,
    item: T,
}

/// What the agent needs to know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    pub seen: u64,
    pub returned: u64,
    pub wants: bool,
    pub starves: bool,
    pub pinned: u64,
    pub has_spare: bool,
}

pub enum Step<'a, B, W> {
    /// Start a backend like this waiter's login, and then call [`Queue::opened`] or [`Queue::failed`].
    Open(&'a W),
    /// End it, and then call [`Queue::closed`].
    Close(B),
    TimeOut(W),
}

pub struct Queue<B, W> {
    /// The most recently used is last.
    idle: Vec<Entry<B>>,
    waiting: VecDeque<Entry<W>>,
    opening: Vec<Class>,
    /// Since when each of the loans has had state that cannot move.
    pub pins: BTreeMap<u64, Instant>,
    discarded: Vec<B>,
    /// Includes `discarded`.
    closing: u64,
    /// Slots without a backend.
    free: u64,
    granted: u64,
    returned: u64,
    recalled: u64,
    last_served: Instant,
    retry_at: Instant,
}

impl<B, W> Queue<B, W> {
    pub fn new(now: Instant) -> Self {
        Queue {
            idle: Vec::new(),
            waiting: VecDeque::new(),
            opening: Vec::new(),
            pins: BTreeMap::new(),
            discarded: Vec::new(),
            closing: 0,
            free: 0,
            granted: 0,
            returned: 0,
            recalled: 0,
            last_served: now,
            retry_at: now,
        }
    }

    pub fn grant(&mut self, granted: u64, recalled: u64) {
        self.free += granted.saturating_sub(self.granted);
        (self.granted, self.recalled) = (granted.max(self.granted), recalled);
    }

    /// Prefers the session's last backend, and then the one that was used last.
    pub fn take(&mut self, class: Class, is_own: impl Fn(&B) -> bool) -> Option<B> {
        let find = |is_any: bool| {
            self.idle
                .iter()
                .rposition(|idle| idle.class == class && (is_any || is_own(&idle.item)))
        };
        let index = find(false).or_else(|| find(true))?;
        Some(self.idle.remove(index).item)
    }

    /// For a session for which [`Queue::take`] has nothing.
    pub fn wait(&mut self, class: Class, item: W, since: Instant) {
        self.waiting.push_back(Entry { class, since, item });
    }

    /// Removes the first waiter that matches.
    pub fn withdraw(&mut self, matches: impl Fn(&W) -> bool) -> Option<W> {
        let index = self.waiting.iter().position(|waiter| matches(&waiter.item))?;
        self.waiting.remove(index).map(|waiter| waiter.item)
    }

    /// Takes back a clean backend, and returns it with its next session if one waits.
    pub fn put(&mut self, class: Class, backend: B, now: Instant) -> Option<(W, B)> {
        if self.owes_slot() || self.neglects_others(class, now) {
            self.discard(backend);
            return None;
        }
        self.offer(class, backend, now)
    }

    /// As [`Queue::put`]. A new backend serves one session whatever else needs its slot, which guarantees progress.
    pub fn opened(&mut self, class: Class, backend: B, now: Instant) -> Option<(W, B)> {
        self.end_opening(class);
        self.offer(class, backend, now)
    }

    pub fn failed(&mut self, class: Class) {
        self.end_opening(class);
        self.free += 1;
    }

    pub fn pause_opening(&mut self, now: Instant) {
        self.retry_at = now + RETRY_DELAY;
    }

    pub fn discard(&mut self, backend: B) {
        self.closing += 1;
        self.discarded.push(backend);
    }

    /// Discards the backends that have been unused for [`REVIEW_INTERVAL`], except those that `keeps` accepts.
    pub fn review(&mut self, now: Instant, mut keeps: impl FnMut(&mut B) -> bool) {
        let unused = self
            .idle
            .partition_point(|idle| now - idle.since >= REVIEW_INTERVAL);
        for idle in Vec::from_iter(self.idle.extract_if(..unused, |idle| !keeps(&mut idle.item))) {
            self.discard(idle.item);
        }
    }

    pub fn closed(&mut self) {
        self.closing -= 1;
        self.free += 1;
    }

    pub fn has_discarded(&self) -> bool {
        !self.discarded.is_empty()
    }

    pub fn has_waiters(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The number of waiters, and the longest wait.
    pub fn waits(&self, now: Instant) -> (usize, Duration) {
        (
            self.waiting.len(),
            self.waiting
                .front()
                .map_or(Duration::ZERO, |first| now - first.since),
        )
    }

    pub fn has_slots(&self) -> bool {
        self.granted > self.returned
    }

    /// Whether a session of this gateway or another needs a backend.
    pub fn is_contended(&self) -> bool {
        self.has_waiters() || self.owes_slot()
    }

    /// To be called until it returns `None`, before each [`Queue::demand`].
    pub fn step(&mut self, now: Instant) -> Option<Step<'_, B, W>> {
        let repaid = self.free.min(self.recalled.saturating_sub(self.returned));
        (self.free, self.returned) = (self.free - repaid, self.returned + repaid);
        if self
            .waiting
            .front()
            .is_some_and(|first| now - first.since >= WAIT_TIMEOUT)
        {
            return self.waiting.pop_front().map(|first| Step::TimeOut(first.item));
        }
        let next = self.unprovided().next();
        if let Some(index) = next.filter(|_| self.free > 0 && now >= self.retry_at) {
            self.free -= 1;
            self.opening.push(self.waiting[index].class);
            return Some(Step::Open(&self.waiting[index].item));
        }
        self.returned += std::mem::take(&mut self.free);
        let next = self.unprovided().nth(self.closing as usize);
        let is_needed =
            self.owes_slot() || next.is_some_and(|index| now - self.waiting[index].since >= REPLACE_AFTER);
        if self
            .idle
            .first()
            .is_some_and(|oldest| is_needed || now - oldest.since >= IDLE_TIMEOUT)
        {
            let oldest = self.idle.remove(0);
            self.discard(oldest.item);
        }
        self.discarded.pop().map(Step::Close)
    }

    pub fn demand(&self, now: Instant) -> Demand {
        let first = self.unprovided().next().filter(|_| now >= self.retry_at);
        let stalled = first.map(|index| now - self.waiting[index].since.max(self.last_served));
        Demand {
            seen: self.granted,
            returned: self.returned,
            wants: first.is_some(),
            starves: self.opening.is_empty() && stalled >= Some(STARVATION),
            pinned: self
                .pins
                .values()
                .filter(|since| now - **since >= LASTING_PIN)
                .count() as u64,
            has_spare: self
                .idle
                .first()
                .is_some_and(|oldest| now - oldest.since >= STARVATION),
        }
    }

    fn offer(&mut self, class: Class, item: B, now: Instant) -> Option<(W, B)> {
        let Some(index) = self.waiting.iter().position(|waiter| waiter.class == class) else {
            self.idle.push(Entry {
                class,
                since: now,
                item,
            });
            return None;
        };
        self.last_served = now;
        self.waiting.remove(index).map(|waiter| (waiter.item, item))
    }

    fn end_opening(&mut self, class: Class) {
        let index = self.opening.iter().position(|own| *own == class);
        self.opening.swap_remove(index.expect("a step has opened it"));
    }

    fn owes_slot(&self) -> bool {
        self.returned + self.closing + self.free < self.recalled
    }

    /// Whether another class waits much longer than `class`, with no backend on its way.
    fn neglects_others(&self, class: Class, now: Instant) -> bool {
        let Some(first) = self.waiting.front().filter(|first| first.class != class) else {
            return false;
        };
        let own = self.waiting.iter().find(|waiter| waiter.class == class);
        let own_wait = own.map_or(Duration::ZERO, |own| now - own.since);
        self.closing + self.free == 0
            && !self.opening.contains(&first.class)
            && now - first.since >= 2 * own_wait + REPLACE_AFTER
    }

    /// The positions of the waiters for which no backend is starting.
    fn unprovided(&self) -> impl Iterator<Item = usize> {
        let mut opening = self.opening.clone();
        (0..self.waiting.len()).filter(move |&index| {
            let found = opening
                .iter()
                .position(|class| *class == self.waiting[index].class);
            found.map(|found| opening.swap_remove(found)).is_none()
        })
    }
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    /// Runs 12 busy sessions for 3,000 steps of a millisecond. Returns the backends started and the longest wait.
    fn simulate(seed: u64, size: u64, classes: Class, has_faults: bool) -> (u32, Duration) {
        let (mut random, mut now) = (StdRng::seed_from_u64(seed), Instant::now());
        let mut queue = Queue::<Class, (Class, Instant)>::new(now);
        let mut thinking: Vec<Class> = (0..12).map(|session| session % classes).collect();
        let (mut lent, mut opening, mut closing) = (Vec::new(), Vec::new(), 0);
        let (mut started, mut longest, mut recalled) = (0, Duration::ZERO, 0);
        for round in 0..6000 {
            now += Duration::from_millis(1);
            for class in thinking.extract_if(.., |_| round < 3000 && random.random_bool(0.7)) {
                match queue.take(class, |_| false) {
                    Some(backend) => lent.push((class, backend)),
                    None => queue.wait(class, (class, now), now),
                }
            }
            let mut served = Vec::new();
            let is_faulty = has_faults && random.random_bool(0.02);
            for (class, backend) in lent.extract_if(.., |_| random.random_bool(0.7)) {
                assert_eq!(class, backend, "seed {seed}");
                thinking.push(class);
                match is_faulty {
                    true => queue.discard(backend),
                    false => served.extend(queue.put(class, backend, now)),
                }
            }
            for class in opening.extract_if(.., |_| random.random_bool(0.3)) {
                match is_faulty {
                    true => queue.failed(class),
                    false => served.extend(queue.opened(class, class, now)),
                }
            }
            for ((class, since), backend) in served {
                longest = longest.max(now - since);
                lent.push((class, backend));
            }
            if closing > 0 && random.random_bool(0.5) {
                closing -= 1;
                queue.closed();
            }
            queue.review(now, |_| false);
            while let Some(step) = queue.step(now) {
                match step {
                    Step::Open(&(class, _)) => {
                        started += 1;
                        opening.push(class);
                    }
                    Step::Close(_) => closing += 1,
                    Step::TimeOut(_) => panic!("seed {seed}"),
                }
            }
            let demand = queue.demand(now);
            let held = demand.seen - demand.returned;
            assert_eq!(
                (lent.len() + opening.len() + closing + queue.idle.len()) as u64,
                held,
                "seed {seed}"
            );
            if is_faulty && held > 0 {
                recalled = demand.returned + 1;
            }
            queue.grant(demand.seen + u64::from(demand.wants && held < size), recalled);
        }
        assert!(!queue.has_slots() && !queue.has_waiters(), "seed {seed}");
        (started, longest)
    }

    #[test]
    fn each_backend_has_a_slot_and_no_class_starves() {
        for seed in 0..30 {
            let (_, longest) = simulate(seed, 1 + seed % 5, 1 + Class::from(seed % 6), seed % 4 != 0);
            assert!(longest < Duration::from_millis(500), "seed {seed}: {longest:?}");
        }
    }

    #[test]
    fn a_steady_load_keeps_its_backends() {
        assert_eq!(simulate(0, 4, 1, false).0, 4);
        let (started, _) = simulate(0, 4, 2, false);
        assert!(started < 12, "{started}");
    }

    #[test]
    fn a_session_gets_its_last_backend_again() {
        let now = Instant::now();
        let mut queue = Queue::<_, ()>::new(now);
        for backend in 1..=3 {
            queue.put(0, backend, now);
        }
        assert_eq!(
            [(); 2].map(|()| queue.take(0, |backend| *backend == 1)),
            [Some(1), Some(3)]
        );
    }

    #[test]
    fn a_backend_that_passes_its_reviews_stays_until_the_timeout() {
        let now = Instant::now();
        let mut queue = Queue::<_, ()>::new(now);
        for is_kept in [true, false] {
            queue.put(0, is_kept, now);
        }
        queue.review(now + REVIEW_INTERVAL / 2, |_| false);
        queue.review(now + REVIEW_INTERVAL, |is_kept| *is_kept);
        assert!(matches!(
            queue.step(now + REVIEW_INTERVAL),
            Some(Step::Close(false))
        ));
        assert!(queue.step(now + IDLE_TIMEOUT / 2).is_none());
        assert!(matches!(queue.step(now + IDLE_TIMEOUT), Some(Step::Close(true))));
    }

    #[test]
    fn a_recall_goes_before_waiters_who_then_starve_and_time_out() {
        let now = Instant::now();
        let mut queue = Queue::new(now);
        ["first", "second"]
            .into_iter()
            .for_each(|name| queue.wait(0, name, now));
        queue.grant(1, 0);
        assert!(matches!(queue.step(now), Some(Step::Open(&"first"))));
        queue.grant(1, 1);
        assert_eq!(queue.opened(0, (), now), Some(("first", ())));
        assert_eq!(queue.put(0, (), now), None);
        assert!(matches!(queue.step(now), Some(Step::Close(()))));
        assert_eq!(queue.demand(now).returned, 0);
        queue.closed();
        assert!(queue.step(now).is_none());
        assert_eq!(queue.demand(now).returned, 1);
        assert!(!queue.demand(now).starves && queue.demand(now + STARVATION).starves);
        assert!(matches!(
            queue.step(now + WAIT_TIMEOUT),
            Some(Step::TimeOut("second"))
        ));
    }
}
