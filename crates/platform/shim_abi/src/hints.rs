//! Recognises writes that change only the hint bits of a table's page.
//!
//! Redo sets no hint bits, so the first scan of a table on a new compute writes most of its pages back. If those counted as
//! changed, a transaction that scans and writes, such as `CREATE INDEX`, would keep the whole table on disk until it ends.

use crate::PAGE_SIZE;

/// The start of `PageHeaderData` (`storage/bufpage.h`), up to and including `pd_special`.
pub type Header = [u8; 18];

pub(crate) const PD_ALL_VISIBLE: u16 = 0x0004;

/// Whether losing the write of `new` over `old` loses only hints.
///
/// Every other change to a heap page advances its LSN, except that `PD_ALL_VISIBLE` is set without. Pages with special
/// space belong to indexes and sequences, whose rules differ.
pub fn only_hints_differ(old: &Header, new: &Header) -> bool {
    let half = |header: &Header, at: usize| u16::from_le_bytes([header[at], header[at + 1]]);
    let is_heap = usize::from(half(new, 16)) == PAGE_SIZE;
    let same_lsn = old[..8] == new[..8] && new[..8] != [0; 8];
    // `pd_lower`, `pd_upper` and `pd_special`.
    let same_layout = old[12..] == new[12..];
    is_heap && same_lsn && same_layout && (half(old, 10) ^ half(new, 10)) & PD_ALL_VISIBLE == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(lsn: u64, flags: u16, special: u16) -> Header {
        let mut header = [0; 18];
        header[..8].copy_from_slice(&lsn.to_le_bytes());
        header[10..12].copy_from_slice(&flags.to_le_bytes());
        header[16..].copy_from_slice(&special.to_le_bytes());
        header
    }

    #[test]
    fn only_a_heap_page_with_the_same_lsn_and_visibility_is_unchanged() {
        for (old, new, expected) in [
            (header(5, 0, 8192), header(5, 0, 8192), true),
            (header(5, 4, 8192), header(5, 6, 8192), true),
            (header(5, 0, 8192), header(6, 0, 8192), false),
            (header(5, 0, 8192), header(5, 4, 8192), false),
            (header(5, 0, 8176), header(5, 0, 8176), false),
            (header(0, 0, 8192), header(0, 0, 8192), false),
        ] {
            assert_eq!(only_hints_differ(&old, &new), expected, "{old:?} {new:?}");
        }
    }
}
