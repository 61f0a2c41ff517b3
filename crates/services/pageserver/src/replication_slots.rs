//! What WAL replication slots still need: safekeepers keep it in object storage.
//!
//! Postgres writes a slot's state to `pg_replslot/<name>/state`, and a compute stores that file here. It is 16 bytes of
//! header, the slot's name (64 bytes), four numbers of 4 bytes, and then `restart_lsn`, in Postgres 15 to 19. After that comes why
//! the slot was invalidated, 0 if it was not (in 15 the LSN at which it was): such a slot needs nothing, whatever position it has.

use lakebed_types::Lsn;

use crate::timeline::Timeline;

const DIRECTORY: &str = "pg_replslot/";
/// `SLOT_MAGIC`, the first bytes of the file.
const MAGIC: [u8; 4] = 0x0105_1ca1_u32.to_le_bytes();
const RESTART_LSN: usize = 96;
const INVALIDATED: usize = 104;

/// The lowest position from which a slot reads on; [`Lsn::INVALID`] when none needs WAL of this timeline. An unclaimed
/// timeline holds WAL in the same way.
pub fn oldest_wal(timeline: &Timeline) -> Lsn {
    if timeline.is_provisional() {
        // It may not know every slot.
        return timeline.identity.start;
    }
    restart_lsns(timeline)
        .into_iter()
        .map(|(_, lsn)| lsn)
        .chain(timeline.claim().held_wal())
        .min()
        .unwrap_or(Lsn::INVALID)
}

/// The names of the slots that need WAL of this timeline, and from where.
pub(crate) fn restart_lsns(timeline: &Timeline) -> Vec<(String, Lsn)> {
    timeline.catalogue(|catalogue| {
        let states = catalogue.files_below(DIRECTORY, timeline.last_record());
        let needed = states.filter_map(|(path, state)| {
            let name = path.split('/').nth(1).unwrap_or_default();
            Some((name.to_owned(), restart_lsn(state)?))
        });
        // A slot that came from a parent or an imported cluster cannot read what was before.
        let start = timeline.identity.start;
        needed.filter(|(_, lsn)| *lsn >= start).collect()
    })
}

fn restart_lsn(state: &[u8]) -> Option<Lsn> {
    let state = state.starts_with(&MAGIC).then_some(state)?;
    let invalidated: [u8; 4] = *state.get(INVALIDATED..)?.first_chunk()?;
    let lsn = Lsn(u64::from_le_bytes(*state.get(RESTART_LSN..)?.first_chunk()?));
    (invalidated == [0; 4]).then_some(lsn)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_that_was_invalidated_holds_nothing() {
        let mut state = vec![0; 200];
        state[..4].copy_from_slice(&MAGIC);
        state[RESTART_LSN] = 8;
        assert_eq!(restart_lsn(&state), Some(Lsn(8)));
        state[INVALIDATED] = 8;
        assert_eq!(restart_lsn(&state), None);
        assert_eq!(restart_lsn(&[0; 200]), None);
    }
}
