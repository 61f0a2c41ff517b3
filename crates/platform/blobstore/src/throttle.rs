//! Limits the concurrent requests to a store, and lowers the limit while the store answers 503 or 429.
//!
//! The limit follows additive increase and multiplicative decrease. It halves once for all requests that were in flight
//! together, and rises by one after as many successes as it allows.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Overrides [`Limits::concurrency`](crate::Limits::concurrency).
const VARIABLE: &str = "LAKEBED_STORE_CONCURRENCY";
const HIGHEST: usize = 1024;
/// Throttling lowers the limit no further, so that one stalled request does not block all others.
const LOWEST: usize = 4;
/// A store that has served no request for this long is unavailable, not just throttled.
const SERVING: Duration = Duration::from_secs(10);

/// The concurrency that the environment sets, if any.
pub(crate) fn configured(environment: &[(String, String)]) -> Result<Option<usize>, String> {
    let Some((_, value)) = environment.iter().find(|(key, _)| key == VARIABLE) else {
        return Ok(None);
    };
    match value.parse() {
        Ok(number @ LOWEST..=HIGHEST) => Ok(Some(number)),
        _ => Err(format!(
            "{VARIABLE} is `{value}`; set it to a number from {LOWEST} to {HIGHEST}"
        )),
    }
}

#[derive(Debug)]
pub(crate) struct Throttle {
    most: usize,
    turns: Semaphore,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    limit: usize,
    /// Turns in use beyond the limit, which are not passed on.
    excess: usize,
    successes: usize,
    decreases: u64,
    served: Option<Instant>,
}

/// The permission for one request.
pub(crate) struct Turn<'a> {
    throttle: &'a Throttle,
    decreases: u64,
}

impl Throttle {
    pub fn new(most: usize) -> Arc<Throttle> {
        Arc::new(Throttle {
            most,
            turns: Semaphore::new(most),
            state: Mutex::new(State {
                limit: most,
                ..State::default()
            }),
        })
    }

    /// The throttle of this process for an address. Its parts open the store separately, but have one budget.
    pub fn shared(address: &str, most: usize) -> Arc<Throttle> {
        static OPEN: Mutex<BTreeMap<(String, usize), Weak<Throttle>>> = Mutex::new(BTreeMap::new());
        let mut open = OPEN.lock().unwrap_or_else(PoisonError::into_inner);
        open.retain(|_, throttle| throttle.strong_count() > 0);
        let entry = open.entry((address.to_owned(), most)).or_default();
        let throttle = entry.upgrade().unwrap_or_else(|| Throttle::new(most));
        *entry = Arc::downgrade(&throttle);
        throttle
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a turn, in the order of arrival.
    pub async fn turn(&self) -> Turn<'_> {
        self.turns
            .acquire()
            .await
            .expect("the semaphore is never closed")
            .forget();
        Turn {
            throttle: self,
            decreases: self.state().decreases,
        }
    }

    /// Whether the store has served a request lately.
    pub fn is_serving(&self) -> bool {
        self.state().served.is_some_and(|at| at.elapsed() < SERVING)
    }

    /// Whether requests queue because the store asked for fewer.
    pub fn is_slowed(&self) -> bool {
        self.is_serving() && self.state().limit < self.most
    }

    fn release(&self, state: &mut State) {
        match state.excess {
            0 => self.turns.add_permits(1),
            _ => state.excess -= 1,
        }
    }
}

impl Turn<'_> {
    pub fn served(self) {
        let mut state = self.throttle.state();
        state.served = Some(Instant::now());
        if state.limit < self.throttle.most {
            state.successes += 1;
            if state.successes >= state.limit {
                (state.successes, state.limit) = (0, state.limit + 1);
                self.throttle.release(&mut state);
            }
        }
    }

    pub fn throttled(self) {
        let mut state = self.throttle.state();
        if state.decreases == self.decreases {
            let fewer = state.limit.saturating_sub(LOWEST.max(state.limit / 2));
            state.excess += fewer - self.throttle.turns.forget_permits(fewer);
            state.limit -= fewer;
            state.successes = 0;
            state.decreases += 1;
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.throttle.release(&mut self.throttle.state());
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn all(throttle: &Throttle) -> Vec<Turn<'_>> {
        std::iter::from_fn(|| throttle.turn().now_or_never()).collect()
    }

    #[test]
    fn the_limit_halves_once_a_round_and_recovers_by_one() {
        let throttle = Throttle::new(16);
        for expected in [16, 8, 4, 4] {
            let turns = all(&throttle);
            assert_eq!(turns.len(), expected);
            turns.into_iter().for_each(Turn::throttled);
        }
        for expected in (4..=16).chain([16]) {
            let turns = all(&throttle);
            assert_eq!(turns.len(), expected);
            turns.into_iter().for_each(Turn::served);
        }
    }

    #[test]
    fn handles_of_one_address_share_the_configured_limit() {
        let open = |value: &str| {
            let environment = lakebed_s3test::CREDENTIALS.into_iter().chain([(VARIABLE, value)]);
            let environment = environment.map(|(key, value)| (key.to_owned(), value.to_owned()));
            let address = "s3://shared?region=r&endpoint=http://127.0.0.1:9";
            crate::BlobStore::open_as(address, crate::Limits::default(), environment)
        };
        let (first, second) = (open("40").unwrap(), open("40").unwrap());
        let turns = all(&first.throttle);
        assert_eq!((turns.len(), all(&second.throttle).len()), (40, 0));
        for value in ["", "0", "-1", "1025", "many"] {
            assert!(open(value).unwrap_err().to_string().contains("from 4 to 1024"));
        }
    }
}
