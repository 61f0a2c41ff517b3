//! Writes a small state whole, and a large one as a base and differences, which it takes from the [`Journal`].
//!
//! A leader builds only on objects that it has created itself. Their revisions are not below any of an earlier leader, which therefore
//! deletes none of them.

use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use lakebed_blobstore::{BlobError, BlobStore};
use lakebed_control_client::backups;
use lakebed_placement::state::FORMAT;
use lakebed_placement::versions::POSTGRES_19_FORMAT;
use lakebed_placement::{State, StateVersion};
use lakebed_storage_format::control;
use tokio::time::Instant;

use crate::base::controller::Controller;
use crate::base::environment::{self, blocking};
use crate::base::raft_node::journal::{Journal, LARGE_STATE_BYTES};
use crate::work::Log;

const MAX_DIFFERENCES: usize = 8;

/// A new difference includes the previous one, unless that is this many times larger and has [`MIN_BYTES`].
const RATIO: usize = 4;
const MIN_BYTES: usize = 16 << 10;

/// A larger object may need more than the usual time for a request.
const QUICK_BYTES: usize = 32 << 20;

/// A base can serve for weeks, so its chain is read back: hourly, but with at most this many bytes a second on average.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
const CHECK_RATE: usize = 16 << 10;

/// A base or a difference.
struct Part {
    version: StateVersion,
    checksum: u32,
    /// The journal when it was written: its number, and the count and the bytes of its entries.
    journal: u64,
    entries: usize,
    bytes: usize,
}

/// What this leader has written.
#[derive(Default)]
pub(super) struct Chain {
    newest: Option<StateVersion>,
    /// Those of the newest backup, from its base. None if it is whole.
    parts: Vec<Part>,
    /// When the base was written or last read back, and its size.
    pub(super) checked: Option<(Instant, usize)>,
}

impl Chain {
    /// Stores the present state unless it is `listed`. Returns its version, and how long to wait before the next one.
    pub async fn extend(
        &mut self,
        controller: &Controller,
        (address, store): (&str, &BlobStore),
        listed: &[StateVersion],
    ) -> anyhow::Result<(StateVersion, Duration)> {
        let (raft, began) = (&controller.raft, Instant::now());
        let is_intact = self.parts.iter().all(|part| listed.contains(&part.version))
            && !self.is_corrupt(address, store).await;
        if !is_intact {
            tracing::warn!("a part of the controllers' backup is lost or corrupt; writing a new base");
        }
        let is_lost = |version: &StateVersion| !is_intact && self.newest.as_ref() == Some(version);
        let version = raft.state().version().cloned();
        if let Some(version) = version.filter(|it| listed.contains(it) && !is_lost(it)) {
            return Ok((version, Duration::ZERO));
        }
        // Differences came with format 12, which a build without Postgres 19 reports as 11.
        let is_read = Log::of(controller)
            .require(FORMAT.min(POSTGRES_19_FORMAT))
            .is_ok();
        let parts = if is_intact { &self.parts[..] } else { &[] };
        let next = || raft.journal(|state, journal| next_part(parts, state, journal).filter(|_| is_read));
        let (mut part, mut whole) = (next(), None);
        if part.is_none() {
            whole = Some(raft.encode().await?);
            part = next();
        }
        ensure!(
            raft.status().borrow().in_charge,
            "this controller no longer leads"
        );
        let (mut kept, mut pause) = (0, Duration::ZERO);
        let (version, object, part) = match (part, whole) {
            (Some((part, before, records)), _) => {
                let predecessor = parts[..before]
                    .last()
                    .map(|it| (it.version.revision, it.checksum));
                let sealed = blocking(move || control::seal_part(predecessor, &records)).await;
                let (object, checksum) = sealed.context("encoding the backup has panicked")?;
                kept = before;
                (part.version.clone(), object, Some(Part { checksum, ..part }))
            }
            (None, Some((Some(version), state))) => {
                if state.len() >= LARGE_STATE_BYTES {
                    // Encoding blocks the log, so a large state is stored less often.
                    pause = 4 * began.elapsed();
                }
                (version, control::seal(&state), None)
            }
            _ => anyhow::bail!("the state has no version"),
        };
        let (bytes, path) = (object.len(), backups::path(&version));
        let store = store_for(bytes, address, store)?;
        let written = match is_lost(&version) {
            true => store.put(&path, object.into()).await,
            false => store.put_if_absent(&path, object.into()).await,
        };
        // An existing one is the previous leader's last backup.
        if !matches!(written, Err(BlobError::Exists(_))) {
            written?;
            self.newest = Some(version.clone());
            self.parts.truncate(kept);
            self.parts.extend(part);
            if kept == 0 {
                self.checked = Some((began, bytes));
            }
        }
        Ok((version, pause))
    }

    /// Reads the chain back if that is due. A failure of the store only postpones that, because it must not hold up backups.
    async fn is_corrupt(&mut self, address: &str, store: &BlobStore) -> bool {
        let Some(((at, bytes), newest)) = self.checked.as_mut().zip(self.parts.last()) else {
            return false;
        };
        if at.elapsed() < CHECK_INTERVAL.max(Duration::from_secs((*bytes / CHECK_RATE) as u64)) {
            return false;
        }
        let read = async { backups::read_chain(&store_for(*bytes, address, store)?, &newest.version).await };
        match read.await {
            Err(error) if !error.is::<BlobError>() => return true,
            Err(error) => tracing::warn!(%error, "cannot read the controllers' backup back"),
            Ok(_) => {}
        }
        *at = Instant::now();
        false
    }

    /// How many of the oldest among `count` backups may go once `newest` is stored, except those that it [needs](Self::needs).
    pub fn surplus(&self, newest: &StateVersion, count: usize) -> usize {
        // From 16 objects on, a leader of an earlier release would delete the base of the newest backup.
        let (most, kept) = if self.parts.is_empty() { (16, 8) } else { (13, 4) };
        // Another leader's backup may need any of them.
        match count >= most && self.newest.as_ref() == Some(newest) {
            true => count - kept,
            false => 0,
        }
    }

    pub fn needs(&self, version: &StateVersion) -> bool {
        self.parts.iter().any(|part| part.version == *version)
    }
}

fn store_for(bytes: usize, address: &str, usual: &BlobStore) -> anyhow::Result<BlobStore> {
    Ok(match bytes > QUICK_BYTES {
        true => environment::current().open_patient_store(address)?,
        false => usual.clone(),
    })
}

/// The next object of a large state: its description, the number of `parts` that it builds on, and its records.
fn next_part(parts: &[Part], state: &State, journal: &Journal) -> Option<(Part, usize, Vec<Bytes>)> {
    let snapshot = journal
        .snapshot
        .as_ref()
        .filter(|it| it.len() >= LARGE_STATE_BYTES)?;
    let mut parts = &parts[..parts.partition_point(|part| part.journal == journal.number)];
    while let [.., before, last] = parts
        && (parts.len() > MAX_DIFFERENCES
            || last.bytes - before.bytes < MIN_BYTES.max(RATIO * (journal.bytes - last.bytes)))
    {
        parts = &parts[..parts.len() - 1];
    }
    let records = match parts.last() {
        Some(last) => journal.entries[last.entries..].to_vec(),
        None => [std::slice::from_ref(snapshot), &journal.entries].concat(),
    };
    let part = Part {
        version: state.version()?.clone(),
        checksum: 0,
        journal: journal.number,
        entries: journal.entries.len(),
        bytes: journal.bytes,
    };
    Some((part, parts.len(), records))
}
