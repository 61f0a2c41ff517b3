//! Every byte of a layer is read and checked.
//!
//! A layer goes into a temporary file, in parts, so that memory is bounded whatever its size. An encrypted one stays
//! encrypted there.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use futures::StreamExt;
use lakebed_blobstore::{BlobError, BlobStore, paths};
use lakebed_crypto::container::{self, HEADER_BYTES, sealed_len};
use lakebed_crypto::{CryptoError, Keyring};
use lakebed_layer::LayerId;
use lakebed_layer::format::{LayerReader, ReadAt, ReadError};

use crate::names::Directory;
use crate::report::{Finding, Kind, Report};
use crate::stored::Stored;
use crate::{ScrubError, keys};

/// Looks at all layers that a manifest names and that are there with the right size.
pub(crate) async fn layers(
    store: &BlobStore,
    keyring: &Keyring,
    directory: &Directory,
    stored: &Stored,
    report: &mut Report,
    findings: &mut Vec<Finding>,
) -> Result<(), ScrubError> {
    for (id, bytes) in stored.named() {
        let path = directory.layer(id);
        let sealed = sealed_len(bytes);
        let listed = stored.layers.get(&id).map(|listed| listed.bytes);
        let Some(listed) = listed.filter(|listed| [bytes, sealed].contains(listed)) else {
            continue;
        };
        let mut checked = layer(store, keyring, &path, (id, bytes), listed).await;
        // Its owner may have encrypted it since the listing.
        if checked.is_err() && listed == bytes && store.size(&path).await? == Some(sealed) {
            checked = layer(store, keyring, &path, (id, bytes), sealed).await;
        }
        let what = match checked {
            Ok(()) => {
                report.checked_bytes += bytes;
                continue;
            }
            Err(Failed::Damaged(what)) => what,
            Err(Failed::Crypto(error)) => {
                keys::report(findings, &path, &error);
                continue;
            }
            // It was there when it was listed: an owner deletes it with the manifests that name it.
            Err(Failed::Gone) => continue,
            Err(Failed::Scrub(error)) => return Err(error),
        };
        findings.push(Finding {
            kind: Kind::Damaged,
            path,
            what,
        });
    }
    Ok(())
}

enum Failed {
    Damaged(String),
    Crypto(CryptoError),
    Gone,
    Scrub(ScrubError),
}

impl From<std::io::Error> for Failed {
    fn from(error: std::io::Error) -> Failed {
        Failed::Scrub(error.into())
    }
}

/// Checks a layer of `bytes` bytes, whose object has `stored` bytes.
async fn layer(
    store: &BlobStore,
    keyring: &Keyring,
    path: &str,
    (id, bytes): (LayerId, u64),
    stored: u64,
) -> Result<(), Failed> {
    let key = match stored == bytes {
        true => None,
        false => keys::key_for(keyring, path, true).map_err(Failed::Crypto)?,
    };
    let mut file = tempfile::tempfile()?;
    let mut parts = std::pin::pin!(store.parts(path, stored));
    while let Some(part) = parts.next().await {
        match part {
            Ok(part) => file.write_all(&part)?,
            Err(BlobError::NotFound(_)) => return Err(Failed::Gone),
            Err(error @ BlobError::Short { .. }) => return Err(Failed::Damaged(error.to_string())),
            Err(error) => return Err(Failed::Scrub(error.into())),
        }
    }
    let mut container = None;
    if let Some(key) = key {
        let mut header = [0; HEADER_BYTES];
        file.read_exact_at(&mut header, 0)?;
        let opened = container::Reader::at_any(&key, paths::origins(path), &header, stored);
        container = Some(opened.map_err(Failed::Crypto)?);
    }
    let verify = move || LayerReader::open(Downloaded { file, container }, id, bytes)?.verify();
    let verified = tokio::task::spawn_blocking(verify).await;
    match verified.map_err(std::io::Error::other)? {
        Ok(()) => Ok(()),
        Err(ReadError::Damaged(damage)) => Err(Failed::Damaged(damage.to_string())),
        Err(ReadError::Io { source, .. }) => Err(source.into()),
    }
}

struct Downloaded {
    file: File,
    container: Option<container::Reader>,
}

impl ReadAt for Downloaded {
    fn read_at(&self, offset: u64, length: usize) -> std::io::Result<Bytes> {
        let read = |offset, length| {
            let mut bytes = vec![0; length];
            self.file.read_exact_at(&mut bytes, offset).map(|()| bytes)
        };
        let Some(container) = &self.container else {
            return read(offset, length).map(Bytes::from);
        };
        let span = container
            .locate(offset, length)
            .ok_or(std::io::ErrorKind::UnexpectedEof)?;
        let mut stored = read(span.stored.start, span.stored_len())?;
        Ok(Bytes::copy_from_slice(container.decrypt(&span, &mut stored)?))
    }
}
