//! Clears the hint that an all-visible page has rows to prune.
//!
//! Vacuum clears it on the primary, but redo does not. The first reader of each such page would therefore check all its rows,
//! find nothing to prune, and write the page back.

use std::ops::Range;

use bytes::Bytes;
use lakebed_redo::{PageBytes, checksum, page};
use lakebed_types::PAGE_SIZE;

/// `pd_prune_xid` (`storage/bufpage.h`).
const PRUNE_XID: Range<usize> = 20..24;

fn is_stale(page: &PageBytes) -> bool {
    page[PRUNE_XID] != [0; 4]
        && page::flags(page) & page::ALL_VISIBLE != 0
        && page::special(page) == PAGE_SIZE
}

/// As [`clear`], for a page that has yet to get its checksum.
pub(crate) fn clear_in_place(page: &mut PageBytes) {
    if is_stale(page) {
        page[PRUNE_XID].fill(0);
    }
}

/// For a page of a main fork.
pub(super) fn clear(block: u32, fetched: &mut Bytes) {
    if let Some(old) = fetched.first_chunk().filter(|page| is_stale(page)) {
        let mut new = Box::new(*old);
        new[PRUNE_XID].fill(0);
        checksum::update(old, &mut new, block);
        *fetched = Bytes::from(new as Box<[u8]>);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_all_visible_table_pages_lose_the_hint() {
        let make = |special, flags, xid: u32| {
            let mut page = [0; PAGE_SIZE];
            page::init(&mut page, special);
            page::set_flags(&mut page, flags);
            page[PRUNE_XID].copy_from_slice(&xid.to_le_bytes());
            checksum::set(&mut page, 7);
            Bytes::copy_from_slice(&page)
        };
        for (special, flags, xid) in [
            (0, page::ALL_VISIBLE, 0),
            (0, 0, 900),
            (8, page::ALL_VISIBLE, 900),
        ] {
            let mut fetched = make(special, flags, 900);
            clear(7, &mut fetched);
            assert!(fetched == make(special, flags, xid), "{special}, {flags}");
        }
    }
}
