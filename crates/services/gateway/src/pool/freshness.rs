//! Decides which sessions a backend is too old for. It performs no I/O.
//!
//! No session may meet what a library has kept of a schema older than its login. That rests only on the order of events
//! in this process. The durations merely decide how soon older sessions get new backends too.

use std::time::{Duration, Instant};

/// An outdated backend serves older sessions up to this age, so that a long migration does not replace it at each step.
const MIN_AGE: Duration = Duration::from_secs(30);
/// Frees the memory of caches. Each backend gets a share of it between a half and one, so that they do not end together.
const MAX_AGE: Duration = Duration::from_secs(3600);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub struct Freshness {
    /// Before its login.
    started: Instant,
    expires: Instant,
    /// `is_outdated` covers the changes that were committed before this.
    pub checked: Instant,
    pub is_outdated: bool,
    /// Its login only imitates that of its class, whose defaults or privileges have changed.
    pub is_substitute: bool,
}

impl Freshness {
    pub fn new(started: Instant, share: f64) -> Freshness {
        Freshness {
            started,
            expires: started + MAX_AGE.mul_f64(share),
            checked: started,
            is_outdated: false,
            is_substitute: false,
        }
    }

    pub fn needs_check(&self, login: Instant, now: Instant) -> bool {
        login >= self.checked || now - self.checked >= CHECK_INTERVAL
    }

    pub fn has_expired(&self, now: Instant) -> bool {
        now >= self.expires || self.is_outdated && now - self.started >= MIN_AGE
    }

    pub fn suits(&self, login: Instant, now: Instant) -> bool {
        !self.has_expired(now) && (login < self.started || !self.is_outdated && !self.is_substitute)
    }
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    /// Lends one slot 10,000 times, and returns the backends started. The clock often stands still.
    fn simulate(seed: u64, step: Duration, logins: f64, changes: f64) -> u32 {
        let (mut random, mut now) = (StdRng::seed_from_u64(seed), Instant::now());
        let (mut schema, mut compiled, mut started) = (0, 0, 0);
        let (mut sessions, mut backend) = ([(now, 0); 4], Freshness::new(now, 1.0));
        for _ in 0..10_000 {
            now += step * random.random_range(0..3);
            schema += u32::from(random.random_bool(changes));
            if random.random_bool(logins) {
                sessions[random.random_range(0..4)] = (now, schema);
            }
            let (login, needed) = sessions[random.random_range(0..4)];
            if backend.needs_check(login, now) {
                (backend.checked, backend.is_outdated) = (now, compiled != schema);
            }
            if !backend.suits(login, now) {
                (backend, compiled, started) = (Freshness::new(now, 1.0), schema, started + 1);
            }
            assert!(compiled >= needed, "seed {seed}");
        }
        started
    }

    #[test]
    fn no_session_meets_an_older_schema_and_backends_are_replaced_gradually() {
        for seed in 0..10 {
            let step = Duration::from_millis(10);
            simulate(seed, step, 0.2, 0.2);
            assert_eq!(simulate(seed, step, 1.0, 0.0), 0);
            assert!((3..12).contains(&simulate(seed, step, 0.0, 1.0)));
            assert_eq!(simulate(seed, Duration::from_secs(1), 0.0, 0.0), 2);
        }
    }
}
