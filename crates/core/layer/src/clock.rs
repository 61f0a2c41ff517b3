//! Things in memory by name, within a bound of bytes. What was not used since the hand passed last makes room: the clock
//! algorithm.
//!
//! A look takes no lock and counts no reference: between threads that read, what is written at every look goes to and fro, which
//! cost as much as the search itself. So what made room is freed a little later, some dozens of things at a time by each thread: so
//! much more than the bound may be in memory.

use std::fmt;
use std::hash::{BuildHasher, Hash};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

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
    /// Their names, in the order in which the hand passes them.
    names: Vec<K>,
    hand: usize,
    bytes: usize,
    limit: usize,
}

impl<K: Copy + Eq + Hash, V: Kept> Clock<K, V> {
    /// Holds at most so many bytes; 0 holds nothing.
    pub fn new(bytes: usize) -> Clock<K, V> {
        let part = || Part {
            names: Vec::new(),
            hand: 0,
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
            part.names.push(name);
            part.bytes += bytes;
            self.make_room(&mut part);
        }
    }

    fn make_room(&self, part: &mut Part<K>) {
        let entries = self.entries.pin();
        // Ends: what is passed is unused the next time, and one alone fits.
        while part.bytes > part.limit && !part.names.is_empty() {
            part.hand %= part.names.len();
            let name = part.names[part.hand];
            let used = |entry: &Entry<V>| entry.used.swap(false, Ordering::Relaxed);
            if entries.get(&name).is_some_and(used) {
                part.hand += 1;
                continue;
            }
            part.names.swap_remove(part.hand);
            part.bytes -= entries.remove(&name).map_or(0, Entry::evicted);
        }
    }

    /// Evicts the entries that `matches` selects. With `spare_used`, those that were used lately get a second chance.
    pub(crate) fn evict(&self, spare_used: bool, matches: impl Fn(&K) -> bool) {
        let entries = self.entries.pin();
        let spared = |entry: &Entry<V>| spare_used && entry.used.swap(false, Ordering::Relaxed);
        for part in &self.parts {
            let Part { names, bytes, .. } = &mut *part.lock().unwrap_or_else(PoisonError::into_inner);
            names.retain(|name| {
                let stays = !matches(name) || entries.get(name).is_some_and(spared);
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
