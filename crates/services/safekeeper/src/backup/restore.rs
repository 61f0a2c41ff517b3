//! A timeline from object storage alone.
//!
//! The objects' WAL is decoded, record by record, and written to segment files: byte for byte what the safekeepers had,
//! from the first record that is still in object storage. The last object carries its writer's control state; with it
//! the result is a timeline that a safekeeper can go on with. Membership and terms are those of the time of the upload:
//! a term that was won later wrote nothing that is left.

use std::collections::VecDeque;
use std::fs;
use std::path::Path;

use bytes::Bytes;
use lakebed_blobstore::BlobError;
use lakebed_quorum::acceptor::Durable;
use lakebed_quorum::history::TermHistory;
use lakebed_types::Lsn;

use super::BackupError;
use super::archive::{Archive, reach};
use super::objects::{WalObject, chain, last_run_start};
use crate::storage::control_file::{self, ControlFile};
use crate::storage::durable_file::DurableFileError;
use crate::storage::recovery::{self, Boundary};
use crate::storage::timeline_keys::TimelineKeys;
use crate::storage::wal_store::{WalStore, WalStoreError};
use crate::timeline::wal_format;
use crate::write::intake::Intake;

/// How often a restore lists again because a running uploader has deleted a listed object.
const MAX_RELISTS: usize = 8;

/// What was restored.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The control state: its truncate position is where the WAL starts, its commit position where it ends.
    pub state: Durable,
    /// Objects that were read.
    pub objects: usize,
    /// Bytes that were read.
    pub stored_bytes: u64,
}

/// Makes a directory with the segment files and the control file of a timeline, durably, up to the last record
/// that ends at or below `until`. The segments are plaintext, as Postgres reads them.
///
/// # Errors
/// [`BackupError::Gap`] when nothing is there, or nothing that reaches to `until`. Others: see [`BackupError`].
pub async fn restore(
    archive: &Archive,
    directory: &Path,
    until: Option<Lsn>,
) -> Result<Restored, BackupError> {
    let listed = archive.list_confirmed().await?;
    restore_with(archive, &listed, directory, until, &TimelineKeys::default()).await
}

/// As [`restore`], but the segments of an encrypted tenant are encrypted, as a safekeeper keeps them.
///
/// # Errors
/// As [`restore`].
pub async fn restore_for_safekeeper(
    archive: &Archive,
    directory: &Path,
    until: Option<Lsn>,
) -> Result<Restored, BackupError> {
    let listed = archive.list_confirmed().await?;
    restore_with(archive, &listed, directory, until, archive.keys()).await
}

async fn restore_with(
    archive: &Archive,
    listed: &[WalObject],
    directory: &Path,
    target: Option<Lsn>,
    keys: &TimelineKeys,
) -> Result<Restored, BackupError> {
    let mut remaining = VecDeque::from(plan(listed, target)?);
    let until = target.unwrap_or(Lsn::MAX);
    let required = remaining.back().map_or(until, |last| last.end.min(until));
    fs::create_dir_all(directory)
        .map_err(DurableFileError::io(directory))
        .map_err(WalStoreError::from)?;
    let mut writing: Option<Writing> = None;
    let mut restored = None;
    let (mut read, mut stored_bytes, mut relists) = (0, 0, 0);
    while let Some(object) = remaining.pop_front() {
        let opened = match archive.fetch(&object).await {
            Err(BackupError::Blob(BlobError::NotFound(_))) if relists < MAX_RELISTS => {
                relists += 1;
                let listed = archive.list_confirmed().await?;
                let rest = match &writing {
                    Some(writing) => chain(writing.store.write_lsn(), listed.iter()),
                    None => plan(&listed, target)?,
                };
                // An object that has no replacement must not shorten the restore.
                if rest.last().is_some_and(|last| last.end >= required) {
                    remaining = rest.into();
                } else {
                    remaining.push_front(object);
                }
                continue;
            }
            fetched => fetched?,
        };
        let path = archive.path(&object);
        let state = control_file::decode(&opened.index.state).ok_or(
            control_file::ControlFileError::Damaged("the state that came with an object"),
        )?;
        let mut at = match writing {
            Some(writing) => writing,
            None => Writing::create(directory, keys, &state, object.begin),
        };
        (read, stored_bytes) = (read + 1, stored_bytes + opened.bytes());
        for frame in opened.frames() {
            let frame = frame.map_err(|source| BackupError::Frame {
                path: path.clone(),
                source,
            })?;
            at.take(frame.header.begin, &frame.wal, until)?;
        }
        at.store.flush()?;
        at.store.after_flush(false)?;
        let done = at.done(until);
        restored = Some(state);
        writing = Some(at);
        if done {
            break;
        }
    }
    let (Some(writing), Some(state)) = (writing, restored) else {
        return Err(BackupError::NotWal("no object".to_owned()));
    };
    let state = at_end(state, writing.start, writing.store.write_lsn())?;
    ControlFile::create(directory, &state)?;
    Ok(Restored {
        state,
        objects: read,
        stored_bytes,
    })
}

/// The objects that reach furthest, without a gap, from as far back as possible.
fn plan(objects: &[WalObject], until: Option<Lsn>) -> Result<Vec<WalObject>, BackupError> {
    let start = last_run_start(objects).ok_or_else(|| BackupError::Gap {
        at: until.unwrap_or(Lsn::INVALID),
        why: format!("it has {}", reach(objects)),
    })?;
    if let Some(at) = until.filter(|until| *until < start) {
        let why = format!("what is left begins at {start}");
        return Err(BackupError::Gap { at, why });
    }
    let mut planned = chain(start, objects.iter());
    if planned.is_empty() {
        // A timeline without a record of its own yet.
        planned.extend(objects.iter().find(|object| object.begin == start));
    }
    Ok(planned)
}

/// The control state of WAL that starts and ends here.
fn at_end(state: Durable, start: Lsn, end: Lsn) -> Result<Durable, BackupError> {
    let entries = state.term_history.entries().iter().copied();
    let written: Vec<_> = entries.filter(|(_, begin)| *begin <= end).collect();
    let term_history = TermHistory::new(written).map_err(|error| BackupError::NotWal(error.to_string()))?;
    Ok(Durable {
        term_history,
        commit: end,
        backup: end,
        truncate: start,
        ..state
    })
}

/// WAL on its way into segment files.
struct Writing {
    start: Lsn,
    store: WalStore,
    intake: Intake,
}

impl Writing {
    fn create(directory: &Path, keys: &TimelineKeys, state: &Durable, start: Lsn) -> Writing {
        let format = wal_format(state);
        let begin = Boundary::at(start);
        Writing {
            start,
            store: recovery::store(directory, format, start).with_keys(keys.clone()),
            intake: Intake::new(format, begin),
        }
    }

    /// Takes the WAL at `begin` that is not there yet, as far as its records end at or below `until`.
    fn take(&mut self, begin: Lsn, wal: &[u8], until: Lsn) -> Result<(), BackupError> {
        if self.done(until) {
            return Ok(());
        }
        let expected = self.intake.expected();
        let known = expected.checked_sub(begin).ok_or_else(|| BackupError::Gap {
            at: expected,
            why: format!("the next frame begins at {begin}"),
        })?;
        let known = usize::try_from(known).unwrap_or(usize::MAX);
        let Some(new) = wal.get(known..) else {
            return Ok(());
        };
        let before = self.intake.boundary().lsn;
        let whole = self.intake.accept(Bytes::copy_from_slice(new))?;
        let end = self.intake.round_down(until).max(before);
        let length = usize::try_from(end.0 - before.0)
            .unwrap_or(usize::MAX)
            .min(whole.len());
        self.store
            .append(before, whole.get(..length).unwrap_or_default())?;
        self.intake.forget_below(end);
        Ok(())
    }

    /// Whether a record that ends beyond `until` was seen.
    fn done(&self, until: Lsn) -> bool {
        self.intake.boundary().lsn > self.store.write_lsn() || self.intake.boundary().lsn >= until
    }
}

#[cfg(test)]
mod tests;
