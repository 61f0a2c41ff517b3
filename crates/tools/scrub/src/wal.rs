//! A timeline's WAL: a chain of objects without a gap, each of them right.

use futures::StreamExt;
use lakebed_blobstore::{BlobError, BlobStore, Listed};
use lakebed_crypto::{CryptoError, Keyring, container};
use lakebed_storage_format::wal_objects::{WalObject, covered};
use lakebed_types::Lsn;
use lakebed_walframe::{FOOTER_BYTES, Footer, FrameError, Object};

use crate::report::{Finding, Kind, Report};
use crate::{ScrubError, keys};

/// Footers read at a time. A deep check holds a whole object in memory, and reads one at a time.
const CONCURRENT_FOOTERS: usize = 16;

/// Looks at the objects of a directory.
pub(crate) async fn look(
    store: &BlobStore,
    keyring: &Keyring,
    directory: &str,
    deep: bool,
    report: &mut Report,
) -> Result<(), ScrubError> {
    let listed = store.list_objects(directory).await?;
    let parse = |listed: Listed| Some((WalObject::parse(&listed.path)?, listed));
    let objects: Vec<(WalObject, Listed)> = listed.into_iter().filter_map(parse).collect();
    report.wal_objects += objects.len();
    let checks = futures::stream::iter(objects.clone()).map(|(object, listed)| async move {
        let checked = match deep {
            true => read(store, keyring, &object, &listed).await,
            false => match footer(store, keyring, &object, &listed).await {
                // It may have been encrypted since the listing, which changes its size. One without a footer was never valid.
                Err(
                    Failed::Damaged(_) | Failed::Crypto(CryptoError::Authentication | CryptoError::Truncated),
                ) if listed.bytes >= FOOTER_BYTES as u64 => read(store, keyring, &object, &listed).await,
                checked => checked,
            },
        };
        (listed, checked)
    });
    let mut checks = checks.buffered(if deep { 1 } else { CONCURRENT_FOOTERS });
    while let Some((listed, checked)) = checks.next().await {
        match checked {
            Ok(bytes) => report.checked_bytes += bytes,
            Err(Failed::Damaged(error)) => {
                report.findings.push(Finding {
                    kind: Kind::Damaged,
                    path: listed.path.clone(),
                    what: error,
                });
            }
            Err(Failed::Crypto(error)) => keys::report(&mut report.findings, &listed.path, &error),
            // Parts go when a whole segment is there, which a later look would show; segments go when they are old.
            Err(Failed::Gone) => {}
            Err(Failed::Blob(error)) => return Err(error.into()),
        }
    }
    let gap = gap(&objects.iter().map(|(object, _)| *object).collect::<Vec<_>>());
    if let Some(at) = gap {
        report.findings.push(Finding {
            kind: Kind::Gap,
            path: directory.to_owned(),
            what: format!("the WAL at {at} is missing, but later WAL exists"),
        });
    }
    Ok(())
}

/// The first position that no object has and that some come after.
fn gap(objects: &[WalObject]) -> Option<Lsn> {
    let begin = objects.iter().map(|object| object.begin).min()?;
    let end = objects.iter().map(|object| object.end).max()?;
    let reached = covered(begin, objects.iter());
    (reached < end).then_some(reached)
}

enum Failed {
    Damaged(String),
    Crypto(CryptoError),
    Gone,
    Blob(BlobError),
}

impl From<BlobError> for Failed {
    fn from(error: BlobError) -> Failed {
        match error {
            BlobError::NotFound(_) => Failed::Gone,
            error => Failed::Blob(error),
        }
    }
}

impl From<CryptoError> for Failed {
    fn from(error: CryptoError) -> Failed {
        Failed::Crypto(error)
    }
}

impl From<FrameError> for Failed {
    fn from(error: FrameError) -> Failed {
        Failed::Damaged(error.to_string())
    }
}

/// Its footer, which knows size and range of the object.
async fn footer(
    store: &BlobStore,
    keyring: &Keyring,
    object: &WalObject,
    listed: &Listed,
) -> Result<u64, Failed> {
    let (path, too_short) = (&listed.path, || {
        FrameError::Damaged("it is shorter than a footer")
    });
    let at = listed
        .bytes
        .checked_sub(FOOTER_BYTES as u64)
        .ok_or_else(too_short)?;
    // A plaintext footer identifies itself, which saves a request for the header.
    let mut footer = Footer::parse(&store.get_range(path, at..listed.bytes).await?, listed.bytes);
    let mut header = bytes::Bytes::new();
    if footer.is_err() {
        header = store.get_range(path, 0..container::HEADER_BYTES as u64).await?;
    }
    if let Some(key) = keys::key_for(keyring, path, container::is_sealed(&header))? {
        let container = container::Reader::new(&key, path.as_bytes(), &header, listed.bytes)?;
        let at = container.plain_len().checked_sub(FOOTER_BYTES as u64);
        let span = at
            .and_then(|at| container.locate(at, FOOTER_BYTES))
            .ok_or_else(too_short)?;
        let mut stored = store.get_range(path, span.stored.clone()).await?.to_vec();
        footer = Footer::parse(container.decrypt(&span, &mut stored)?, container.plain_len());
    }
    let footer = footer?;
    same_range((footer.begin, footer.end), object)?;
    Ok(FOOTER_BYTES as u64)
}

/// All of it.
async fn read(
    store: &BlobStore,
    keyring: &Keyring,
    object: &WalObject,
    listed: &Listed,
) -> Result<u64, Failed> {
    let mut bytes = store.get(&listed.path).await?;
    if let Some(key) = keys::key_for(keyring, &listed.path, container::is_sealed(&bytes))? {
        bytes = container::open(&key, listed.path.as_bytes(), &bytes)?.into();
    }
    let opened = Object::open(bytes)?;
    same_range((opened.header.begin, opened.header.end), object)?;
    let frames = opened.frames().try_for_each(|frame| frame.map(drop));
    frames?;
    Ok(opened.bytes())
}

fn same_range(found: (Lsn, Lsn), object: &WalObject) -> Result<(), FrameError> {
    match found == (object.begin, object.end) {
        true => Ok(()),
        false => Err(FrameError::Damaged("its name says another range")),
    }
}

#[cfg(test)]
mod tests {
    use lakebed_types::{NodeId, Term};

    use super::*;

    #[test]
    fn gaps_are_found_and_overlaps_are_none() {
        let object = |begin, end| WalObject {
            begin: Lsn(begin),
            end: Lsn(end),
            term: Term(1),
            node: NodeId(1),
            whole: true,
        };
        assert_eq!(gap(&[]), None);
        assert_eq!(gap(&[object(1, 5), object(5, 9), object(4, 6)]), None);
        assert_eq!(gap(&[object(1, 5), object(6, 9)]), Some(Lsn(5)));
    }
}
