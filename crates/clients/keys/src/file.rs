//! A customer's key in a file: one line, `lakebed-key-1:` and 32 bytes in Base64.
//!
//! The file is read for every use, so removing it revokes the key. A wrapped tenant key is a
//! [`container`](lakebed_crypto::container) in Base64.

use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};
use lakebed_crypto::{TenantKey, container};
use lakebed_fs::atomic::sync_directory;
use zeroize::Zeroizing;

use crate::providers::{ProviderError, Secret};

const PREFIX: &str = "lakebed-key-1:";
const MAX_FILE_BYTES: u64 = 256;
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

fn read(path: &Path) -> Result<TenantKey, ProviderError> {
    let failed = |error: io::Error| {
        let reason = format!("cannot read the key file {}: {error}", path.display());
        match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied => {
                ProviderError::Refused(reason)
            }
            _ => ProviderError::Unreachable(reason),
        }
    };
    let invalid = || {
        ProviderError::Refused(format!(
            "{} is not a key file; `lakebed key generate` makes one",
            path.display()
        ))
    };
    // Opening a FIFO would block.
    let metadata = fs::metadata(path).map_err(failed)?;
    if !metadata.is_file() || !(1..=MAX_FILE_BYTES).contains(&metadata.len()) {
        return Err(invalid());
    }
    let content = Zeroizing::new(fs::read(path).map_err(failed)?);
    let encoded = content.trim_ascii().strip_prefix(PREFIX.as_bytes());
    let bytes = encoded.and_then(|encoded| BASE64_STANDARD.decode(encoded).ok());
    let bytes = Zeroizing::new(bytes.ok_or_else(invalid)?);
    TenantKey::from_bytes(&bytes).map_err(|_| invalid())
}

async fn load(path: &Path) -> Result<TenantKey, ProviderError> {
    let path = path.to_owned();
    let loaded = tokio::task::spawn_blocking(move || read(&path)).await;
    loaded.map_err(|error| ProviderError::Unreachable(error.to_string()))?
}

pub(crate) async fn encrypt(path: &Path, plain: &[u8]) -> Result<String, ProviderError> {
    Ok(BASE64_STANDARD.encode(container::seal(&load(path).await?, PLACE, plain)))
}

pub(crate) async fn decrypt(path: &Path, ciphertext: &str) -> Result<Secret, ProviderError> {
    let key = load(path).await?;
    let sealed = BASE64_STANDARD.decode(ciphertext).ok();
    let plain = sealed.and_then(|sealed| container::open(&key, PLACE, &sealed).ok());
    plain.map(Zeroizing::new).ok_or_else(|| {
        ProviderError::Refused(format!(
            "{} does not hold the key that wrapped the tenant key",
            path.display()
        ))
    })
}
