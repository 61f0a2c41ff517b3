//! Counts what the access patterns of Postgres's plans cost under the rule.

use super::*;

/// A table of 128 MiB.
const BLOCKS: u32 = 16_384;
/// With pageservers 1 ms away.
const DISTANT: MissCost = MissCost(32);
const USED: Word = Word::ABSENT.next(State::Present, 0);

#[derive(Debug, Default)]
struct Counts {
    /// Reads that waited for a round trip.
    misses: u32,
    /// Messages to the sidecar that fetched ahead.
    prefetches: u32,
    pages: u32,
}

/// Reads `length` blocks at each start, through a cache that evicts as the sidecar does. Without a cost, the rule is off.
fn run(starts: &[u32], length: u32, cache: u32, cost: Option<MissCost>) -> Counts {
    let mut words = vec![Word::ABSENT; BLOCKS as usize];
    let (mut counts, mut evicted, mut hand) = (Counts::default(), 0, 0);
    for &first in starts {
        let read = first..first + length;
        let word = |block| words[block as usize];
        let cost = cost.filter(|_| !seems_local(read.clone(), BLOCKS, word));
        let ahead = cost.and_then(|cost| around(read.clone(), BLOCKS, word, || cost));
        let mut fetch = |range: Range<u32>| {
            let before = counts.pages;
            for word in &mut words[range.start as usize..range.end as usize] {
                if *word == Word::ABSENT {
                    *word = USED.with_unread(true);
                    counts.pages += 1;
                }
            }
            u32::from(counts.pages > before)
        };
        counts.prefetches += ahead.into_iter().flatten().map(&mut fetch).sum::<u32>();
        counts.misses += fetch(read.clone());
        read.for_each(|block| words[block as usize] = USED);
        if counts.pages - evicted > cache {
            while counts.pages - evicted > cache / 8 * 7 {
                evicted += u32::from(core::mem::replace(&mut words[hand], Word::ABSENT) != Word::ABSENT);
                hand = (hand + 1) % words.len();
            }
        }
    }
    counts
}

pub(crate) fn random(mut seed: u64) -> impl FnMut(u32) -> u32 {
    move |below| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (((seed >> 32) * u64::from(below)) >> 32) as u32
    }
}

/// Three workers take chunks in order, and advance at random.
fn parallel(chunk: u32) -> Vec<u32> {
    let (mut pick, mut reads) = (random(chunk.into()), Vec::new());
    let (mut workers, mut next) = ([0..0, 0..0, 0..0], 0);
    while reads.len() < BLOCKS as usize {
        let worker = &mut workers[pick(3) as usize];
        if worker.start == worker.end && next < BLOCKS {
            *worker = next..next + chunk;
            next += chunk;
        }
        reads.extend(worker.next());
    }
    reads
}

/// Values of `length` blocks at random places, read block by block as from a TOAST table.
fn values(seed: u64, count: u32, length: u32) -> Vec<u32> {
    let mut pick = random(seed);
    let starts = (0..count).map(|_| pick(BLOCKS / length) * length);
    starts.flat_map(|first| first..first + length).collect()
}

#[test]
fn scans_in_any_order_miss_only_at_their_start() {
    let mut pick = random(1);
    let mut correlated: Vec<u32> = (0..BLOCKS).collect();
    correlated.sort_by_cached_key(|block| block + pick(20));
    for (plan, reads, length) in [
        ("forward", (0..BLOCKS).collect(), 1),
        ("vectored", (0..BLOCKS).step_by(16).collect(), 16),
        ("backward", (0..BLOCKS).rev().collect(), 1),
        ("parallel by 1", parallel(1), 1),
        ("parallel by 8", parallel(8), 1),
        ("parallel by 128", parallel(128), 1),
        ("index", correlated, 1),
        ("bitmap", (0..BLOCKS).filter(|_| pick(4) > 0).collect(), 1),
    ] {
        for cost in [MissCost::LOWEST, MissCost::NEARBY, DISTANT] {
            let counts = run(&reads, length, BLOCKS, Some(cost));
            println!("{plan}, {cost:?}: {counts:?}");
            assert!(counts.misses < 128 && counts.prefetches < 200, "{plan}");
        }
        // The evictor also takes pages that were fetched ahead.
        let counts = run(&reads, length, BLOCKS / 10, Some(MissCost::LOWEST));
        println!("{plan}, small cache: {counts:?}");
        assert!(
            counts.misses < BLOCKS / 20 && counts.pages < BLOCKS / 2 * 3,
            "{plan}"
        );
    }
}

#[test]
fn a_long_scan_keeps_megabytes_in_flight_and_a_warm_read_fetches_nothing() {
    let word = |block| USED.with_unread(block >= 4096);
    let ahead = |first| around(first..first + 1, BLOCKS, word, || DISTANT);
    assert_eq!(ahead(4096), Some([4097..4608, 4096..4096]));
    assert_eq!((ahead(4080), ahead(BLOCKS)), (None, None));
}

#[test]
fn scattered_reads_cost_less_when_many_and_at_most_twice_as_much_when_few() {
    let mut pick = random(2);
    for (plan, reads, most_percent) in [
        ("50 points", values(1, 50, 1), 110),
        ("300 points", values(2, 300, 1), 200),
        ("1,000 points", values(3, 1000, 1), 200),
        ("5,000 points", values(4, 5000, 1), 80),
        ("20 values", values(5, 20, 4), 200),
        ("2,000 values", values(6, 2000, 4), 55),
        ("short range", (5000..5100).collect(), 50),
        ("sparse index", (0..BLOCKS).filter(|_| pick(4) == 0).collect(), 60),
    ] {
        for cost in [MissCost::NEARBY, DISTANT] {
            let [without, with] = [None, Some(cost)].map(|cost| run(&reads, 1, BLOCKS, cost));
            let total = |counts: &Counts| counts.misses * (cost.0 - 1) + counts.pages;
            let percent = total(&with) * 100 / total(&without);
            println!("{plan}, {cost:?}: {percent} %, {with:?} against {without:?}");
            assert!(percent <= most_percent, "{plan}");
        }
    }
}

#[test]
fn random_reads_of_ten_times_the_cache_fetch_at_most_twice_the_pages() {
    for (seed, length) in (0..).zip([1, 1, 2, 4, 8, 16, 32, 64, 256]) {
        let reads = values(seed, 50_000 / length, length);
        let [without, with] = [None, Some(MissCost::LOWEST)].map(|cost| run(&reads, 1, BLOCKS / 10, cost));
        println!("values of {length}: {with:?} against {without:?}");
        let most_percent = if length == 1 { 105 } else { 200 };
        assert!(with.pages * 100 <= without.pages * most_percent);
        assert!(with.misses * 100 <= without.misses * 102);
    }
}

#[test]
fn distance_raises_the_cost_of_a_miss_and_a_slow_link_lowers_it() {
    let cost =
        |request, page| MissCost::measured(Duration::from_micros(request), Duration::from_micros(page));
    assert_eq!(cost(45, 15), MissCost::NEARBY);
    assert_eq!(cost(1040, 33), DISTANT);
    assert_eq!(cost(750, 650), MissCost::LOWEST);
    assert_eq!(cost(u64::MAX, 0), MissCost::HIGHEST);
}
