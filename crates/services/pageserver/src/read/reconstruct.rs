//! Building a page from its chain.

use lakebed_ingest::SlruDelta;
use lakebed_layer::{Stored, ValueKind};
use lakebed_redo::{Managers, PageBytes, PageRecord, StoredPlace, redo_vm_clear, redo_vm_truncate};
use lakebed_types::{Lsn, PAGE_SIZE, PageKey};

use crate::storage::manifest::Cluster;

/// A value that does not fit its page. Stored bytes passed their checksum, so redo has a bug or the page's base was
/// wrong; the timeline needs an operator.
#[derive(Debug, thiserror::Error)]
#[error("cannot replay the value at {lsn}: {reason}")]
pub struct ReconstructError {
    /// LSN of the value.
    pub lsn: Lsn,
    /// What was wrong.
    pub reason: String,
}

/// Applies values of the page `key`, oldest first, to that page of `cluster`; `managers` replay records of extensions.
///
/// # Errors
/// See [`ReconstructError`].
pub fn replay<'a>(
    cluster: &Cluster,
    managers: &Managers,
    key: &PageKey,
    page: &mut PageBytes,
    values: impl Iterator<Item = Stored<'a>> + Clone,
) -> Result<(), ReconstructError> {
    replay_by(|_| cluster, managers, key, page, values)
}

/// As [`replay`], for a chain that may cross upgrades.
pub(crate) fn replay_by<'a, 'c>(
    cluster_at: impl Fn(Lsn) -> &'c Cluster,
    managers: &Managers,
    key: &PageKey,
    page: &mut PageBytes,
    values: impl Iterator<Item = Stored<'a>> + Clone,
) -> Result<(), ReconstructError> {
    fetch(values.clone());
    for value in values {
        apply(cluster_at(value.lsn), managers, key, page, value)?;
    }
    Ok(())
}

/// Reads a byte of each value. They are scattered in memory, and nothing here waits for another, so that the processor
/// waits for all of them at once; in redo it would wait for one after the other, which is a third of the time of 25
/// records that are not in its caches.
fn fetch<'a>(values: impl Iterator<Item = Stored<'a>>) {
    let first = |value: Stored<'_>| value.body.first().copied().unwrap_or_default();
    std::hint::black_box(values.map(first).fold(0, u8::wrapping_add));
}

fn apply(
    cluster: &Cluster,
    managers: &Managers,
    key: &PageKey,
    page: &mut PageBytes,
    value: Stored<'_>,
) -> Result<(), ReconstructError> {
    let lsn = value.lsn;
    let failed = |reason: String| ReconstructError { lsn, reason };
    match value.kind {
        ValueKind::Image if value.body.is_empty() => page.fill(0),
        ValueKind::Image => {
            let image: &PageBytes = value
                .body
                .try_into()
                .map_err(|_| failed("an image is not a page".to_owned()))?;
            *page = *image;
        }
        ValueKind::Base | ValueKind::Delta => {
            let PageKey::Rel { rel, block } = *key else {
                return Err(failed(
                    "a record is kept for what is not a page of a relation".to_owned(),
                ));
            };
            let place = StoredPlace {
                version: cluster.postgres_major,
                end: lsn,
                rel,
                block,
            };
            let record = PageRecord::decode(value.body, place).map_err(|error| failed(error.to_string()))?;
            let record = record.with_data_checksums(cluster.data_checksums);
            let replayed = record.redo(page, managers);
            replayed.map_err(|error| failed(error.to_string()))?;
        }
        ValueKind::VmClear => {
            let [a, b, c, d, flags] = value
                .body
                .try_into()
                .map_err(|_| failed("a map change is truncated".to_owned()))?;
            redo_vm_clear(page, u32::from_le_bytes([a, b, c, d]), flags);
        }
        ValueKind::VmTruncate => {
            let block = value
                .body
                .try_into()
                .map_err(|_| failed("a map change is truncated".to_owned()))?;
            redo_vm_truncate(page, u32::from_le_bytes(block));
        }
        ValueKind::Slru => {
            let delta = SlruDelta::decode(value.body).map_err(|error| failed(error.to_string()))?;
            delta.apply(page);
        }
        ValueKind::State => return Err(failed("a state is not a page".to_owned())),
    }
    Ok(())
}

/// What a page begins as whose oldest value is this, and whether the value is done with that.
pub fn begin(oldest: Option<Stored<'_>>) -> (Box<PageBytes>, bool) {
    let image = oldest.filter(|value| value.kind == ValueKind::Image);
    let image = image.and_then(|value| Box::<[u8]>::from(value.body).try_into().ok());
    match image {
        Some(page) => (page, true),
        None => (zeros(), false),
    }
}

/// A page of zeros.
pub fn zeros() -> Box<PageBytes> {
    Box::new([0; PAGE_SIZE])
}
