//! A size-limited cache in memory. An entry is charged to the [current](Owner::current) owner, and evicted by a [`FairClock`].
//!
//! A look takes no lock and counts no reference: between threads that read, what is written at every look goes to and fro, which
//! cost as much as the search itself. So what made room is freed a little later, some dozens of things at a time by each thread: so
//! much more than the bound may be in memory.

use std::fmt;
use std::hash::{BuildHasher, Hash};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use lakebed_fair::{FairClock, Holdings, Owner};
use papaya::HashMap;
use rustc_hash::FxBuildHasher;

/// Parts with a lock each, for what changes.
const PARTS: usize = 16;
/// What an entry takes besides its bytes.
const OVERHEAD_BYTES: usize = 96;

/// What can be kept.
pub trait Kept {
    /// Bytes that it takes in memory.
    fn size(&self) -> usize;

    /// Called when it enters the cache, with its size there.
    fn inserted(&self, _bytes: usize) {}

    /// Called when it is evicted, with the same size.
    fn evicted(&self, _bytes: usize) {}
}

/// See the module header.
pub struct Clock<K, V> {
    entries: HashMap<K, Entry<V>, FxBuildHasher>,
    parts: Vec<Mutex<Part<K>>>,
}

struct Entry<V> {
    value: V,
    used: AtomicBool,
}

impl<V: Kept> Entry<V> {
    fn take_used(&self) -> bool {
        self.used.swap(false, Ordering::Relaxed)
    }

    /// Notifies the value, and returns the bytes that are freed.
    fn evicted(&self) -> usize {
        let bytes = self.value.size() + OVERHEAD_BYTES;
        self.value.evicted(bytes);
        bytes
    }
}

/// Some of the entries.
#[derive(Debug)]
struct Part<K> {
    names: FairClock<K>,
    bytes: usize,
    limit: usize,
}

impl<K: Copy + Eq + Hash, V: Kept> Clock<K, V> {
    /// Holds at most so many bytes; 0 holds nothing.
    pub fn new(bytes: usize) -> Clock<K, V> {
        let part = || Part {
            names: FairClock::default(),
            bytes: 0,
            limit: bytes / PARTS,
        };
        Clock {
            entries: HashMap::with_hasher(FxBuildHasher),
            parts: (0..PARTS).map(|_| Mutex::new(part())).collect(),
        }
    }

    fn part(&self, name: &K) -> Option<MutexGuard<'_, Part<K>>> {
        let hash = FxBuildHasher.hash_one(name) >> 32;
        let part = self.parts.get(hash as usize % PARTS)?;
        Some(part.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Looks at what has this name, if it is here. It stays in memory for so long, also when it makes room.
    pub fn look<T>(&self, name: &K, look: impl FnOnce(&V) -> T) -> Option<T> {
        let entries = self.entries.pin();
        let entry = entries.get(name)?;
        // Not written where nothing changes: another processor may have it too.
        if !entry.used.load(Ordering::Relaxed) {
            entry.used.store(true, Ordering::Relaxed);
        }
        Some(look(&entry.value))
    }

    /// Keeps something, unless the name is known.
    pub fn put(&self, name: K, value: V) {
        let bytes = value.size() + OVERHEAD_BYTES;
        let Some(mut part) = self.part(&name).filter(|part| bytes <= part.limit) else {
            return;
        };
        let used = AtomicBool::new(false);
        // Names of a part change under its lock.
        let entries = self.entries.pin();
        if let Ok(entry) = entries.try_insert(name, Entry { value, used }) {
            entry.value.inserted(bytes);
            part.names
                .insert(Owner::current().unwrap_or_default(), name, bytes);
            part.bytes += bytes;
            self.make_room(&mut part);
        }
    }

    fn make_room(&self, part: &mut Part<K>) {
        let entries = self.entries.pin();
        while part.bytes > part.limit
            && let Some(name) = part
                .names
                .evict(|name| entries.get(name).is_some_and(Entry::take_used))
        {
            part.bytes -= entries.remove(&name).map_or(0, Entry::evicted);
        }
    }

    /// See [`FairClock::age`].
    pub fn age(&self) {
        let entries = self.entries.pin();
        for part in &self.parts {
            let mut part = part.lock().unwrap_or_else(PoisonError::into_inner);
            part.names
                .age(|name| entries.get(name).is_some_and(Entry::take_used));
        }
    }

    /// The largest owner of the entries that `matches` selects.
    pub(crate) fn largest_owner(&self, matches: impl Fn(&K) -> bool) -> Option<Owner> {
        let mut holdings = Holdings::default();
        for part in &self.parts {
            let part = part.lock().unwrap_or_else(PoisonError::into_inner);
            for (owner, _, bytes) in part.names.iter().filter(|(_, name, _)| matches(name)) {
                holdings.add(owner, bytes);
            }
        }
        holdings.largest()
    }

    /// Evicts the entries that `matches` selects. With `spare_used`, those that were used lately get a second chance.
    pub(crate) fn evict(&self, spare_used: bool, matches: impl Fn(Owner, &K) -> bool) {
        let entries = self.entries.pin();
        let spared = |entry: &Entry<V>| spare_used && entry.take_used();
        for part in &self.parts {
            let Part { names, bytes, .. } = &mut *part.lock().unwrap_or_else(PoisonError::into_inner);
            names.retain(|owner, name| {
                let stays = !matches(owner, name) || entries.get(name).is_some_and(spared);
                if !stays {
                    *bytes -= entries.remove(name).map_or(0, Entry::evicted);
                }
                stays
            });
        }
    }

    /// Bytes that are held.
    pub fn bytes(&self) -> usize {
        let parts = self.parts.iter();
        parts
            .map(|part| part.lock().unwrap_or_else(PoisonError::into_inner).bytes)
            .sum()
    }
}

impl<K: Copy + Eq + Hash, V: Kept> fmt::Debug for Clock<K, V> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Clock")
            .field("bytes", &self.bytes())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Kept for usize {
        fn size(&self) -> usize {
            *self
        }
    }

    #[test]
    fn what_is_used_stays_and_the_bound_holds() {
        let limit = PARTS * 40 * (100 + OVERHEAD_BYTES);
        let clock = Clock::new(limit);
        for name in 0..10_000_u64 {
            clock.put(name, 100);
            assert_eq!(
                clock.look(&7, |bytes| *bytes),
                (name >= 7).then_some(100),
                "{name}"
            );
            assert!(clock.bytes() <= limit);
        }
        assert!(clock.bytes() > limit / 2);
        let here = (0..10_000)
            .filter(|name| clock.look(name, |_| ()).is_some())
            .count();
        assert_eq!(here * (100 + OVERHEAD_BYTES), clock.bytes());
        // One that does not fit at all pushes nothing out.
        clock.put(10_001, limit);
        assert_eq!(
            (clock.look(&10_001, |_| ()), clock.look(&7, |_| ())),
            (None, Some(()))
        );
        assert_eq!(Clock::<_, usize>::new(0).look(&7, |_| ()), None);
    }
}
