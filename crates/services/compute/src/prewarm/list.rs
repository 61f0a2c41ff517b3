//! The pages to prewarm: which are chosen, in what order, and how they are stored.
//!
//! Newer pages come first. Among pages of the same hour, short runs do: catalogs, index roots and point reads each cost a
//! round trip, whereas read-ahead serves a scan.
//!
//! | bytes | field |
//! |---|---|
//! | 0 | format version, 1 |
//! | 1..5 | CRC-32C of the rest, little-endian |
//! | 5.. | [`Stored`], as a Protocol Buffers message |

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use lakebed_types::{ForkNumber, RelTag};
use prost::Message;

/// Most pages in a list: 512 MiB.
pub const MAX_PAGES: usize = 65_536;
/// Most relation forks in a list. Each takes an open file.
const MAX_FORKS: usize = 4096;
/// Limit on the stored form. A page takes less than 32 bytes even in a group of its own.
pub const MAX_BYTES: usize = 32 * MAX_PAGES;
/// A page that no compute has used for this long leaves the list. It spans a weekend.
const KEPT_HOURS: u32 = 72;
const VERSION: u8 = 1;

/// Consecutive blocks of a fork.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    pub rel: RelTag,
    pub first: u32,
    pub count: u32,
}

impl Run {
    fn pages(self) -> impl Iterator<Item = (RelTag, u32)> {
        (self.first..self.first.saturating_add(self.count)).map(move |block| (self.rel, block))
    }
}

/// The pages that one compute has used. Its memory is bounded however many there are.
#[derive(Debug, Default)]
pub struct Used(Vec<Run>);

impl Used {
    /// Adds a page. The blocks of a file must come in ascending order.
    pub fn add(&mut self, rel: RelTag, block: u32) {
        if let Some(run) = self.0.last_mut()
            && (run.rel, run.first.checked_add(run.count)) == (rel, Some(block))
        {
            run.count += 1;
            return;
        }
        if self.0.len() >= 2 * MAX_PAGES {
            self.keep_best();
        }
        self.0.push(Run {
            rel,
            first: block,
            count: 1,
        });
    }

    fn keep_best(&mut self) {
        self.0.sort_unstable_by_key(|run| (run.count, run.rel, run.first));
        self.0.truncate(MAX_PAGES);
    }
}

/// Why stored bytes are not a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ListError {
    #[error("it has format {0}, and this version reads format {VERSION}")]
    Version(u8),
    #[error("it is corrupt")]
    Corrupt,
}

/// Pages, each with the hour of its last use, counted from 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct List(BTreeMap<(RelTag, u32), u32>);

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
    /// The list that follows this one: at most `limit` pages, first those `used` in this `hour`. The others stay for a while,
    /// so that a short wake does not erase the working set.
    pub fn updated(&self, mut used: Used, hour: u32, limit: usize) -> List {
        used.keep_best();
        let fresh = used.0.into_iter().map(|run| (run, hour));
        // The clock of an earlier compute may have been ahead.
        let inherited = self
            .ranked_runs()
            .into_iter()
            .map(|(run, at)| (run, at.min(hour)));
        let inherited = inherited.filter(|(_, at)| hour - at <= KEPT_HOURS);
        let (mut pages, mut forks) = (BTreeMap::new(), BTreeSet::new());
        for (run, at) in fresh.chain(inherited) {
            if forks.len() == MAX_FORKS && !forks.contains(&run.rel) {
                continue;
            }
            forks.insert(run.rel);
            for page in run.pages() {
                if pages.len() >= limit.min(MAX_PAGES) {
                    return List(pages);
                }
                pages.entry(page).or_insert(at);
            }
        }
        List(pages)
    }

    /// All pages, in the order of fetching.
    pub fn ranked(&self) -> Vec<(RelTag, u32)> {
        self.ranked_runs()
            .into_iter()
            .flat_map(|(run, _)| run.pages())
            .collect()
    }

    fn ranked_runs(&self) -> Vec<(Run, u32)> {
        let mut runs = self.runs();
        runs.sort_by_key(|(run, hour)| (Reverse(*hour), run.count));
        runs
    }

    fn runs(&self) -> Vec<(Run, u32)> {
        let mut runs: Vec<(Run, u32)> = Vec::new();
        for (&(rel, first), &hour) in &self.0 {
            match runs.last_mut() {
                Some((run, at)) if (run.rel, run.first + run.count, *at) == (rel, first, hour) => {
                    run.count += 1
                }
                _ => runs.push((Run { rel, first, count: 1 }, hour)),
            }
        }
        runs
    }

    /// The stored form.
    pub fn encode(&self) -> Vec<u8> {
        let mut groups = BTreeMap::<_, (u32, Vec<u32>)>::new();
        for (run, hour) in self.runs() {
            let (end, runs) = groups.entry((run.rel, hour)).or_default();
            runs.extend([run.first - *end, run.count]);
            *end = run.first + run.count;
        }
        let groups = groups.into_iter().map(|((rel, hour), (_, runs))| Group {
            key: vec![rel.spcnode, rel.dbnode, rel.relnode, rel.fork as u32, hour],
            runs,
        });
        seal(&Stored {
            groups: groups.collect(),
        })
    }

    /// Reads the stored form.
    pub fn decode(bytes: &[u8]) -> Result<List, ListError> {
        match bytes.split_first() {
            Some((&VERSION, rest)) if bytes.len() <= MAX_BYTES => List::parse(rest).ok_or(ListError::Corrupt),
            Some((&version, _)) if version > VERSION => Err(ListError::Version(version)),
            _ => Err(ListError::Corrupt),
        }
    }

    fn parse(bytes: &[u8]) -> Option<List> {
        let (checksum, body) = bytes.split_first_chunk()?;
        if u32::from_le_bytes(*checksum) != crc32c::crc32c(body) {
            return None;
        }
        let (mut pages, mut room) = (BTreeMap::new(), MAX_PAGES);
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
                pages.extend(Run { rel, first, count }.pages().map(|page| (page, hour)));
            }
        }
        Some(List(pages))
    }
}

fn seal(stored: &Stored) -> Vec<u8> {
    let body = stored.encode_to_vec();
    [&[VERSION][..], &crc32c::crc32c(&body).to_le_bytes(), &body].concat()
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
        list.ranked()
            .into_iter()
            .map(|(rel, block)| (rel.relnode, block))
            .collect()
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
        let list = List::default().updated(used(scan.chain([(2, 9)])), 1, usize::MAX);
        assert_eq!((list.0.len(), order(&list)[0]), (MAX_PAGES, (2, 9)));
        let scattered = used((0..300_000).map(|block| (1, block * 2)));
        assert!(scattered.0.len() <= 2 * MAX_PAGES);
        let list = List::default().updated(scattered, 1, usize::MAX);
        assert_eq!(List::decode(&list.encode()), Ok(list));
        let many = List::default().updated(used((0..9000).map(|relnode| (relnode, 0))), 1, usize::MAX);
        assert_eq!(many.0.len(), MAX_FORKS);
    }

    #[test]
    fn format_1_is_stable_and_corruption_is_refused() {
        const GOLDEN: &[u8] = include_bytes!("../../../../../tests/fixtures/prewarm-list-1");
        let old = List::default().updated(used([(16384, 0), (16384, 1), (16384, 200_000)]), 499_000, 9);
        let mut new = used([(16384, 1)]);
        new.add(rel(16384).with_fork(ForkNumber::Vm), 0);
        let list = old.updated(new, 499_001, 9);
        assert_eq!(list.encode(), GOLDEN);
        assert_eq!(List::decode(GOLDEN), Ok(list));
        for at in 0..GOLDEN.len() {
            let mut flipped = GOLDEN.to_vec();
            flipped[at] ^= 1;
            assert_eq!(List::decode(&flipped), Err(ListError::Corrupt));
            assert_eq!(List::decode(&GOLDEN[..at]), Err(ListError::Corrupt));
        }
        assert_eq!(List::decode(&[2, 0, 0, 0, 0]), Err(ListError::Version(2)));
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
            assert_eq!(List::decode(&seal(&Stored { groups })), Err(ListError::Corrupt));
        }
    }
}
