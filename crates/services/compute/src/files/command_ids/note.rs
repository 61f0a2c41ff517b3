//! The command IDs of one heap page, run-length encoded. Offsets are those of `HeapTupleHeaderData` (`access/htup_details.h`).

use std::io;

use lakebed_redo::page::{self, ItemState};
use lakebed_redo::{PageBytes, checksum};
use lakebed_types::{Lsn, PAGE_SIZE};

const T_CID: usize = 8;
const T_CTID_OFFSET: usize = 16;
const T_INFOMASK: usize = 20;
const TUPLE_HEADER_BYTES: usize = 23;
/// In the low byte of `t_infomask`.
const HEAP_COMBOCID: u8 = 0x20;
/// `SpecTokenOffsetNumber`.
const SPECULATIVE: [u8; 2] = 0xFFFE_u16.to_le_bytes();
/// `MaxHeapTuplesPerPage`.
const MAX_TUPLES: u16 = 291;

/// A page with the layout of a table's.
pub(in crate::files) struct HeapPage<'a> {
    page: &'a PageBytes,
    /// Where the tuples begin, in the order of their line pointers.
    tuples: Vec<usize>,
    /// Of the tuples' numbers and `xmin`, which redo reproduces.
    fingerprint: u32,
}

impl<'a> HeapPage<'a> {
    pub(in crate::files) fn parse(page: &'a PageBytes) -> Option<HeapPage<'a>> {
        let count = page::item_count(page);
        if page::special(page) != PAGE_SIZE || count > MAX_TUPLES {
            return None;
        }
        let mut tuples = Vec::with_capacity(count.into());
        let mut identities = Vec::with_capacity(usize::from(count) * 6);
        for number in 1..=count {
            let item = page::item_id(page, number).ok()?;
            if item.state != ItemState::Normal {
                continue;
            }
            let (at, length) = (usize::from(item.offset), usize::from(item.length));
            if at < page::upper(page) || length < TUPLE_HEADER_BYTES || at + length > PAGE_SIZE {
                return None;
            }
            tuples.push(at);
            identities.extend_from_slice(&number.to_le_bytes());
            identities.extend_from_slice(&page[at..at + 4]);
        }
        Some(HeapPage {
            page,
            tuples,
            fingerprint: crc32c::crc32c(&identities),
        })
    }
}

/// Consecutive tuples whose command IDs rise by a constant step.
struct Run {
    first: u32,
    step: u8,
    count: u8,
    combo: u8,
}

impl Run {
    fn id(&self, index: u8) -> u32 {
        self.first.wrapping_add(u32::from(self.step) * u32::from(index))
    }

    /// Adds a tuple if it continues the run.
    fn extend(&mut self, id: u32, combo: u8) -> bool {
        if self.count == 1 {
            self.step = u8::try_from(id.wrapping_sub(self.first)).unwrap_or(0);
        }
        let continues = combo == self.combo && self.count < u8::MAX && id == self.id(self.count);
        self.count += u8::from(continues);
        continues
    }

    fn encode(&self) -> [u8; 7] {
        let [a, b, c, d] = self.first.to_le_bytes();
        [a, b, c, d, self.step, self.count, self.combo]
    }

    fn decode(&[a, b, c, d, step, count, combo]: &[u8; 7]) -> Run {
        Run {
            first: u32::from_le_bytes([a, b, c, d]),
            step,
            count,
            combo,
        }
    }
}

/// The page's LSN, its fingerprint, and runs.
pub(super) struct Note(pub(super) Vec<u8>);

impl Note {
    /// `None` during a speculative insertion, whose token in `t_ctid` redo does not restore either.
    pub(super) fn of(heap: &HeapPage<'_>) -> Option<Note> {
        let mut runs: Vec<Run> = Vec::new();
        for &at in &heap.tuples {
            let tuple = &heap.page[at..];
            if tuple[T_CTID_OFFSET..].starts_with(&SPECULATIVE) {
                return None;
            }
            let id = u32::from_le_bytes(*tuple[T_CID..].first_chunk()?);
            let combo = tuple[T_INFOMASK] & HEAP_COMBOCID;
            if !runs.last_mut().is_some_and(|run| run.extend(id, combo)) {
                runs.push(Run {
                    first: id,
                    step: 0,
                    count: 1,
                    combo,
                });
            }
        }
        let mut bytes = page::lsn(heap.page).0.to_le_bytes().to_vec();
        bytes.extend(heap.fingerprint.to_le_bytes());
        bytes.extend(runs.iter().flat_map(Run::encode));
        Some(Note(bytes))
    }

    /// The tier's page with these command IDs, or `None` if it needs no change.
    ///
    /// Equal tuples do not imply equal LSNs: with data checksums, setting a hint bit advances the LSN on the primary alone.
    pub(super) fn apply(&self, heap: &HeapPage<'_>, block: u32) -> io::Result<Option<PageBytes>> {
        let corrupt = || io::Error::other("the saved command IDs are corrupt");
        let (lsn, rest) = self.0.split_first_chunk().ok_or_else(corrupt)?;
        let (fingerprint, runs) = rest.split_first_chunk().ok_or_else(corrupt)?;
        let (evicted, fetched) = (Lsn(u64::from_le_bytes(*lsn)), page::lsn(heap.page));
        if u32::from_le_bytes(*fingerprint) != heap.fingerprint {
            // A prefetch of a page that is dirty in shared buffers. Postgres overwrites it before it reads it.
            if fetched > evicted {
                return Ok(None);
            }
            return Err(io::Error::other(format!(
                "the pageserver's page (LSN {fetched}) has other tuples than the evicted one (LSN {evicted})"
            )));
        }
        let (mut page, mut tuples) = (*heap.page, heap.tuples.iter());
        for run in runs.as_chunks().0.iter().map(Run::decode) {
            for index in 0..run.count {
                let tuple = &mut page[*tuples.next().ok_or_else(corrupt)?..];
                tuple[T_CID..T_CID + 4].copy_from_slice(&run.id(index).to_le_bytes());
                tuple[T_INFOMASK] = (tuple[T_INFOMASK] & !HEAP_COMBOCID) | run.combo;
            }
        }
        if tuples.next().is_some() {
            return Err(corrupt());
        }
        if page == *heap.page {
            return Ok(None);
        }
        checksum::update(heap.page, &mut page, block);
        Ok(Some(page))
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng, SeedableRng};

    use super::*;

    const BLOCK: u32 = 7;

    fn heap(lsn: u64, ids: &[(u32, bool)]) -> PageBytes {
        let mut page = [0; PAGE_SIZE];
        page::init(&mut page, 0);
        page::set_lsn(&mut page, Lsn(lsn));
        for (index, (id, combo)) in ids.iter().enumerate() {
            let (pointer, at) = (24 + index * 4, PAGE_SIZE - 24 * (index + 1));
            page[pointer..pointer + 4].copy_from_slice(&(at as u32 | (1 << 15) | (24 << 17)).to_le_bytes());
            page[12..14].copy_from_slice(&(pointer as u16 + 4).to_le_bytes());
            page[14..16].copy_from_slice(&(at as u16).to_le_bytes());
            page[at + T_CID..][..4].copy_from_slice(&id.to_le_bytes());
            page[at + T_INFOMASK] = 0x02 | (u8::from(*combo) * HEAP_COMBOCID);
        }
        checksum::set(&mut page, BLOCK);
        page
    }

    fn note(page: &PageBytes) -> Option<Note> {
        Note::of(&HeapPage::parse(page).unwrap())
    }

    fn refetch(evicted: &PageBytes, fetched: &PageBytes) -> io::Result<PageBytes> {
        let corrected = note(evicted)
            .unwrap()
            .apply(&HeapPage::parse(fetched).unwrap(), BLOCK)?;
        Ok(corrected.unwrap_or(*fetched))
    }

    #[test]
    fn any_command_ids_come_back_with_a_right_checksum() {
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        for count in 0..=usize::from(MAX_TUPLES) {
            let (mut id, mut step, mut combo, mut ids) = (u32::MAX - 9, 1, false, Vec::new());
            for _ in 0..count {
                if random.random_ratio(count as u32 % 4, 4) {
                    step = [0, 1, 255, 256, u32::MAX][random.random_range(0..5)];
                    combo = random.random();
                }
                id = id.wrapping_add(step);
                ids.push((id, combo));
            }
            let redone = heap(9, &vec![(0, false); count]);
            assert!(
                refetch(&heap(9, &ids), &redone).unwrap() == heap(9, &ids),
                "{ids:?}"
            );
        }
    }

    #[test]
    fn copy_and_single_inserts_take_one_run() {
        for step in [0, 1] {
            let ids: Vec<_> = (0..200).map(|row| (5 + row * step, false)).collect();
            assert_eq!(note(&heap(9, &ids)).unwrap().0.len(), 19);
        }
    }

    #[test]
    fn other_tuples_are_an_error_unless_the_page_is_newer() {
        let evicted = heap(9, &[(3, true)]);
        for lsn in [8, 9, 10] {
            assert!(refetch(&evicted, &heap(lsn, &[(0, false)])).unwrap() == heap(lsn, &[(3, true)]));
            let other = heap(lsn, &[(0, false); 2]);
            assert!(refetch(&evicted, &other).ok() == (lsn > 9).then_some(other));
        }
    }

    #[test]
    fn a_corrupt_page_keeps_its_wrong_checksum() {
        let mut fetched = heap(9, &[(0, false)]);
        fetched[4000] ^= 1;
        let page = refetch(&heap(9, &[(3, false)]), &fetched).unwrap();
        assert!(!checksum::is_right(&page, BLOCK));
    }

    #[test]
    fn a_speculative_insertion_pins_its_page() {
        let mut page = heap(9, &[(3, false)]);
        page[PAGE_SIZE - 24 + T_CTID_OFFSET..][..2].copy_from_slice(&SPECULATIVE);
        assert!(note(&page).is_none());
    }
}
