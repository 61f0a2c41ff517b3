//! Divides a compute's connections among its pools. It performs no I/O.
//!
//! A free slot goes to the pool with the fewest. If there is none, each request recalls one slot from another pool. That may
//! take as long as a transaction, so a repeated request recalls from the next.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::ledger::{Demand, Grant, Holder, Ledger};

/// Connections that stay free for logins.
const HEADROOM: u64 = 5;

/// A role and a database.
pub type Key = [Bytes; 2];

#[derive(Default)]
pub struct Budget {
    /// Of each pool.
    size: u64,
    /// Of all pools.
    pub limit: u64,
    ledgers: BTreeMap<Key, Ledger>,
    turns: u64,
    /// For the caller to take and send.
    pub changed: BTreeMap<Holder, Grant>,
}

impl Budget {
    /// `connections`: those that are neither reserved nor used outside the pools. This repeats every request, because
    /// older gateways do not.
    pub fn resize(&mut self, size: u64, connections: u64) {
        (self.size, self.limit) = (size, (connections - HEADROOM.min(connections / 2)).max(1));
        self.balance(|_| true);
    }

    pub fn note(&mut self, key: &Key, holder: Holder, demand: Demand) {
        self.ledgers.entry(key.clone()).or_default().note(holder, demand);
        self.balance(|own| own == key);
    }

    /// Frees all slots of the holders that match.
    pub fn remove(&mut self, matches: impl Fn(Holder) -> bool) {
        self.ledgers.retain(|_, ledger| {
            ledger.remove(&matches);
            !ledger.is_empty()
        });
        self.balance(|_| false);
    }

    pub fn held(&self) -> u64 {
        self.ledgers.values().map(Ledger::held).sum()
    }

    pub fn demands(&self) -> impl Iterator<Item = Demand> {
        self.ledgers.values().flat_map(Ledger::demands)
    }

    fn balance(&mut self, asks: impl Fn(&Key) -> bool) {
        for held in self.held()..self.limit {
            // Pinned backends cannot be recalled, so they must leave room for other pools.
            let may_exceed = held < self.limit * 3 / 4;
            let wanting = self
                .ledgers
                .values_mut()
                .filter(|ledger| ledger.wants(self.size, may_exceed));
            let Some(ledger) = wanting.min_by_key(|ledger| (ledger.unpinned(), ledger.turn)) else {
                break;
            };
            self.turns += 1;
            self.changed.extend([ledger.grant(self.turns)]);
        }
        let mut fair_shares = Vec::from_iter((self.held() > self.limit).then_some(0));
        for (_, ledger) in self.ledgers.iter_mut().filter(|(key, _)| asks(key)) {
            ledger.even_out(self.size, &mut self.changed);
            // A pool whose transactions are merely slow must not take the others' last backends.
            let starves = ledger.unpinned() == 0 && ledger.demands().any(|demand| demand.starves);
            fair_shares.extend(
                ledger
                    .wants(self.size, false)
                    .then(|| ledger.unpinned() + u64::from(!starves)),
            );
        }
        fair_shares.sort_unstable();
        let _ = fair_shares.into_iter().try_for_each(|fair| self.recall(fair));
    }

    /// Recalls an unused slot, or one of a pool with more than `fair`.
    fn recall(&mut self, fair: u64) -> Option<()> {
        let ((holder, _), ledger) = self
            .ledgers
            .values_mut()
            .filter_map(|ledger| Some((ledger.donor()?, ledger)))
            .filter(|((_, has_spare), ledger)| *has_spare || ledger.unpinned() > fair)
            .max_by_key(|((_, has_spare), ledger)| (*has_spare, ledger.unpinned(), Reverse(ledger.turn)))?;
        self.changed.extend(ledger.recall(holder));
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

    use super::*;

    /// One pool of a gateway.
    #[derive(Clone, Copy, Default)]
    struct Share {
        role: u8,
        in_transit: Grant,
        known: Grant,
        returned: u64,
        pinned: u64,
        is_idle: bool,
        /// Its transactions never end.
        is_blocked: bool,
    }

    impl Share {
        fn of(role: u8) -> Share {
            Share {
                role,
                ..Share::default()
            }
        }

        fn held(&self) -> u64 {
            self.known.granted - self.returned
        }
    }

    fn run(seed: u64, budget: &mut Budget, shares: &mut [Share; 3]) -> [u64; 3] {
        for step in 0..2000 {
            let random = BuildHasherDefault::<DefaultHasher>::default().hash_one((seed, step));
            let (limit, share) = (
                budget.limit.max(budget.held()),
                &mut shares[(random % 3) as usize],
            );
            let key = [vec![share.role].into(), Bytes::new()];
            let own = |budget: &Budget| budget.ledgers.get(&key).map_or(0, Ledger::held);
            let size = budget.size.max(own(budget)).max(share.pinned + 1);
            let demand = Demand {
                seen: share.known.granted,
                returned: share.returned,
                wants: !share.is_idle,
                starves: !share.is_idle && (share.is_blocked || share.held() == share.pinned),
                pinned: share.pinned,
                has_spare: share.is_idle,
                ..Demand::default()
            };
            match random / 3 % 3 {
                0 => share.known = share.in_transit,
                1 if !share.is_blocked => share.returned = share.known.recalled,
                _ => budget.note(&key, (random % 3, 0), demand),
            }
            for ((index, _), grant) in std::mem::take(&mut budget.changed) {
                shares[index as usize].in_transit = grant;
            }
            let used: u64 = shares.iter().map(Share::held).sum();
            assert!(
                used <= budget.held() && budget.held() <= limit && own(budget) <= size,
                "seed {seed}"
            );
        }
        shares.map(|share| share.held())
    }

    #[test]
    fn gateways_and_roles_share_evenly_or_take_turns() {
        for seed in 0..40 {
            let is_one_pool = seed % 2 == 0;
            let (mut budget, mut shares) = (
                Budget::default(),
                if is_one_pool { [0; 3] } else { [0, 1, 2] }.map(Share::of),
            );
            for (slots, connections) in [(12, 17), (6, 11), (9, 14), (1, 1)] {
                match is_one_pool {
                    true => budget.resize(slots, 100),
                    false => budget.resize(100, connections),
                }
                let (before, held) = (shares, run(seed, &mut budget, &mut shares));
                let had_turns =
                    (0..3).all(|index| shares[index].known.granted > before[index].known.granted + 3);
                assert!(
                    if slots == 1 {
                        had_turns
                    } else {
                        held == [slots / 3; 3]
                    },
                    "seed {seed}: {held:?}"
                );
            }
        }
    }

    #[test]
    fn an_idle_pool_yields_a_blocked_one_takes_its_share_and_a_pinned_one_grows() {
        for seed in 0..20 {
            let (mut budget, mut shares) = (Budget::default(), [0, 1, 2].map(Share::of));
            budget.resize(2, 17);
            assert_eq!(run(seed, &mut budget, &mut shares), [2; 3]);
            shares[0].pinned = 2;
            assert_eq!(run(seed, &mut budget, &mut shares), [3, 2, 2]);
            shares[0].pinned = 100;
            assert_eq!(run(seed, &mut budget, &mut shares), [5, 2, 2]);
            shares[0].pinned = 0;
            assert_eq!(run(seed, &mut budget, &mut shares), [2; 3]);
            budget.resize(100, 17);
            shares[0].is_idle = true;
            assert_eq!(run(seed, &mut budget, &mut shares), [0, 6, 6]);
            shares[1].is_blocked = true;
            assert_eq!(run(seed, &mut budget, &mut shares), [0, 6, 6]);
            shares[0].is_idle = false;
            assert_eq!(run(seed, &mut budget, &mut shares), [3, 6, 3]);
        }
    }
}
