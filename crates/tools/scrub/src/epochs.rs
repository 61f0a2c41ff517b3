//! Which directories are not in use, because a recovery has set them aside or has not taken effect.

use std::collections::{BTreeMap, BTreeSet};

use lakebed_blobstore::{BlobError, BlobStore, paths};
use lakebed_storage_format::recovery::{self, Record};
use lakebed_types::Epoch;

use crate::report::{Finding, Kind};

/// See the module header.
#[derive(Debug, Default)]
pub(crate) struct Recoveries {
    /// For a tenant's shards or a timeline's WAL, the epoch to which it was moved last.
    moved: BTreeMap<String, Epoch>,
    /// Without a claim, as in a partial copy of the store, an epoch counts as in use.
    claimed: BTreeSet<Epoch>,
}

impl Recoveries {
    pub(crate) async fn read(
        store: &BlobStore,
        listed: Vec<String>,
        findings: &mut Vec<Finding>,
    ) -> Result<Recoveries, BlobError> {
        let mut all = Recoveries::default();
        for path in listed {
            all.claimed
                .extend(recovery::parse_claim(&path).map(|(_, epoch)| epoch));
            if recovery::parse_outcome(&path).is_none() {
                continue;
            }
            match Record::decode(&path, &store.get(&path).await?) {
                Ok(None) => {}
                Ok(Some(record)) => {
                    let directories = record.moved.keys().flat_map(|tenant| record.set_aside(*tenant));
                    all.moved
                        .extend(directories.map(|directory| (directory, record.epoch)));
                }
                Err(error) => findings.push(Finding {
                    kind: Kind::Damaged,
                    path,
                    what: error.to_string(),
                }),
            }
        }
        Ok(all)
    }

    /// If the object at `path` of an epoch is not in use: the directory that it belongs to, and why.
    pub(crate) fn unused(&self, epoch: Epoch, path: &str) -> Option<(String, &'static str)> {
        let shards = paths::shards(paths::tenant_in(path)?);
        let directory = if path.starts_with(&shards) {
            &shards
        } else {
            path.rsplit_once('/')?.0
        };
        let moved_to = |directory: &str| self.moved.get(directory).copied().unwrap_or_default();
        let why = if epoch < moved_to(directory) {
            "a recovery has set it aside; the controllers delete it after the hold"
        } else if epoch > moved_to(&shards) && self.claimed.contains(&epoch) {
            "a recovery is copying it, or was interrupted"
        } else {
            return None;
        };
        Some((directory.to_owned(), why))
    }
}
