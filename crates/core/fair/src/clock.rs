//! The order of eviction of a cache in memory.

use std::collections::{BTreeMap, VecDeque};

use crate::{Holdings, Owner};

/// CLOCK eviction with a hand for each owner. [Stale](FairClock::age) entries are evicted first, then those of the
/// [largest](Holdings::largest) owner.
///
/// The cache keeps the values and their reference bits. `take_used` returns an entry's bit and clears it.
#[derive(Debug)]
pub struct FairClock<K> {
    fresh: Rings<K>,
    stale: Rings<K>,
    /// Of the fresh entries.
    holdings: Holdings,
}

/// Keys and their sizes. No ring is empty.
type Rings<K> = BTreeMap<Owner, VecDeque<(K, u32)>>;

impl<K> Default for FairClock<K> {
    fn default() -> Self {
        FairClock {
            fresh: Rings::new(),
            stale: Rings::new(),
            holdings: Holdings::default(),
        }
    }
}

impl<K: Copy> FairClock<K> {
    /// Adds an entry.
    pub fn insert(&mut self, owner: Owner, key: K, size: usize) {
        let size = u32::try_from(size).unwrap_or(u32::MAX).max(1);
        self.holdings.add(owner, size.into());
        self.fresh.entry(owner).or_default().push_back((key, size));
    }

    /// Removes the next entry to evict, if there is any entry.
    pub fn evict(&mut self, mut take_used: impl FnMut(&K) -> bool) -> Option<K> {
        while let Some(&owner) = self.stale.keys().next() {
            let (key, size) = pop(&mut self.stale, owner)?;
            if !take_used(&key) {
                return Some(key);
            }
            self.insert(owner, key, size as usize);
        }
        let owner = self.holdings.largest()?;
        let ring = self.fresh.get_mut(&owner)?;
        let used = ring.iter().take_while(|(key, _)| take_used(key)).count();
        ring.rotate_left(used);
        let (key, size) = pop(&mut self.fresh, owner)?;
        self.holdings.remove(owner, size.into());
        Some(key)
    }

    /// Marks the entries that were not used since the last call as stale, so that an idle owner keeps no share.
    pub fn age(&mut self, mut take_used: impl FnMut(&K) -> bool) {
        let FairClock { fresh, stale, .. } = std::mem::take(self);
        for (owner, ring) in stale.into_iter().chain(fresh) {
            for (key, size) in ring {
                match take_used(&key) {
                    true => self.insert(owner, key, size as usize),
                    false => self.stale.entry(owner).or_default().push_back((key, size)),
                }
            }
        }
    }

    /// All entries, with their owners and sizes.
    pub fn iter(&self) -> impl Iterator<Item = (Owner, &K, u64)> {
        let rings = self.stale.iter().chain(&self.fresh);
        rings.flat_map(|(owner, ring)| ring.iter().map(|(key, size)| (*owner, key, u64::from(*size))))
    }

    /// Removes the entries that `keep` rejects.
    pub fn retain(&mut self, mut keep: impl FnMut(Owner, &K) -> bool) {
        for (rings, is_fresh) in [(&mut self.stale, false), (&mut self.fresh, true)] {
            rings.retain(|owner, ring| {
                ring.retain(|(key, size)| {
                    let stays = keep(*owner, key);
                    if is_fresh && !stays {
                        self.holdings.remove(*owner, (*size).into());
                    }
                    stays
                });
                !ring.is_empty()
            });
        }
    }
}

fn pop<K>(rings: &mut Rings<K>, owner: Owner) -> Option<(K, u32)> {
    let ring = rings.get_mut(&owner)?;
    let entry = ring.pop_front();
    if ring.is_empty() {
        rings.remove(&owner);
    } else if ring.len() < ring.capacity() / 4 {
        // Each owner may have filled the cache once.
        ring.shrink_to(ring.len() * 2);
    }
    entry
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::owner::owner;

    #[test]
    fn owners_keep_their_shares_until_they_are_idle() {
        let owners = [owner(1, 1), owner(1, 2), owner(2, 1)];
        let fill = |clock: &mut FairClock<usize>, index: usize, entries| {
            for _ in 0..entries {
                clock.insert(owners[index], index, 1);
                if clock.iter().count() > 100 {
                    clock.evict(|_| false).unwrap();
                }
            }
            owners.map(|owner| clock.iter().filter(|entry| entry.0 == owner).count())
        };
        let clock = &mut FairClock::default();
        assert_eq!(fill(clock, 0, 500), [100, 0, 0]);
        assert_eq!(fill(clock, 2, 30), [70, 0, 30]);
        assert_eq!(fill(clock, 1, 500), [35, 35, 30]);
        assert_eq!(fill(clock, 2, 500), [25, 25, 50]);
        clock.age(|index| *index == 0);
        assert_eq!(fill(clock, 1, 500), [25, 75, 0]);
        clock.retain(|_, index| *index == 0);
        assert_eq!(std::iter::from_fn(|| clock.evict(|_| true)).count(), 25);
        assert_eq!(clock.holdings.largest(), None);
    }
}
