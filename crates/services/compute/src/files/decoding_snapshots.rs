//! Chooses which snapshots of logical decoding are stored.
//!
//! Decoding saves one in `pg_logical/snapshots` at each record of running transactions, and saves it again when it passes there again.
//! A slot needs only the one at its `restart_lsn`: without that, it would skip commits until those transactions had ended.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fs, io};

const DIRECTORY: &str = "pg_logical/snapshots";
/// `SLOT_MAGIC`, and offsets in `ReplicationSlotOnDisk` (`replication/slot.c`) of Postgres 15 to 19.
const MAGIC: u32 = 0x0105_1ca1;
const DATABASE: usize = 80;
const RESTART_LSN: usize = 96;
const INVALIDATED: usize = 104;
const CONFIRMED_LSN: usize = 112;

type Lsns = RangeInclusive<u64>;

#[derive(Debug)]
struct Stored {
    /// Each with whether Postgres has removed it.
    snapshots: HashMap<String, bool>,
    /// What they may need, by the path of their state.
    slots: HashMap<String, Lsns>,
}

#[derive(Debug)]
pub(super) struct DecodingSnapshots(Mutex<Stored>);

/// The LSN of a snapshot's path.
pub(super) fn lsn_of(path: &str) -> Option<u64> {
    let name = path
        .strip_prefix(DIRECTORY)?
        .strip_prefix('/')?
        .strip_suffix(".snap")?;
    let (high, low) = name.split_once('-')?;
    Some(u64::from(u32::from_str_radix(high, 16).ok()?) << 32 | u64::from(u32::from_str_radix(low, 16).ok()?))
}

fn list(data: &Path, directory: &str) -> io::Result<Vec<String>> {
    let path = |entry: io::Result<fs::DirEntry>| Ok(format!("{directory}/{}", entry?.file_name().display()));
    fs::read_dir(data.join(directory))?.map(path).collect()
}

/// Where the snapshots are that a slot with this state may need. `None` for a physical slot, or one that is invalidated.
fn range_of(state: &[u8]) -> Option<Lsns> {
    let number = |at: usize| Some(u64::from_le_bytes(*state.get(at..)?.first_chunk()?));
    match [DATABASE, RESTART_LSN, INVALIDATED, CONFIRMED_LSN].map(number) {
        [Some(database), Some(restart), Some(invalidated), Some(confirmed)]
            if state.starts_with(&MAGIC.to_le_bytes()) =>
        {
            (database as u32 != 0 && invalidated as u32 == 0).then_some(restart..=confirmed)
        }
        _ => Some(0..=u64::MAX),
    }
}

fn needed(data: &Path, range: &Lsns) -> io::Result<Vec<String>> {
    let own = format!(
        "{DIRECTORY}/{:X}-{:X}.snap",
        range.start() >> 32,
        *range.start() as u32
    );
    if data.join(&own).try_exists()? {
        return Ok(vec![own]);
    }
    // A slot that has yet to advance may have become consistent by another slot's snapshot.
    let mut all = list(data, DIRECTORY)?;
    all.retain(|path| lsn_of(path).is_some_and(|lsn| range.contains(&lsn)));
    Ok(all)
}

impl DecodingSnapshots {
    /// What is in a fresh data directory is stored.
    pub fn new(data: &Path) -> DecodingSnapshots {
        let slots = list(data, "pg_replslot")
            .unwrap_or_default()
            .into_iter()
            .filter_map(|slot| {
                let path = format!("{slot}/state");
                let range = range_of(&fs::read(data.join(&path)).unwrap_or_default())?;
                Some((path, range))
            });
        let snapshots = list(data, DIRECTORY).unwrap_or_default();
        DecodingSnapshots(Mutex::new(Stored {
            snapshots: snapshots.into_iter().map(|path| (path, false)).collect(),
            slots: slots.collect(),
        }))
    }

    fn stored(&self) -> MutexGuard<'_, Stored> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What must be stored before the `state` at `path` is. From now on, the tier may have either that or the previous one.
    pub fn due(&self, data: &Path, path: &str, state: &[u8]) -> io::Result<Vec<String>> {
        let Some(range) = range_of(state) else {
            return Ok(Vec::new());
        };
        let mut paths = needed(data, &range)?;
        let mut stored = self.stored();
        let both = stored.slots.entry(path.to_owned()).or_insert(range.clone());
        *both = *both.start().min(range.start())..=*both.end().max(range.end());
        paths.retain(|path| !stored.snapshots.contains_key(path));
        Ok(paths)
    }

    pub fn note_snapshot(&self, path: String) {
        self.stored().snapshots.insert(path, false);
    }

    /// Follows a stored change of a slot's state, or Postgres's removal of a snapshot. Returns the snapshots that the tier may now drop.
    ///
    /// A checkpoint removes snapshots by a slot's position in memory, which may be ahead of the stored one.
    pub fn obsolete_after(&self, path: &str, content: Option<&[u8]>) -> Vec<String> {
        let Stored { snapshots, slots } = &mut *self.stored();
        match (snapshots.get_mut(path), content.and_then(range_of)) {
            (Some(is_removed), _) => *is_removed = true,
            (None, Some(range)) => drop(slots.insert(path.to_owned(), range)),
            (None, None) => drop(slots.remove(path)),
        }
        let is_needed =
            |path: &str| lsn_of(path).is_some_and(|lsn| slots.values().any(|range| range.contains(&lsn)));
        let obsolete = snapshots.extract_if(|path, is_removed| *is_removed && !is_needed(path));
        obsolete.map(|(path, _)| path).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOT: &str = "pg_replslot/a/state";

    fn state(magic: u32, database: u32, restart: u64) -> Vec<u8> {
        let mut state = vec![0; 200];
        state[..4].copy_from_slice(&magic.to_le_bytes());
        state[DATABASE..][..4].copy_from_slice(&database.to_le_bytes());
        state[RESTART_LSN..][..8].copy_from_slice(&restart.to_le_bytes());
        state[CONFIRMED_LSN] = 0x30;
        state
    }

    fn write(data: &Path, path: &str, content: &[u8]) {
        fs::create_dir_all(data.join(path).parent().unwrap()).unwrap();
        fs::write(data.join(path), content).unwrap();
    }

    #[test]
    fn a_slot_needs_its_own_snapshot_and_otherwise_all_that_it_has_passed() {
        let data = tempfile::tempdir().unwrap();
        let snapshots = DecodingSnapshots::new(data.path());
        for name in ["0-10.snap", "0-2A.snap", "1-0.snap", "0-20.snap.7.tmp"] {
            write(data.path(), &format!("{DIRECTORY}/{name}"), b"");
        }
        for (magic, database, restart, expected) in [
            (MAGIC, 5, 0x10, &[0x10][..]),
            (MAGIC, 5, 0x8, &[0x10, 0x2A]),
            (MAGIC, 0, 0x10, &[]),
            (0, 0, 0x10, &[0x10, 0x2A, 1 << 32]),
        ] {
            let due = snapshots.due(data.path(), SLOT, &state(magic, database, restart));
            let mut found = Vec::from_iter(due.unwrap().iter().filter_map(|it| lsn_of(it)));
            found.sort_unstable();
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn a_snapshot_stays_until_no_stored_state_needs_it() {
        let (data, old) = (tempfile::tempdir().unwrap(), "pg_logical/snapshots/0-10.snap");
        write(data.path(), old, b"");
        write(data.path(), SLOT, &state(MAGIC, 5, 0x10));
        let mut invalidated = state(MAGIC, 5, 0x10);
        invalidated[INVALIDATED] = 1;
        for next in [Some(state(MAGIC, 5, 0x20)), Some(invalidated), None] {
            let snapshots = DecodingSnapshots::new(data.path());
            next.iter()
                .for_each(|next| drop(snapshots.due(data.path(), SLOT, next).unwrap()));
            assert!(snapshots.obsolete_after(old, None).is_empty());
            assert_eq!(snapshots.obsolete_after(SLOT, next.as_deref()), [old]);
        }
    }
}
