//! How far each replication origin is, as Postgres reads it when it starts.
//!
//! WAL tells it, and ingest keeps it ([`crate::write::ingest::origin_path`]). What is older than the timeline is in the file that the
//! cluster was imported with; it counts for an origin of which no WAL has told since.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

use super::{BackupItem, BasebackupError};
use crate::write::ingest::ORIGINS;

const FILE: &str = "pg_logical/replorigin_checkpoint";
const MAGIC: u32 = 0x1257_DADE;
/// `ReplicationStateOnDisk`: the id, padding, the remote LSN.
const ENTRY_BYTES: usize = 16;

/// Remote LSNs by the origins' ids.
#[derive(Debug, Default)]
pub(super) struct Origins {
    imported: BTreeMap<u16, u64>,
    /// Zero for one that was dropped.
    ingested: BTreeMap<u16, u64>,
}

impl Origins {
    /// Takes a file of the catalogue, if it is about origins. Whether it was.
    pub fn take(&mut self, path: &str, content: &[u8]) -> Result<bool, BasebackupError> {
        if path == FILE {
            self.imported = decode(content).ok_or(BasebackupError::Origins)?;
        } else if let Some(id) = path.strip_prefix(ORIGINS) {
            let remote = content.try_into().map_or(0, u64::from_le_bytes);
            self.ingested.insert(id.parse().unwrap_or_default(), remote);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// The file, if there is an origin.
    pub fn file(self) -> Option<BackupItem> {
        let mut origins = self.imported;
        origins.extend(self.ingested);
        origins.retain(|_, remote| *remote > 0);
        (!origins.is_empty()).then(|| BackupItem::whole(FILE, encode(&origins)))
    }
}

/// The file's content (`replication/logical/origin.c`): magic, an entry per origin, CRC.
fn encode(origins: &BTreeMap<u16, u64>) -> Bytes {
    let mut out = Vec::new();
    out.put_u32_le(MAGIC);
    for (id, remote) in origins {
        out.put_u16_le(*id);
        out.put_bytes(0, 6);
        out.put_u64_le(*remote);
    }
    let crc = crc32c::crc32c(&out);
    out.put_u32_le(crc);
    out.into()
}

/// What [`encode`], or Postgres, wrote.
fn decode(file: &[u8]) -> Option<BTreeMap<u16, u64>> {
    let (body, crc) = file.split_last_chunk()?;
    let (magic, entries) = body.split_first_chunk()?;
    let (entries, rest) = entries.as_chunks::<ENTRY_BYTES>();
    let is_sound = u32::from_le_bytes(*crc) == crc32c::crc32c(body)
        && u32::from_le_bytes(*magic) == MAGIC
        && rest.is_empty();
    let entry = |[a, b, _, _, _, _, _, _, remote @ ..]: &[u8; ENTRY_BYTES]| {
        (u16::from_le_bytes([*a, *b]), u64::from_le_bytes(*remote))
    };
    is_sound.then(|| entries.iter().map(entry).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::write::ingest::origin_path;

    #[test]
    fn each_origin_is_where_wal_or_else_the_import_says() {
        // Imported with, ingested since, what a compute starts with.
        type Row = (
            &'static [(u16, u64)],
            &'static [(u16, u64)],
            &'static [(u16, u64)],
        );
        let rows: [Row; 6] = [
            (&[], &[], &[]),
            (&[(1, 10), (2, 20)], &[], &[(1, 10), (2, 20)]),
            (&[], &[(3, 30)], &[(3, 30)]),
            // The first commit from one origin does not take the others along.
            (&[(1, 10), (2, 20)], &[(1, 11)], &[(1, 11), (2, 20)]),
            // One that was dropped does not come back.
            (&[(1, 10), (2, 20)], &[(2, 0)], &[(1, 10)]),
            (&[(1, 10)], &[(1, 0)], &[]),
        ];
        for (imported, ingested, expected) in rows {
            let mut origins = Origins::default();
            let map = |of: &[(u16, u64)]| of.iter().copied().collect::<BTreeMap<_, _>>();
            assert!(origins.take(FILE, &encode(&map(imported))).unwrap());
            for (id, remote) in ingested {
                assert!(origins.take(&origin_path(*id), &remote.to_le_bytes()).unwrap());
            }
            assert!(!origins.take("postgresql.conf", b"").unwrap());
            let file = (!expected.is_empty()).then(|| BackupItem::whole(FILE, encode(&map(expected))));
            assert_eq!(origins.file(), file);
        }
    }

    #[test]
    fn a_damaged_file_is_refused() {
        let sound = encode(&[(1, 10)].into());
        for end in 0..sound.len() {
            assert!(Origins::default().take(FILE, &sound[..end]).is_err(), "{end}");
        }
        let mut flipped = sound.to_vec();
        flipped[12] ^= 1;
        assert!(Origins::default().take(FILE, &flipped).is_err());
    }
}
