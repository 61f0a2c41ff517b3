//! The pages to prewarm: which are chosen, in what order, and how they are stored.
//!
//! Newer pages come first. Among pages of the same hour, catalogs do, which every statement needs, and then short runs: index roots and
//! point reads each cost a round trip, whereas read-ahead serves a scan.
//!
//! A list is stored in two [parts](Part) of the same layout. Version 1 has a limit on its pages, and version 2 on its runs.
//!
//! | bytes | field |
//! |---|---|
//! | 0 | format version, 1 or 2 |
//! | 1..5 | CRC-32C of the rest, little-endian |
//! | 5.. | [`Stored`], as a Protocol Buffers message |

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{ForkNumber, RelTag};
use prost::Message;

use crate::files::open::FIRST_NORMAL_OID;

/// Most pages in the head of a list: 512 MiB.
const HEAD_PAGES: usize = 65_536;
/// Most runs in a list, which then takes 4 MiB of memory.
const MAX_RUNS: usize = 131_072;
/// When there are too many runs, gaps of up to this many blocks are listed too. They cost no more than one miss.
const LONGEST_GAP: u32 = 8;
/// Blocks in a region whose unlisted pages may be fetched too.
const REGION: u32 = 256;
/// Most relation forks in a list. Each takes an open file.
const MAX_FORKS: usize = 4096;
/// Limit on a stored part. A run takes less than 40 bytes even in a group of its own.
pub const MAX_BYTES: usize = 40 * MAX_RUNS;
/// A page that no compute has used for this long leaves the list. It spans a weekend.
const KEPT_HOURS: u32 = 72;
/// `pg_largeobject` and its index.
const LARGE_OBJECTS: [u32; 2] = [2613, 2683];
const VERSION: u8 = Part::Tail as u8;

/// A file of a stored list, with its format version. Each is valid without the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The pages that are fetched first. Older releases read only this file.
    Head = 1,
    /// The rest.
    Tail = 2,
}

impl Part {
    pub const ALL: [Part; 2] = [Part::Head, Part::Tail];

    /// Relative to the data directory.
    pub fn path(self) -> &'static str {
        match self {
            Part::Head => "pg_stat/lakebed.prewarm",
            Part::Tail => "pg_stat/lakebed.prewarm.tail",
        }
    }
}

/// Consecutive blocks of a fork.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    pub rel: RelTag,
    pub first: u32,
    pub count: u32,
}

impl Run {
    pub fn end(self) -> u32 {
        self.first.saturating_add(self.count)
    }

    /// See the module header.
    fn rank(self) -> impl Ord {
        let is_users = self.rel.relnode >= FIRST_NORMAL_OID || LARGE_OBJECTS.contains(&self.rel.relnode);
        (is_users, self.count, self.rel, self.first)
    }

    /// Extends this run over `next`, if that starts at most `gap` blocks after it.
    fn absorb(&mut self, next: Run, gap: u32) -> bool {
        let is_near =
            self.rel == next.rel && (self.end()..=self.end().saturating_add(gap)).contains(&next.first);
        if is_near {
            self.count = next.end() - self.first;
        }
        is_near
    }
}

/// The pages that one compute has used. Its memory is bounded however many there are.
#[derive(Debug, Default)]
pub struct Used {
    runs: Vec<Run>,
    /// Runs this close are joined.
    gap: u32,
}

impl Used {
    /// Adds a page. The blocks of a file must come in ascending order.
    pub fn add(&mut self, rel: RelTag, first: u32) {
        let page = Run { rel, first, count: 1 };
        if self.runs.last_mut().is_some_and(|run| run.absorb(page, self.gap)) {
            return;
        }
        if self.runs.len() >= 2 * MAX_RUNS {
            self.keep_best();
        }
        self.runs.push(page);
    }

    fn keep_best(&mut self) {
        while self.runs.len() > MAX_RUNS && self.gap < LONGEST_GAP {
            self.gap = (2 * self.gap).max(1);
            self.runs.sort_unstable_by_key(|run| (run.rel, run.first));
            self.runs.dedup_by(|next, run| run.absorb(*next, self.gap));
        }
        self.runs.sort_unstable_by_key(|run| run.rank());
        self.runs.truncate(MAX_RUNS);
    }
}

/// Why stored bytes are not a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ListError {
    #[error("it has format {0}, and this version reads formats up to {VERSION}")]
    Version(u8),
    #[error("it is corrupt")]
    Corrupt,
}

/// Disjoint runs in ascending order, each with the hour of its last use, counted from 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct List(Vec<(Run, u32)>);

#[derive(Message)]
struct Stored {
    #[prost(message, repeated, tag = "1")]
    groups: Vec<Group>,
}

/// The blocks of one fork that were last used in one hour.
#[derive(Message)]
struct Group {
    /// Tablespace, database, relfilenode, fork and hour.
    #[prost(uint32, repeated, tag = "1")]
    key: Vec<u32>,
    /// For each run, its distance from the end of the previous one and its length.
    #[prost(uint32, repeated, tag = "2")]
    runs: Vec<u32>,
}

impl List {
    /// All pages of the regions in which scattered reads have cost as much as the whole region would, if a miss costs
    /// `miss_cost` pages. The next reads there are unlikely to hit the same pages.
    pub fn busy_regions(&self, miss_cost: u32) -> impl Iterator<Item = (RelTag, u32)> {
        let region = |(run, _): &(Run, u32)| (run.rel, run.first / REGION * REGION);
        let regions = self.0.chunk_by(move |a, b| region(a) == region(b));
        regions
            .filter(move |runs| runs.len() as u32 * miss_cost >= REGION)
            .flat_map(move |runs| {
                let (rel, first) = region(&runs[0]);
                (first..first.saturating_add(REGION)).map(move |block| (rel, block))
            })
    }

    /// The list that follows this one: at most `limit` pages, first those `used` in this `hour`. The others stay for a while,
    /// so that a short wake does not erase the working set.
    pub fn updated(&self, mut used: Used, hour: u32, limit: usize) -> List {
        used.keep_best();
        let fresh = used.runs.into_iter().map(|run| (run, hour));
        // The clock of an earlier compute may have been ahead.
        let inherited = self
            .ranked_runs()
            .into_iter()
            .map(|(run, at)| (run, at.min(hour)));
        let inherited = inherited.filter(|(_, at)| hour - at <= KEPT_HOURS);
        List::of(fresh.chain(inherited), limit)
    }

    /// The pages of both lists. This one has precedence.
    pub fn joined(&self, other: &List) -> List {
        List::of(self.0.iter().copied().chain(other.ranked_runs()), usize::MAX)
    }

    /// Takes pages from `runs` until it has `room` of them or is full. A page keeps the hour of its first occurrence.
    fn of(runs: impl Iterator<Item = (Run, u32)>, mut room: usize) -> List {
        // First block and hour, by fork and end.
        let mut taken = BTreeMap::<(RelTag, u32), (u32, u32)>::new();
        let mut forks = BTreeSet::new();
        for (run, hour) in runs {
            if forks.len() == MAX_FORKS && !forks.contains(&run.rel) {
                continue;
            }
            forks.insert(run.rel);
            let mut first = run.first;
            while first < run.end() && room > 0 && taken.len() < MAX_RUNS {
                let next = taken.range((run.rel, first + 1)..=(run.rel, u32::MAX)).next();
                let next = next.map_or(u32::MAX..u32::MAX, |((_, end), (start, _))| *start..*end);
                let count = room.min(next.start.min(run.end()).saturating_sub(first) as usize);
                if count > 0 {
                    taken.insert((run.rel, first + count as u32), (first, hour));
                    room -= count;
                }
                first = next.end;
            }
        }
        let runs = taken.into_iter().map(|((rel, end), (first, hour))| {
            let count = end - first;
            (Run { rel, first, count }, hour)
        });
        let mut runs: Vec<_> = runs.collect();
        runs.dedup_by(|(next, hour), (run, at)| at == hour && run.absorb(*next, 0));
        List(runs)
    }

    /// The first `limit` pages of one kind of fork, in the order of fetching.
    pub fn best(&self, fork: ForkNumber, limit: usize) -> List {
        List::of(
            self.ranked_runs()
                .into_iter()
                .filter(|(run, _)| run.rel.fork == fork),
            limit,
        )
    }

    /// In ascending order.
    pub fn runs(&self) -> impl Iterator<Item = Run> {
        self.0.iter().map(|(run, _)| *run)
    }

    /// How many pages it has.
    pub fn pages(&self) -> u64 {
        self.0.iter().map(|(run, _)| u64::from(run.count)).sum()
    }

    /// All pages, in the order of fetching.
    pub fn ranked(&self) -> impl Iterator<Item = (RelTag, u32)> + Send + use<> {
        let runs = self.ranked_runs().into_iter();
        runs.flat_map(|(run, _)| (run.first..run.end()).map(move |block| (run.rel, block)))
    }

    fn ranked_runs(&self) -> Vec<(Run, u32)> {
        let mut runs = self.0.clone();
        runs.sort_unstable_by_key(|(run, hour)| (Reverse(*hour), run.rank()));
        runs
    }

    /// The runs of a part, in ascending order.
    fn runs_of(&self, part: Part) -> Vec<(Run, u32)> {
        let (mut runs, mut room) = (self.ranked_runs(), HEAD_PAGES as u32);
        runs.retain_mut(|(run, _)| {
            let in_head = run.count.min(room);
            room -= in_head;
            (run.first, run.count) = match part {
                Part::Head => (run.first, in_head),
                Part::Tail => (run.first + in_head, run.count - in_head),
            };
            run.count > 0
        });
        runs.sort_unstable_by_key(|(run, _)| (run.rel, run.first));
        runs
    }

    /// The stored form of a part, unless that is empty.
    pub fn encode(&self, part: Part) -> Option<Vec<u8>> {
        let mut groups = BTreeMap::<_, (u32, Vec<u32>)>::new();
        for (run, hour) in self.runs_of(part) {
            let (end, runs) = groups.entry((run.rel, hour)).or_default();
            runs.extend([run.first - *end, run.count]);
            *end = run.first + run.count;
        }
        let groups = groups.into_iter().map(|((rel, hour), (_, runs))| Group {
            key: vec![rel.spcnode, rel.dbnode, rel.relnode, rel.fork as u32, hour],
            runs,
        });
        let groups: Vec<_> = groups.collect();
        (!groups.is_empty()).then(|| seal(part, &Stored { groups }))
    }

    /// Reads a stored part.
    pub fn decode(bytes: &[u8]) -> Result<List, ListError> {
        match bytes.split_first() {
            _ if bytes.len() > MAX_BYTES => Err(ListError::Corrupt),
            Some((1, rest)) => List::parse(rest, HEAD_PAGES).ok_or(ListError::Corrupt),
            Some((2, rest)) => List::parse(rest, usize::MAX).ok_or(ListError::Corrupt),
            Some((&version, _)) if version > VERSION => Err(ListError::Version(version)),
            _ => Err(ListError::Corrupt),
        }
    }

    fn parse(bytes: &[u8], mut room: usize) -> Option<List> {
        let (checksum, body) = bytes.split_first_chunk()?;
        if u32::from_le_bytes(*checksum) != crc32c::crc32c(body) {
            return None;
        }
        let mut listed = Vec::new();
        for group in Stored::decode(body).ok()?.groups {
            let [spcnode, dbnode, relnode, fork, hour] = group.key.try_into().ok()?;
            let fork = ForkNumber::from_number(fork.try_into().ok()?)?;
            let rel = RelTag {
                spcnode,
                dbnode,
                relnode,
                fork,
            };
            let (runs, []) = group.runs.as_chunks() else {
                return None;
            };
            let mut end = 0u32;
            for &[gap, count] in runs {
                let first = end.checked_add(gap)?;
                end = first.checked_add(count)?;
                room = room.checked_sub(count as usize)?;
                if listed.len() == MAX_RUNS {
                    return None;
                }
                listed.push((Run { rel, first, count }, hour));
            }
        }
        Some(List::of(listed.into_iter(), usize::MAX))
    }
}

fn seal(part: Part, stored: &Stored) -> Vec<u8> {
    let body = stored.encode_to_vec();
    [&[part as u8][..], &crc32c::crc32c(&body).to_le_bytes(), &body].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rel(relnode: u32) -> RelTag {
        RelTag {
            spcnode: 1663,
            dbnode: 5,
            relnode,
            fork: ForkNumber::Main,
        }
    }

    fn used(pages: impl IntoIterator<Item = (u32, u32)>) -> Used {
        let mut used = Used::default();
        for (relnode, block) in pages {
            used.add(rel(relnode), block);
        }
        used
    }

    fn order(list: &List) -> Vec<(u32, u32)> {
        list.ranked().map(|(rel, block)| (rel.relnode, block)).collect()
    }

    #[test]
    fn newer_pages_and_short_runs_come_first_and_unused_ones_expire() {
        let first = List::default().updated(used([(1, 0), (1, 1), (1, 2), (2, 7)]), 100, 9);
        assert_eq!(order(&first), [(2, 7), (1, 0), (1, 1), (1, 2)]);
        let next = |hour, limit| order(&first.updated(used([(1, 2), (3, 0)]), hour, limit));
        assert_eq!(next(101, 9), [(1, 2), (3, 0), (2, 7), (1, 0), (1, 1)]);
        assert_eq!(next(101, 3), [(1, 2), (3, 0), (2, 7)]);
        assert_eq!(next(101 + KEPT_HOURS, 9), [(1, 2), (3, 0)]);
        assert_eq!(next(0, 9).len(), 5, "the clock went back");
    }

    #[test]
    fn a_list_is_bounded_and_a_scan_does_not_displace_point_reads() {
        let scan = (0..1_000_000).map(|block| (1, block));
        let list = List::default().updated(used(scan.chain([(2, 9)])), 1, 900_000);
        assert_eq!((list.pages(), list.ranked().next()), (900_000, Some((rel(2), 9))));
        let dense = used((0..300_000).map(|block| (1, block * 2)));
        assert!(List::default().updated(dense, 1, usize::MAX).pages() > 599_000);
        let scattered = used((0..300_000).map(|block| (1, block * 20)));
        assert!(scattered.runs.len() <= 2 * MAX_RUNS);
        let list = List::default().updated(scattered, 1, usize::MAX);
        let [head, tail] = Part::ALL.map(|part| List::decode(&list.encode(part).unwrap()).unwrap());
        assert!(list.0.len() == MAX_RUNS && head.joined(&tail) == list);
        let many = List::default().updated(used((0..9000).map(|relnode| (relnode, 0))), 1, usize::MAX);
        assert_eq!(many.0.len(), MAX_FORKS);
    }

    #[test]
    fn small_tables_do_not_displace_catalogs() {
        let catalogs = [1249, 2613]
            .into_iter()
            .flat_map(|relnode| [(relnode, 0), (relnode, 1)]);
        let list = List::default().updated(
            used(catalogs.chain((20_000..29_000).map(|table| (table, 0)))),
            1,
            usize::MAX,
        );
        assert_eq!(order(&list)[..3], [(1249, 0), (1249, 1), (20_000, 0)]);
    }

    #[test]
    fn updates_agree_with_a_map_of_pages() {
        use rand::{Rng, SeedableRng};
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        let (mut list, mut expected) = (List::default(), BTreeMap::new());
        for hour in 0..50 {
            let all = (0..200).map(|page| (page / 100, page % 100));
            let pages: Vec<_> = all.filter(|_| random.random_ratio(1 + hour % 9, 10)).collect();
            expected.extend(pages.iter().map(|page| (*page, hour)));
            list = list.updated(used(pages), hour, usize::MAX);
            let runs = list.0.iter();
            let found = runs.flat_map(|&(run, at)| {
                (run.first..run.end()).map(move |block| ((run.rel.relnode, block), at))
            });
            assert!(found.eq(expected.clone()), "hour {hour}");
        }
    }

    #[test]
    fn a_list_of_format_1_grows_a_tail_of_format_2() {
        let old = List::decode(include_bytes!("../../../../../tests/fixtures/prewarm-list-1")).unwrap();
        let list = old.updated(used((0..200_000).map(|block| (7, block))), 499_002, usize::MAX);
        let [head, tail] = Part::ALL.map(|part| list.encode(part).unwrap());
        assert_eq!(head[0], 1);
        assert_eq!(
            tail,
            include_bytes!("../../../../../tests/fixtures/prewarm-list-2")
        );
        let [head, tail] = [head, tail].map(|bytes| List::decode(&bytes).unwrap());
        assert_eq!((head.pages(), head.joined(&tail)), (HEAD_PAGES as u64, list));
    }

    #[test]
    fn format_1_is_stable_and_corruption_is_refused() {
        const GOLDEN: &[u8] = include_bytes!("../../../../../tests/fixtures/prewarm-list-1");
        let old = List::default().updated(used([(16384, 0), (16384, 1), (16384, 200_000)]), 499_000, 9);
        let mut new = used([(16384, 1)]);
        new.add(rel(16384).with_fork(ForkNumber::Vm), 0);
        let list = old.updated(new, 499_001, 9);
        assert_eq!(
            Part::ALL.map(|part| list.encode(part)),
            [Some(GOLDEN.to_vec()), None]
        );
        assert_eq!(List::decode(GOLDEN), Ok(list));
        for at in 0..GOLDEN.len() {
            let mut flipped = GOLDEN.to_vec();
            flipped[at] ^= 1;
            assert_eq!(List::decode(&flipped), Err(ListError::Corrupt));
            assert_eq!(List::decode(&GOLDEN[..at]), Err(ListError::Corrupt));
        }
        assert_eq!(List::decode(&[3, 0, 0, 0, 0]), Err(ListError::Version(3)));
        for (fork, runs) in [
            (9, vec![0, 1]),
            (0, vec![0]),
            (0, vec![u32::MAX, 1]),
            (0, vec![0, u32::MAX]),
        ] {
            let groups = vec![Group {
                key: vec![1663, 5, 1, fork, 0],
                runs,
            }];
            assert_eq!(
                List::decode(&seal(Part::Head, &Stored { groups })),
                Err(ListError::Corrupt)
            );
        }
    }

    #[test]
    fn a_region_is_busy_after_many_scattered_reads_but_not_after_a_range() {
        let rel = RelTag {
            spcnode: 1,
            dbnode: 2,
            relnode: 3,
            fork: ForkNumber::Main,
        };
        let mut used = Used::default();
        let (range, dense, sparse) = (0..200, (256..512).step_by(5), (512..768).step_by(20));
        range
            .chain(dense)
            .chain(sparse)
            .for_each(|block| used.add(rel, block));
        let list = List::default().updated(used, 1, usize::MAX);
        for (miss_cost, blocks) in [(2, 0..0), (8, 256..512), (32, 256..768)] {
            assert!(
                list.busy_regions(miss_cost).eq(blocks.map(|block| (rel, block))),
                "{miss_cost}"
            );
        }
    }
}
