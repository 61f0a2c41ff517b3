//! Partial uploads. Aborting one needs no proof, because a writer that is still running repeats it.

use lakebed_blobstore::{BlobError, BlobStore, PartialUpload, paths};
use lakebed_types::Epoch;

use crate::names::{self, Name};
use crate::{Leftover, Options, State, age};

/// Reports them, and aborts the old ones if orphans are to be deleted.
pub(crate) async fn check(
    store: &BlobStore,
    epochs: &[Epoch],
    options: &Options,
    clock: i64,
) -> Result<Vec<Leftover>, BlobError> {
    let directories = match options.tenant {
        Some(tenant) => epochs
            .iter()
            .map(|epoch| paths::in_epoch(*epoch, &format!("tenants/{tenant}")))
            .collect(),
        None => vec![String::new()],
    };
    let mut leftovers = Vec::new();
    for directory in directories {
        for upload in PartialUpload::list(store, &directory).await? {
            let age_s = age(clock, upload.written_unix_s);
            let (state, why) = if names::parse(paths::split_epoch(&upload.path).1) == Name::Unknown {
                (
                    State::Unknown,
                    "a partial upload under a name that this tier does not use",
                )
            } else if age_s <= options.grace.as_secs() {
                (State::Unfinished, "a partial upload that may still be running")
            } else if !options.delete_orphans {
                (State::Orphan, "an abandoned upload")
            } else if upload.abort(store).await? {
                (State::Deleted, "an abandoned upload")
            } else {
                (
                    State::Orphan,
                    "an abandoned upload; deleting it needs s3:AbortMultipartUpload",
                )
            };
            leftovers.push(Leftover {
                path: format!("{}#{}", upload.path, upload.id),
                bytes: upload.bytes,
                age_s,
                state,
                why: why.to_owned(),
            });
        }
    }
    Ok(leftovers)
}
