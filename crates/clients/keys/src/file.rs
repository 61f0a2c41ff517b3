//! A customer's key in a file: one line, `lakebed-key-1:` and 32 bytes in Base64.
//!
//! The file is read for every use, so removing it revokes the key. A wrapped tenant key is a
//! [`container`](lakebed_crypto::container) in Base64.

mod mounts;

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use base64::prelude::{BASE64_STANDARD, Engine};
use lakebed_crypto::{TenantKey, container};
use lakebed_fs::atomic::sync_directory;
use zeroize::Zeroizing;

use self::mounts::{Mount, Mounts};
use crate::providers::{ProviderError, Secret};
use crate::reader::SerialReader;

const PREFIX: &str = "lakebed-key-1:";
const MAX_FILE_BYTES: u64 = 256;
/// Paths that one process uses in its lifetime.
const MAX_FILES: usize = 1 << 20;
const PLACE: &[u8] = b"tenant key";

/// Writes a new random key to a file that only its owner can read.
///
/// # Errors
/// The file exists, or cannot be written.
pub fn create(path: &Path) -> io::Result<()> {
    let encoded = Zeroizing::new(BASE64_STANDARD.encode(TenantKey::generate().expose()));
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    let written = writeln!(file, "{PREFIX}{}", *encoded).and_then(|()| file.sync_all());
    if written.is_err() {
        let _ = fs::remove_file(path);
    }
    written?;
    sync_directory(std::path::absolute(path)?.parent().unwrap_or(Path::new("/")))
}

/// Changes when a file is replaced, or its permissions change.
#[derive(Clone, Copy, PartialEq)]
struct Stamp {
    device: u64,
    inode: u64,
    changed: (i64, i64),
}

impl Stamp {
    fn of(metadata: &fs::Metadata) -> Stamp {
        Stamp {
            device: metadata.dev(),
            inode: metadata.ino(),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

/// Where a key file was when it was last read.
#[derive(Clone)]
struct Origin {
    stamp: Stamp,
    mount: Option<Mount>,
}

/// Reads a key, and updates its origin.
fn read(path: &Path, origin: &mut Option<Origin>) -> io::Result<TenantKey> {
    let invalid = || {
        io::Error::new(
            ErrorKind::InvalidData,
            "it is not a key file; `lakebed key generate` makes one",
        )
    };
    // Opening a FIFO would block.
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() || !(1..=MAX_FILE_BYTES).contains(&metadata.len()) {
        return Err(invalid());
    }
    let stamp = Stamp::of(&metadata);
    let mount = match origin {
        Some(known) if known.stamp == stamp => known.mount.clone(),
        _ => Mounts::read()?.holding(&fs::canonicalize(path)?).cloned(),
    };
    let content = Zeroizing::new(fs::read(path)?);
    let encoded = content.trim_ascii().strip_prefix(PREFIX.as_bytes());
    let bytes = encoded.and_then(|encoded| BASE64_STANDARD.decode(encoded).ok());
    let bytes = Zeroizing::new(bytes.ok_or_else(invalid)?);
    let key = TenantKey::from_bytes(&bytes).map_err(|_| invalid())?;
    *origin = Some(Origin { stamp, mount });
    Ok(key)
}

/// Whether a missing file may be on a file system that is not mounted yet: its directory is missing or empty, or it is a
/// dangling link.
fn may_be_unmounted(path: &Path) -> bool {
    let directory = path.parent().and_then(|directory| fs::read_dir(directory).ok());
    path.is_symlink() || directory.is_none_or(|mut entries| entries.next().is_none())
}

/// Reads a key, and tells a revocation from a failure of the file system.
fn check(path: &Path, origin: &mut Option<Origin>) -> Result<TenantKey, ProviderError> {
    if let Ok(key) = read(path, origin) {
        return Ok(key);
    }
    let reason = |error: &io::Error| format!("cannot read the key file {}: {error}", path.display());
    let mounts = || Mounts::read().map_err(|error| ProviderError::Unreachable(reason(&error)));
    // A failure counts only if the same mount was there before and after it.
    let before = mounts()?;
    let error = match read(path, origin) {
        Ok(key) => return Ok(key),
        Err(error) => error,
    };
    let outage = |why: &str| Err(ProviderError::Unreachable(format!("{}; {why}", reason(&error))));
    if let Some(Origin {
        stamp,
        mount: Some(mount),
    }) = origin
    {
        let mounted = before.in_place_of(mount);
        if mounted.is_none() || mounted != mounts()?.in_place_of(mount) {
            return outage("its file system is no longer mounted");
        }
        let has_changed = || fs::metadata(path).is_ok_and(|now| Stamp::of(&now) != *stamp);
        if error.kind() == ErrorKind::PermissionDenied && mount.is_remote && !has_changed() {
            return outage("check this host's access to the file server");
        }
    }
    match error.kind() {
        ErrorKind::NotFound if origin.is_none() && may_be_unmounted(path) => {
            outage("it was removed, or its file system is not mounted")
        }
        ErrorKind::NotFound
        | ErrorKind::NotADirectory
        | ErrorKind::PermissionDenied
        | ErrorKind::InvalidData => Err(ProviderError::Refused(reason(&error))),
        _ => Err(ProviderError::Unreachable(reason(&error))),
    }
}

/// The key files that a process uses.
#[derive(Default)]
pub(crate) struct KeyFiles(Mutex<BTreeMap<PathBuf, SerialReader<Option<Origin>>>>);

impl KeyFiles {
    async fn load(&self, path: &Path) -> Result<TenantKey, ProviderError> {
        let reader = {
            let mut readers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if readers.len() >= MAX_FILES && !readers.contains_key(path) {
                let reason = format!("this process has used {MAX_FILES} key files; restart it");
                return Err(ProviderError::Unreachable(reason));
            }
            readers.entry(path.to_owned()).or_default().clone()
        };
        let path = path.to_owned();
        let loaded = reader.run(move |origin| check(&path, origin)).await;
        loaded.map_err(|error| ProviderError::Unreachable(error.to_string()))?
    }

    pub async fn encrypt(&self, path: &Path, plain: &[u8]) -> Result<String, ProviderError> {
        Ok(BASE64_STANDARD.encode(container::seal(&self.load(path).await?, PLACE, plain)))
    }

    pub async fn decrypt(&self, path: &Path, ciphertext: &str) -> Result<Secret, ProviderError> {
        let key = self.load(path).await?;
        let sealed = BASE64_STANDARD.decode(ciphertext).ok();
        let plain = sealed.and_then(|sealed| container::open(&key, PLACE, &sealed).ok());
        plain.map(Zeroizing::new).ok_or_else(|| {
            ProviderError::Refused(format!(
                "{} does not hold the key that wrapped the tenant key",
                path.display()
            ))
        })
    }
}
