//! What a tenant's key means for a scrub. A missing key is reported as such, never as corruption.

use lakebed_blobstore::paths;
use lakebed_crypto::{Access, CryptoError, Keyring, TenantKey};

use crate::report::{Finding, Kind};

/// The key for the object at `path`, or `None` for plaintext that its tenant accepts.
pub(crate) fn key_for(
    keyring: &Keyring,
    path: &str,
    encrypted: bool,
) -> Result<Option<TenantKey>, CryptoError> {
    let access = match paths::tenant_in(path).map_or(Ok(Access::Plain), |tenant| keyring.get(tenant)) {
        // Plaintext can be checked without the key.
        Err(_) if !encrypted => Access::Plain,
        access => access?,
    };
    Ok(access.key_to_read(encrypted)?.cloned())
}

/// Reports why the object at `path` could not be decrypted. A missing key is reported once for a directory.
pub(crate) fn report(findings: &mut Vec<Finding>, path: &str, error: &CryptoError) {
    let directory = path.rsplit_once('/').map_or(path, |(directory, _)| directory);
    let (kind, path, what) = match error {
        CryptoError::Key(error) => (
            Kind::NoKey,
            directory,
            format!("encrypted objects were not checked: {error}"),
        ),
        CryptoError::NotEncrypted => (Kind::NotEncrypted, path, error.to_string()),
        _ => (Kind::Damaged, path, error.to_string()),
    };
    let finding = Finding {
        kind,
        path: path.to_owned(),
        what,
    };
    if kind != Kind::NoKey || !findings.contains(&finding) {
        findings.push(finding);
    }
}
