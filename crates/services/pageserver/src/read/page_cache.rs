//! Pages as they were built last, so that a read replays only what came since.
//!
//! A page at an LSN never changes, so an entry `(page, LSN)` is right for ever: a read at or past that LSN starts from
//! it instead of from the page's last image. An entry is charged to the branch that read it, and evicted by a
//! [`FairClock`]. Requests add a page only when it is built for the second time, so a single pass evicts nothing.

use std::hash::BuildHasher;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use lakebed_fair::{FairClock, Owner};
use lakebed_types::{Lsn, PAGE_SIZE, PageKey, TimelineId};
use rustc_hash::{FxBuildHasher, FxHashMap};

use super::doorkeeper::Doorkeeper;

/// Parts with a lock each.
const PARTS: usize = 16;

type Name = (TimelineId, PageKey);

/// See the module header.
#[derive(Debug)]
pub struct PageCache {
    /// None where nothing is kept.
    parts: Vec<Mutex<Part>>,
    doorkeeper: Doorkeeper,
}

#[derive(Debug)]
struct Entry {
    at: Lsn,
    page: Bytes,
    used: bool,
}

#[derive(Debug)]
struct Part {
    entries: FxHashMap<Name, Entry>,
    clock: FairClock<Name>,
    capacity: usize,
}

impl PageCache {
    /// Holds about this many bytes of pages; 0 holds none.
    pub fn new(bytes: usize) -> PageCache {
        let capacity = bytes / PAGE_SIZE / PARTS;
        let part = || Part {
            entries: FxHashMap::default(),
            clock: FairClock::default(),
            capacity,
        };
        let parts = if capacity == 0 { 0 } else { PARTS };
        PageCache {
            parts: (0..parts).map(|_| Mutex::new(part())).collect(),
            doorkeeper: Doorkeeper::new(capacity * parts),
        }
    }

    fn part(&self, name: &Name) -> Option<MutexGuard<'_, Part>> {
        if self.parts.is_empty() {
            return None;
        }
        // The low bits choose a place in the part's own table.
        let part = self
            .parts
            .get((FxBuildHasher.hash_one(name) >> 32) as usize % PARTS)?;
        Some(part.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The page at the highest LSN that is known, if that is not past `upto`.
    pub fn get(&self, timeline: TimelineId, key: &PageKey, upto: Lsn) -> Option<(Lsn, Bytes)> {
        let name = (timeline, *key);
        let mut part = self.part(&name)?;
        let entry = part.entries.get_mut(&name).filter(|entry| entry.at <= upto)?;
        entry.used = true;
        Some((entry.at, entry.page.clone()))
    }

    /// Keeps a copy of a page as of an LSN, unless a later one is known.
    pub fn put(&self, timeline: TimelineId, key: &PageKey, at: Lsn, page: &Bytes) {
        self.keep((timeline, *key), at, page, true);
    }

    /// As [`PageCache::put`], but even free room is only for a page that was offered before.
    pub(crate) fn offer(&self, timeline: TimelineId, key: &PageKey, at: Lsn, page: &Bytes) {
        self.keep((timeline, *key), at, page, false);
    }

    fn keep(&self, name: Name, at: Lsn, page: &Bytes, takes_room: bool) {
        let Some(mut part) = self.part(&name) else { return };
        if let Some(entry) = part.entries.get_mut(&name) {
            if at > entry.at {
                entry.at = at;
                // Mostly it was this one that was handed out again.
                if entry.page.as_ptr() != page.as_ptr() {
                    entry.page = Bytes::copy_from_slice(page);
                }
            }
            return;
        }
        let has_room = takes_room && part.entries.len() < part.capacity;
        if !has_room && !self.doorkeeper.admits(name) {
            return;
        }
        part.insert(
            name,
            Entry {
                at,
                // What it lies in may be longer.
                page: Bytes::copy_from_slice(page),
                used: false,
            },
        );
    }

    /// Drops all pages of a timeline.
    pub fn forget(&self, timeline: TimelineId) {
        for part in &self.parts {
            let mut part = part.lock().unwrap_or_else(PoisonError::into_inner);
            part.entries.retain(|name, _| name.0 != timeline);
            part.clock.retain(|_, name| name.0 != timeline);
        }
    }

    /// See [`FairClock::age`].
    pub(crate) fn age(&self) {
        for part in &self.parts {
            let Part { entries, clock, .. } = &mut *part.lock().unwrap_or_else(PoisonError::into_inner);
            clock.age(|name| take_used(entries, name));
        }
    }
}

fn take_used(entries: &mut FxHashMap<Name, Entry>, name: &Name) -> bool {
    entries
        .get_mut(name)
        .is_some_and(|entry| std::mem::take(&mut entry.used))
}

impl Part {
    fn insert(&mut self, name: Name, entry: Entry) {
        if self.entries.len() == self.capacity
            && let Some(evicted) = self.clock.evict(|name| take_used(&mut self.entries, name))
        {
            self.entries.remove(&evicted);
        }
        self.clock
            .insert(Owner::current().unwrap_or_default(), name, PAGE_SIZE);
        self.entries.insert(name, entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(page: u32) -> PageKey {
        PageKey::Rel {
            rel: lakebed_types::RelTag {
                spcnode: 1663,
                dbnode: 5,
                relnode: 16384,
                fork: lakebed_types::ForkNumber::Main,
            },
            block: page,
        }
    }

    #[test]
    fn a_page_is_found_at_or_past_its_lsn_and_never_goes_back() {
        let (cache, timeline) = (PageCache::new(1 << 20), TimelineId([1; 16]));
        let page = |byte: u8| Bytes::from(vec![byte; PAGE_SIZE]);
        cache.put(timeline, &key(1), Lsn(80), &page(8));
        assert_eq!(cache.get(timeline, &key(1), Lsn(79)), None);
        assert_eq!(cache.get(timeline, &key(1), Lsn(80)), Some((Lsn(80), page(8))));
        cache.put(timeline, &key(1), Lsn(70), &page(7));
        assert_eq!(cache.get(timeline, &key(1), Lsn(90)), Some((Lsn(80), page(8))));
        cache.put(timeline, &key(1), Lsn(90), &page(9));
        assert_eq!(cache.get(timeline, &key(1), Lsn(90)), Some((Lsn(90), page(9))));
        assert_eq!(cache.get(TimelineId([2; 16]), &key(1), Lsn(90)), None);
        cache.forget(timeline);
        assert_eq!(cache.get(timeline, &key(1), Lsn(90)), None);
    }

    #[test]
    fn it_holds_no_more_than_it_may_and_what_is_used_stays() {
        let timeline = TimelineId([1; 16]);
        let capacity = 8;
        let cache = PageCache::new(capacity * PARTS * PAGE_SIZE);
        cache.put(timeline, &key(0), Lsn(8), &Bytes::new());
        for number in 1..1000 {
            assert!(cache.get(timeline, &key(0), Lsn(8)).is_some(), "{number}");
            (0..2).for_each(|_| cache.put(timeline, &key(number), Lsn(8), &Bytes::new()));
        }
        for part in &cache.parts {
            let part = part.lock().unwrap();
            assert_eq!(
                (part.entries.len(), part.clock.iter().count()),
                (capacity, capacity)
            );
            for (_, name, _) in part.clock.iter() {
                assert!(part.entries.contains_key(name));
            }
        }
        assert!(
            cache.get(timeline, &key(999), Lsn(8)).is_some(),
            "the newest has a place"
        );
        let none = PageCache::new(0);
        none.put(timeline, &key(0), Lsn(8), &Bytes::new());
        assert_eq!(none.get(timeline, &key(0), Lsn(8)), None);
    }

    #[test]
    fn a_branch_keeps_its_pages_beside_a_larger_one_until_it_is_idle() {
        let cache = PageCache::new(64 * PARTS * PAGE_SIZE);
        let [small, large] = [1, 2].map(|byte| TimelineId([byte; 16]));
        let build = |timeline, pages: u32| {
            let put = |number| cache.put(timeline, &key(number / 2), Lsn(8), &Bytes::new());
            Owner::new(lakebed_types::TenantId([1; 16]), timeline).run(|| (0..2 * pages).for_each(put));
        };
        build(small, 200);
        for expected in [200, 0] {
            build(large, 10_000);
            let parts = cache.parts.iter().map(|part| part.lock().unwrap());
            let kept: usize = parts
                .map(|part| part.entries.keys().filter(|name| name.0 == small).count())
                .sum();
            assert_eq!(kept, expected);
            cache.age();
        }
    }

    #[test]
    fn pages_that_are_read_once_push_nothing_out() {
        let timeline = TimelineId([1; 16]);
        let cache = PageCache::new(64 * PARTS * PAGE_SIZE);
        let put = |number| cache.put(timeline, &key(number), Lsn(8), &Bytes::new());
        let kept = |numbers: std::ops::Range<u32>| -> Vec<u32> {
            let kept = |number: &u32| cache.get(timeline, &key(*number), Lsn(8)).is_some();
            numbers.filter(kept).collect()
        };
        // More than there is room for, so that each part is full.
        (0..100_000).for_each(put);
        let before = kept(0..100_000);
        assert_eq!(before.len(), 64 * PARTS);
        (100_000..1_000_000).for_each(put);
        let lost = before.len() - kept(0..100_000).len();
        assert!(lost < 20, "{lost} of {} pages made room", before.len());
    }
}
