//! Finds the files that `pg_upgrade` reads, without a server. File numbers do not tell: `VACUUM FULL` renumbers catalogs.
//!
//! Dead rows of `pg_class` count too. At worst, a table is then copied that could have been shared.

use std::collections::BTreeMap;

use lakebed_types::PgVersion;

/// The OID of `pg_class`.
pub(crate) const PG_CLASS: u32 = 1259;
/// `pg_largeobject` and its index, which are linked like user tables.
const LARGE_OBJECTS: [u32; 2] = [2613, 2683];
const FIRST_USER_OID: u32 = 16384;
const MAP_MAGIC: u32 = 0x0059_2717;
const PAGE_HEADER_BYTES: usize = 24;

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// The file numbers in a `pg_filenode.map`, by OID. None if it is malformed.
pub(crate) fn mapped_files(map: &[u8]) -> Option<BTreeMap<u32, u32>> {
    let count = word(map, 4).filter(|_| word(map, 0) == Some(MAP_MAGIC))?;
    (1..=count as usize)
        .map(|entry| word(map, entry * 8).zip(word(map, entry * 8 + 4)))
        .collect()
}

/// The file numbers of the catalogs and sequences on a page of `pg_class`. None if it is malformed.
pub(crate) fn needed_files(page: &[u8], version: PgVersion) -> Option<Vec<u32>> {
    // Offsets in `FormData_pg_class`. Version 18 added `relallfrozen`.
    let (file_at, kind_at) = (88, if version >= PgVersion::V18 { 119 } else { 115 });
    let (lower, mut files) = (word(page, 12)? as usize & 0xFFFF, Vec::new());
    for at in (PAGE_HEADER_BYTES..lower).step_by(4) {
        let pointer = word(page, at)? as usize;
        let (offset, is_normal, length) = (pointer & 0x7FFF, (pointer >> 15) & 3 == 1, pointer >> 17);
        if is_normal {
            let tuple = page.get(offset..offset + length)?;
            let row = tuple.get(usize::from(*tuple.get(22)?)..)?;
            let oid = word(row, 0)?;
            if *row.get(kind_at)? == b'S' || (oid < FIRST_USER_OID && !LARGE_OBJECTS.contains(&oid)) {
                files.push(word(row, file_at)?);
            }
        }
    }
    Some(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_input_is_refused() {
        let map = [MAP_MAGIC, 1, PG_CLASS, 70_000].map(u32::to_le_bytes).concat();
        assert_eq!(mapped_files(&map), Some([(PG_CLASS, 70_000)].into()));
        assert!((0..map.len()).all(|end| mapped_files(&map[..end]).is_none()));
        let mut page = [0; 8192];
        assert_eq!(needed_files(&page, PgVersion::V15), Some(Vec::new()));
        page[12] = 28;
        page[24..28].copy_from_slice(&(8100u32 | (1 << 15) | (200 << 17)).to_le_bytes());
        assert_eq!(needed_files(&page, PgVersion::V15), None);
    }
}
