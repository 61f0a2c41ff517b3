//! Rate limits.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::lock;

pub const SECOND: Duration = Duration::from_secs(1);
pub const MINUTE: Duration = Duration::from_secs(60);
/// Keys that one [`Limits`] tracks. Further ones are not limited until a sweep.
const MAX_KEYS: usize = 100_000;

/// A token bucket that holds `count` tokens and refills within `period`.
#[derive(Clone, Debug)]
pub struct Bucket {
    period: Duration,
    cost: Duration,
    full_at: Option<Instant>,
}

impl Bucket {
    pub fn new(count: u32, period: Duration) -> Bucket {
        Bucket {
            period,
            cost: period / count,
            full_at: None,
        }
    }

    fn debt(&self, now: Instant) -> Duration {
        self.full_at
            .map_or(Duration::ZERO, |full_at| full_at.saturating_duration_since(now))
    }

    fn is_empty(&self, now: Instant) -> bool {
        self.debt(now) + self.cost > self.period
    }

    /// Takes a token, if there is one.
    pub fn take(&mut self, now: Instant) -> bool {
        let has_token = !self.is_empty(now);
        if has_token {
            self.full_at = Some(now + self.debt(now) + self.cost);
        }
        has_token
    }

    pub fn refill(&mut self) {
        self.full_at = None;
    }
}

/// A bucket for each key.
pub struct Limits<K> {
    full: Bucket,
    buckets: Mutex<HashMap<K, Bucket>>,
}

impl<K: Eq + Hash> Limits<K> {
    pub fn new(count: u32, period: Duration) -> Limits<K> {
        Limits {
            full: Bucket::new(count, period),
            buckets: Mutex::default(),
        }
    }

    pub fn is_exhausted(&self, key: &K) -> bool {
        lock(&self.buckets)
            .get(key)
            .is_some_and(|bucket| bucket.is_empty(Instant::now()))
    }

    pub fn take(&self, key: K) -> bool {
        let mut buckets = lock(&self.buckets);
        if buckets.len() >= MAX_KEYS && !buckets.contains_key(&key) {
            return true;
        }
        buckets
            .entry(key)
            .or_insert_with(|| self.full.clone())
            .take(Instant::now())
    }

    /// Forgets the buckets that are full again.
    pub fn sweep(&self) {
        let now = Instant::now();
        lock(&self.buckets).retain(|_, bucket| !bucket.debt(now).is_zero());
    }
}

/// Failed logins from an address to an endpoint.
pub struct Failures {
    by_role: Limits<(IpAddr, String, Vec<u8>)>,
    /// Against a client that tries many roles.
    all: Limits<(IpAddr, String)>,
}

impl Failures {
    /// How many roles can use up their allowance before the others are refused too.
    const ROLES: u32 = 10;

    pub fn new(per_minute: u32) -> Failures {
        Failures {
            by_role: Limits::new(per_minute, MINUTE),
            all: Limits::new(per_minute.saturating_mul(Self::ROLES), MINUTE),
        }
    }

    pub fn is_exhausted(&self, address: IpAddr, endpoint: &str, role: &[u8]) -> bool {
        let key = (source(address), endpoint.to_owned());
        self.all.is_exhausted(&key) || self.by_role.is_exhausted(&(key.0, key.1, role.to_vec()))
    }

    pub fn count(&self, address: IpAddr, endpoint: &str, role: &[u8]) {
        if self
            .by_role
            .take((source(address), endpoint.to_owned(), role.to_vec()))
        {
            self.all.take((source(address), endpoint.to_owned()));
        }
    }

    pub fn sweep(&self) {
        self.by_role.sweep();
        self.all.sweep();
    }
}

/// The key for a client's limits. An IPv6 host usually has a whole /64.
pub fn source(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_logins_lock_out_their_own_role_until_many_were_tried() {
        let (failures, address) = (Failures::new(1), Ipv6Addr::LOCALHOST.into());
        (0..100).for_each(|_| failures.count(address, "dev", b"worker"));
        assert!(
            failures.is_exhausted(address, "dev", b"worker")
                && !failures.is_exhausted(address, "dev", b"app")
        );
        (0..100).for_each(|role| failures.count(address, "dev", &[role]));
        assert!(
            failures.is_exhausted(address, "dev", b"app") && !failures.is_exhausted(address, "other", b"app")
        );
    }

    #[test]
    fn a_bucket_allows_a_burst_and_then_its_rate() {
        let (mut bucket, start) = (Bucket::new(3, MINUTE), Instant::now());
        let taken =
            [0, 0, 0, 0, 19, 20, 20, 500, 500, 500, 500].map(|at| u8::from(bucket.take(start + SECOND * at)));
        assert_eq!(taken, [1, 1, 1, 0, 0, 1, 0, 1, 1, 1, 0]);
    }
}
