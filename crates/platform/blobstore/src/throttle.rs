//! Limits the concurrent requests to a store, and lowers the limit while the store answers 503 or 429.
//!
//! The limit follows additive increase and multiplicative decrease. It halves once for all requests that were in flight
//! together, and rises by one after as many successes as it allows. Tenants and branches share it fairly.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use lakebed_fair::{FairQueue, Permit, Request};
use tokio::time::Instant;

/// Overrides [`Limits::concurrency`](crate::Limits::concurrency).
const VARIABLE: &str = "LAKEBED_STORE_CONCURRENCY";
const HIGHEST: usize = 1024;
/// Throttling lowers the limit no further, so that one stalled request does not block all others.
const LOWEST: usize = 4;
/// The most turns that are reserved for manifests and light users.
const RESERVE: usize = 8;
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

/// The common and the reserved turns of a limit.
fn divide(limit: usize) -> (u64, u64) {
    let reserve = (limit.saturating_sub(LOWEST) / 2).min(RESERVE);
    ((limit - reserve) as u64, reserve as u64)
}

#[derive(Debug)]
pub(crate) struct Throttle {
    most: usize,
    turns: FairQueue,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    limit: usize,
    successes: usize,
    decreases: u64,
    served: Option<Instant>,
}

/// The permission for one request.
pub(crate) struct Turn<'a> {
    throttle: &'a Throttle,
    decreases: u64,
    _permit: Permit,
}

impl Throttle {
    pub fn new(most: usize) -> Arc<Throttle> {
        let (common, reserve) = divide(most);
        Arc::new(Throttle {
            most,
            turns: FairQueue::with_reserve(common, reserve),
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

    pub async fn turn(&self, request: Request) -> Turn<'_> {
        Turn {
            _permit: self.turns.acquire(request).await,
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

    fn set_limit(&self, limit: usize, state: &mut State) {
        (state.successes, state.limit) = (0, limit);
        let (common, reserve) = divide(limit);
        self.turns.resize(common, reserve);
    }
}

impl Turn<'_> {
    pub fn served(self) {
        let mut state = self.throttle.state();
        state.served = Some(Instant::now());
        if state.limit < self.throttle.most {
            state.successes += 1;
            if state.successes >= state.limit {
                self.throttle.set_limit(state.limit + 1, &mut state);
            }
        }
    }

    pub fn throttled(self) {
        let mut state = self.throttle.state();
        if state.decreases == self.decreases {
            let halved = LOWEST.max(state.limit / 2).min(state.limit);
            self.throttle.set_limit(halved, &mut state);
            state.decreases += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use lakebed_fair::Owner;
    use lakebed_types::TenantId;

    use super::*;

    fn all(throttle: &Throttle) -> Vec<Turn<'_>> {
        let request = |tenant| Request::new(Owner::of_tenant(TenantId([tenant; 16])));
        (1..)
            .map_while(|tenant| throttle.turn(request(tenant)).now_or_never())
            .collect()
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
