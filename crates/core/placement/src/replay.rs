//! A stored state with the log entries that follow it.

use crate::entry::LogEntry;
use crate::index::Index;
use crate::replicated::Replicated;
use crate::state::DecodeError;

impl Replicated {
    /// Decodes the first record, and applies each further one as the controllers did.
    ///
    /// # Errors
    /// A record is corrupt or of a newer format.
    pub fn replay<'a>(mut records: impl Iterator<Item = &'a [u8]>) -> Result<Replicated, DecodeError> {
        let (mut state, mut tables) = Replicated::decode(records.next().unwrap_or_default())?.into_parts();
        let mut index = Index::of(&state);
        for record in records {
            // The controllers rejected it too.
            let _ = tables.apply_indexed(&mut state, &mut index, &LogEntry::decode(record)?);
        }
        Ok(Replicated::new(state, tables))
    }
}
