use super::*;
use crate::demand::tests::random;
use crate::demand::{self, MissCost};
use crate::word::PINNED;

const BOOT: u64 = 0xFFFF_FFF0;
const PRESENT: Word = Word::ABSENT.next(State::Present, 0);

fn page(lsn: u64, is_all_visible: bool, special: u16, last: u16) -> Page {
    let mut page = [0; PAGE_SIZE];
    page[..8].copy_from_slice(&lsn.rotate_left(32).to_le_bytes());
    page[10] = if is_all_visible { 4 } else { 0 };
    page[16..18].copy_from_slice(&special.to_le_bytes());
    page[PAGE_SIZE - 2..].copy_from_slice(&last.to_le_bytes());
    page
}

fn full(window: u64) -> Admission {
    let admission = Admission::default();
    admission.start_at(BOOT);
    admission.set_window(window);
    admission
}

fn stamp(admission: &Admission, page: &Page) -> u32 {
    admission.stamp(|| Ok::<_, ()>(page)).unwrap()
}

fn bypass(admission: &Admission) -> Word {
    Word::ABSENT.next(State::Absent, stamp(admission, &[0; PAGE_SIZE]))
}

#[test]
fn a_working_set_is_stored_if_it_fits() {
    assert!(!Admission::default().bypasses(Word::ABSENT));
    for start in [0, TIME_MASK - 5, u32::MAX - 5] {
        for (pages, bypassed_laps) in [(250, 1), (1000, 3), (1100, 20)] {
            let (admission, mut words) = (full(1024), vec![Word::ABSENT; pages]);
            admission.clock.store(u64::from(start) << 32, Relaxed);
            for block in (0..20).flat_map(|_| 0..pages) {
                words[block] = match admission.bypasses(words[block]) {
                    true => words[block]
                        .next(State::Busy, 0)
                        .next(State::Absent, bypass(&admission).epoch()),
                    false => PRESENT,
                };
            }
            assert_eq!(admission.bypassed(), pages as u64 * bypassed_laps, "{start}");
        }
    }
}

#[test]
fn hints_on_an_all_visible_page_are_skipped_unless_it_changed_after_its_read() {
    for distance in [0, 1000, 0xFFFF_FFFF, (1 << 50) - 2] {
        let admission = full(1);
        admission.settle(BOOT + distance);
        let [old, changed] = [distance / 100 * 99, distance + 1].map(|at| page(BOOT + at, true, 8192, 0));
        let word = Word::ABSENT.next(State::Absent, stamp(&admission, &old));
        admission.settle(u64::MAX);
        assert!(
            admission.skips(&old, || word) && !admission.skips(&changed, || word),
            "{distance}"
        );
        assert!(!admission.skips(&old, || Word::ABSENT));
    }
}

#[test]
fn bypassing_reads_start_read_ahead_only_in_a_scan() {
    const BLOCKS: u32 = 20_000;
    let prefetches = |reads: &mut dyn Iterator<Item = u32>| {
        let (admission, mut words) = (full(u64::from(BLOCKS) / 2), vec![Word::ABSENT; BLOCKS as usize]);
        let fetches_ahead = |&read: &u32| {
            let adjusted = admission.for_read_ahead();
            let word = |block| adjusted(words[block as usize]);
            let ahead = demand::around(read..read + 1, BLOCKS, word, || MissCost::LOWEST);
            words[read as usize] = bypass(&admission);
            ahead.is_some_and(|[after, _]| !after.is_empty())
        };
        reads.filter(fetches_ahead).count()
    };
    let mut pick = random(1);
    assert!(prefetches(&mut (1000..1020)) > 0);
    assert_eq!(prefetches(&mut (0..BLOCKS).map(|_| pick(BLOCKS))), 0);
}

#[test]
fn only_logged_pages_of_tables_and_btrees_are_skipped() {
    for (page, expected, what) in [
        (page(BOOT, false, 8192, 7), true, "table"),
        (page(BOOT, false, 8176, 0), true, "B-tree"),
        (page(BOOT, false, 8176, 3), false, "split during a vacuum"),
        (page(BOOT, false, 8176, 0xFF81), false, "GiST"),
        (page(BOOT, false, 8184, 0), false, "GIN or a sequence"),
        (page(1, false, 8192, 0), false, "not logged"),
    ] {
        assert_eq!(full(1).skips(&page, || Word::ABSENT), expected, "{what}");
        assert!(
            !Admission::default().skips(&page, || Word::ABSENT),
            "before the start: {what}"
        );
    }
}

#[test]
fn only_a_shedding_cache_drops_a_present_page_and_only_one_that_the_evictor_could_take() {
    let admission = full(1);
    admission.settle(BOOT + 1);
    admission.settle_epoch(7);
    let [settled, copied, pinned] = [7, 8, PINNED].map(|epoch| PRESENT.next(State::Present, epoch));
    let skipped = |lsn| {
        [settled, copied, pinned, Word::from_bits(0)]
            .map(|word| admission.skips(&page(lsn, false, 8192, 0), || word))
    };
    assert_eq!(skipped(BOOT + 1), [false; 4]);
    admission.set_shedding(true);
    assert_eq!(skipped(BOOT + 1), [true, false, false, false]);
    assert_eq!([skipped(BOOT), skipped(BOOT + 2)], [[false; 4]; 2]);
}

#[test]
fn a_page_on_disk_is_in_the_tier_once_its_write_and_its_transactions_are_settled() {
    let admission = full(1);
    admission.settle(BOOT + 1);
    admission.settle_epoch(7);
    let [fetched, settled, recent, pinned] =
        [0, 7, 8, PINNED].map(|epoch| PRESENT.next(State::Present, epoch));
    let words = [fetched, settled, recent, pinned, Word::from_bits(0)];
    for (page, expected, what) in [
        (page(BOOT + 1, true, 8192, 0), 2, "all-visible"),
        (page(BOOT + 1, false, 8176, 0), 2, "of a B-tree"),
        (page(BOOT, false, 8192, 0), 1, "fetched, or copied"),
        (page(BOOT + 2, false, 8192, 0), 0, "of an open transaction"),
        (page(BOOT + 1, false, 8176, 3), 0, "split during a vacuum"),
        (page(BOOT + 1, false, 8184, 0), 0, "a sequence"),
        (page(0, false, 8192, 0), 0, "not logged"),
    ] {
        let found = words.map(|word| admission.is_in_tier(&page, word));
        assert_eq!(found, [0, 1, 2, 3, 4].map(|index| index < expected), "{what}");
    }
}

#[test]
fn a_round_during_the_decision_does_not_count() {
    let admission = full(1);
    let word = || {
        // A prefetch may claim the block here, and read at the earlier LSN.
        admission.settle(BOOT + 1);
        Word::ABSENT
    };
    assert!(!admission.skips(&page(BOOT + 1, false, 8192, 0), word));
}

/// `pg_prewarm` can read a block whose buffer has changed.
#[test]
fn a_round_during_the_fetch_does_not_count() {
    let (admission, outdated) = (full(1), page(BOOT, true, 8192, 0));
    let stamp = admission.stamp(|| {
        admission.settle(BOOT + 1);
        Ok::<_, ()>(&outdated)
    });
    let word = Word::ABSENT.next(State::Absent, stamp.unwrap());
    assert!(!admission.skips(&page(BOOT + 1, true, 8192, 0), || word));
}

/// One block under updates, vacuums, rounds, prefetches and evictions. A version is the page's LSN and its all-visible flag.
#[test]
fn postgres_reads_the_version_that_it_last_wrote() {
    let mut skipped = [0; 3];
    for seed in 0..2000 {
        let (admission, mut pick) = (full(1), random(seed));
        let heap = |(lsn, is_all_visible)| page(lsn, is_all_visible, 8192, 0);
        // The tier's versions, by the distance of their record from the boot LSN.
        let mut wal = vec![(BOOT, pick(2) == 0)];
        let (mut read_at, mut written_at, mut is_buffered) = (0, 0, false);
        let (mut word, mut file) = (Word::ABSENT, wal[0]);
        for _ in 0..60 {
            let latest = wal[wal.len() - 1];
            match (pick(9), is_buffered, word.state()) {
                (0 | 1, false, State::Absent) => {
                    assert_eq!(wal[read_at], latest, "seed {seed}");
                    (word, is_buffered) = (word.next(State::Absent, stamp(&admission, &heap(latest))), true);
                }
                (0 | 1, false, State::Present) => {
                    assert_eq!(file, latest, "seed {seed}");
                    is_buffered = true;
                }
                (0, true, _) => wal.push((BOOT + wal.len() as u64, false)),
                (1, true, _) => wal.push((latest.0, true)),
                (2 | 3, true, _) => {
                    admission.set_shedding(pick(2) == 0);
                    match admission.skips(&heap(latest), || word) {
                        true if word.state() == State::Present => {
                            (word, skipped[2]) = (Word::ABSENT, skipped[2] + 1)
                        }
                        true => skipped[usize::from(latest.1)] += 1,
                        false => (word, file, written_at) = (PRESENT, latest, wal.len() - 1),
                    }
                    is_buffered = pick(2) == 0;
                }
                (4 | 5, ..) => {
                    read_at = wal.len() - 1;
                    admission.settle(BOOT + read_at as u64);
                }
                (6, _, State::Absent) => (word, file) = (word.next(State::Busy, pick(99)), wal[read_at]),
                (6, _, State::Busy) => word = PRESENT,
                (7 | 8, _, State::Present) if written_at <= read_at => word = Word::ABSENT,
                _ => {}
            }
        }
    }
    assert!(skipped.iter().all(|count| *count > 100), "{skipped:?}");
}
