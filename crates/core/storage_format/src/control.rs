//! Backups of the controllers' state: `control/<cluster>/<epoch>-<revision>`, with numbers of 16 hex digits.
//!
//! | bytes | field |
//! |---|---|
//! | 0..8 | magic `LKBDCTRL` |
//! | 8..12 | format version, little-endian |
//! | 12..16 | CRC32C of bytes 0..12 and 16.. |
//! | 16.. | version 1: the state, in its own versioned form |
//! | 16..24, 24..28 | version 2: the revision and the checksum of its predecessor; all ones in a base |
//! | 28.. | version 2: records, each a length (u32) and bytes |
//!
//! A backup of version 2 is a *base*, or a *difference* from an earlier backup of its epoch. The first record of a base is a state.
//! Every other record is a log entry, which the reader applies. Both versions have the same names, so that an earlier release
//! finds the newest backup and refuses it.

/// Directory of the backups of all clusters.
pub const DIRECTORY: &str = "control";

const MAGIC: &[u8; 8] = b"LKBDCTRL";
const FORMAT: u32 = 1;
const CHAIN_FORMAT: u32 = 2;
const NO_PREDECESSOR: (u64, u32) = (u64::MAX, u32::MAX);

/// Why an object is not a usable backup.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// Its header or checksum is wrong.
    #[error("it is corrupt")]
    Corrupt,
    /// A later release wrote it.
    #[error("it has format version {0}, which this version of lakebed does not read; run a newer version")]
    Newer(u32),
}

/// Why a [`Chain`] cannot be read.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChainError {
    /// The newest object is not known to be a base or a difference.
    #[error(transparent)]
    Object(BackupError),
    /// The base or difference with this revision is lost.
    #[error("its part {0:016x} is missing or corrupt")]
    Broken(u64),
}

/// Path of a backup.
pub fn path(cluster: &str, epoch: u64, revision: u64) -> String {
    format!("{DIRECTORY}/{cluster}/{epoch:016x}-{revision:016x}")
}

/// Path of the object that a cluster's leader rewrites while it runs, with content that differs each time.
pub fn pulse_path(cluster: &str) -> String {
    format!("{DIRECTORY}/{cluster}/pulse")
}

/// Cluster, epoch and revision of a backup's path.
pub fn parse_path(path: &str) -> Option<(&str, u64, u64)> {
    let (cluster, name) = path.strip_prefix(DIRECTORY)?.strip_prefix('/')?.split_once('/')?;
    let number = |hex: &str| u64::from_str_radix(hex, 16).ok().filter(|_| hex.len() == 16);
    let (epoch, revision) = name.split_once('-')?;
    Some((cluster, number(epoch)?, number(revision)?))
}

fn checksum(object: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(&object[..12]), &object[16..]).to_le_bytes()
}

/// The object for an encoded state.
pub fn seal(state: &[u8]) -> Vec<u8> {
    with_checksum([MAGIC, &FORMAT.to_le_bytes()[..], &[0; 4], state].concat()).0
}

/// A base, or a difference from the backup with this revision and checksum. Returns the object and its checksum.
///
/// # Panics
/// A record has 4 GiB or more.
pub fn seal_part(predecessor: Option<(u64, u32)>, records: &[impl AsRef<[u8]>]) -> (Vec<u8>, u32) {
    let (revision, crc) = predecessor.unwrap_or(NO_PREDECESSOR);
    let mut object = [MAGIC, &CHAIN_FORMAT.to_le_bytes()[..], &[0; 4]].concat();
    object.extend(revision.to_le_bytes().into_iter().chain(crc.to_le_bytes()));
    for record in records.iter().map(AsRef::as_ref) {
        object.extend(u32::try_from(record.len()).expect("under 4 GiB").to_le_bytes());
        object.extend(record);
    }
    with_checksum(object)
}

fn with_checksum(mut object: Vec<u8>) -> (Vec<u8>, u32) {
    let crc = checksum(&object);
    object[12..16].copy_from_slice(&crc);
    (object, u32::from_le_bytes(crc))
}

/// Whether an object begins like a base or a difference.
pub fn is_part(object: &[u8]) -> bool {
    object.get(8..12) == Some(&CHAIN_FORMAT.to_le_bytes())
}

/// Collects the objects of one backup, of either version, from the newest to the base.
#[derive(Debug)]
pub struct Chain {
    /// The revision of the next object, and its checksum unless it is the newest.
    wanted: Option<(u64, Option<u32>)>,
    records: Vec<Vec<u8>>,
}

impl Chain {
    /// Begins with the backup of this revision.
    pub fn new(revision: u64) -> Chain {
        Chain {
            wanted: Some((revision, None)),
            records: Vec::new(),
        }
    }

    /// The revision of the object that is needed next.
    pub fn wanted(&self) -> Option<u64> {
        Some(self.wanted?.0)
    }

    /// Takes that object. A missing one is passed as empty.
    pub fn push(&mut self, object: &[u8]) -> Result<(), ChainError> {
        let Some((revision, crc)) = self.wanted else {
            return Ok(());
        };
        let (predecessor, mut records) = match open(object) {
            whole if crc.is_none() && !is_part(object) => {
                (NO_PREDECESSOR, vec![whole.map_err(ChainError::Object)?.to_vec()])
            }
            Err(BackupError::Newer(CHAIN_FORMAT)) => split(&object[16..])
                .filter(|_| crc.is_none_or(|crc| object[12..16] == crc.to_le_bytes()))
                .filter(|(predecessor, _)| *predecessor == NO_PREDECESSOR || predecessor.0 < revision)
                .ok_or(ChainError::Broken(revision))?,
            _ => return Err(ChainError::Broken(revision)),
        };
        records.append(&mut self.records);
        self.records = records;
        self.wanted = (predecessor != NO_PREDECESSOR).then_some((predecessor.0, Some(predecessor.1)));
        Ok(())
    }

    /// Once nothing is wanted: an encoded state, and the log entries after it.
    pub fn records(&self) -> impl Iterator<Item = &[u8]> {
        self.records.iter().map(Vec::as_slice)
    }
}

/// The predecessor and the records of a base or a difference.
type Part = ((u64, u32), Vec<Vec<u8>>);

fn split(content: &[u8]) -> Option<Part> {
    let (revision, rest) = content.split_first_chunk()?;
    let ((crc, mut rest), mut records) = (rest.split_first_chunk()?, Vec::new());
    while !rest.is_empty() {
        let (length, behind) = rest.split_first_chunk()?;
        let (record, behind) = behind.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        records.push(record.to_vec());
        rest = behind;
    }
    Some(((u64::from_le_bytes(*revision), u32::from_le_bytes(*crc)), records))
}

/// The encoded state in an object of version 1. A [`Chain`] reads every version.
pub fn open(object: &[u8]) -> Result<&[u8], BackupError> {
    if object.len() < 16 || &object[..8] != MAGIC || object[12..16] != checksum(object) {
        return Err(BackupError::Corrupt);
    }
    match u32::from_le_bytes([object[8], object[9], object[10], object[11]]) {
        FORMAT => Ok(&object[16..]),
        other => Err(BackupError::Newer(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_flipped_bit_or_truncation_is_detected() {
        let object = seal(b"state");
        assert_eq!(open(&object), Ok(&b"state"[..]));
        for at in 0..object.len() {
            let mut flipped = object.clone();
            flipped[at] ^= 1;
            assert_eq!(open(&flipped), Err(BackupError::Corrupt));
            assert_eq!(open(&object[..at]), Err(BackupError::Corrupt));
        }
    }

    fn read(objects: &[&[u8]]) -> Result<Vec<u8>, ChainError> {
        let mut chain = Chain::new(objects.len() as u64 - 1);
        while let Some(revision) = chain.wanted() {
            chain.push(objects[revision as usize])?;
        }
        Ok(chain.records().collect::<Vec<_>>().join(&b' '))
    }

    #[test]
    fn a_chain_is_read_whole_or_not_at_all() {
        let (base, crc) = seal_part(None, &["state", "a"]);
        let (other, _) = seal_part(Some((0, crc)), &["b", "x"]);
        let (first, crc) = seal_part(Some((0, crc)), &["b", "c"]);
        let (second, _) = seal_part(Some((1, crc)), &["d"]);
        let good = [&base[..], &first, &second];
        assert_eq!(read(&good).unwrap(), b"state a b c d");
        assert_eq!(read(&[&seal(b"state")]).unwrap(), b"state");
        // As an earlier release reads it.
        assert_eq!(open(&second), Err(BackupError::Newer(2)));

        assert_eq!(read(&[&base, &other, &second]), Err(ChainError::Broken(1)));
        assert_eq!(read(&[&first, &base, &second]), Err(ChainError::Broken(1)));
        assert_eq!(read(&[&base, &second]), Err(ChainError::Broken(1)));
        for (part, object) in good.into_iter().enumerate() {
            for at in 0..object.len() {
                let mut flipped = object.to_vec();
                flipped[at] ^= 1;
                for bad in [&flipped[..], &object[..at]] {
                    let mut objects = good;
                    objects[part] = bad;
                    let expected = match part < 2 || is_part(bad) {
                        true => ChainError::Broken(part as u64),
                        false => ChainError::Object(BackupError::Corrupt),
                    };
                    assert_eq!(read(&objects), Err(expected));
                }
            }
        }
    }

    #[test]
    fn paths_sort_by_version() {
        assert!(path("c", 0, 255) < path("c", 0, 256) && path("c", 0, 256) < path("c", 1, 0));
        assert_eq!(parse_path(&path("c", 1, 255)), Some(("c", 1, 255)));
        assert_eq!(parse_path(&format!("{}#1", path("c", 1, 255))), None);
    }
}
