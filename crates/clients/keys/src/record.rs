//! A wrapped tenant key as nodes receive and store it: `keys/TENANT.json` in the data directory holds `[1, {…}]`.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use lakebed_fs::atomic;
use lakebed_placement::encryption::{Encryption, WrappedTenantKey};
use lakebed_proto::v1;
use lakebed_types::TenantId;
use serde::{Deserialize, Serialize};
use tonic::Status;

const FORMAT: u32 = 1;
const DIRECTORY: &str = "keys";
const MAX_TEXT_BYTES: usize = 8192;

/// What a node needs to know about an encrypted tenant. It holds no secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRecord {
    /// The tenant.
    pub tenant: TenantId,
    /// Its key.
    pub key: WrappedTenantKey,
    /// Rises with each rotation.
    pub version: u64,
    /// Plaintext is refused.
    pub required: bool,
}

impl KeyRecord {
    /// From the controllers' state.
    pub fn of(tenant: TenantId, encryption: &Encryption) -> KeyRecord {
        KeyRecord {
            tenant,
            key: encryption.key.clone(),
            version: encryption.version,
            required: encryption.required,
        }
    }

    /// As a message.
    pub fn to_wire(&self) -> v1::WrappedTenantKey {
        v1::WrappedTenantKey {
            tenant: self.tenant.0.to_vec().into(),
            uri: self.key.uri.clone(),
            ciphertext: self.key.ciphertext.clone(),
            fingerprint: self.key.fingerprint.clone(),
            version: self.version,
            required: self.required,
        }
    }

    pub(crate) fn from_wire(wire: v1::WrappedTenantKey) -> Result<KeyRecord, Status> {
        let texts = [&wire.uri, &wire.ciphertext, &wire.fingerprint];
        if wire.version == 0
            || texts
                .iter()
                .any(|text| !(1..=MAX_TEXT_BYTES).contains(&text.len()))
        {
            return Err(Status::invalid_argument(format!(
                "a wrapped key needs a version, and a URI, ciphertext and fingerprint of 1 to {MAX_TEXT_BYTES} bytes"
            )));
        }
        Ok(KeyRecord {
            tenant: tenant_from_wire(&wire.tenant)?,
            key: WrappedTenantKey {
                uri: wire.uri,
                ciphertext: wire.ciphertext,
                fingerprint: wire.fingerprint,
            },
            version: wire.version,
            required: wire.required,
        })
    }

    /// What to keep when `self` arrives at a node that has `known`. Requests may arrive out of order.
    pub(crate) fn merged(self, known: Option<&KeyRecord>) -> Result<KeyRecord, String> {
        let Some(known) = known else { return Ok(self) };
        if known.key.fingerprint != self.key.fingerprint {
            return Err(format!(
                "this node has another key for tenant {}, and keeps it because data depends on it",
                self.tenant
            ));
        }
        let required = self.required || known.required;
        let newest = if self.version < known.version {
            known.clone()
        } else {
            self
        };
        Ok(KeyRecord { required, ..newest })
    }

    /// The stored form.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&(FORMAT, self)).expect("a record is plain data")
    }

    /// Reads the stored form.
    ///
    /// # Errors
    /// It is corrupt, or of a newer release.
    pub fn decode(bytes: &[u8]) -> io::Result<KeyRecord> {
        let (format, record): (u32, serde_json::Value) = serde_json::from_slice(bytes)?;
        if format > FORMAT {
            let reason = format!("it has format {format}; use a newer lakebed");
            return Err(io::Error::new(ErrorKind::InvalidData, reason));
        }
        Ok(serde_json::from_value(record)?)
    }

    pub(crate) fn write(&self, data_dir: &Path) -> io::Result<()> {
        fs::create_dir_all(data_dir.join(DIRECTORY))?;
        atomic::sync_directory(data_dir)?;
        atomic::replace(&path(data_dir, self.tenant), &self.encode()).map(drop)
    }

    pub(crate) fn read(data_dir: &Path, tenant: TenantId) -> io::Result<KeyRecord> {
        let record = KeyRecord::decode(&fs::read(path(data_dir, tenant))?)?;
        match record.tenant == tenant {
            true => Ok(record),
            false => Err(io::Error::new(ErrorKind::InvalidData, "it is another tenant's")),
        }
    }
}

pub(crate) fn tenant_from_wire(bytes: &[u8]) -> Result<TenantId, Status> {
    TenantId::from_slice(bytes).map_err(|error| Status::invalid_argument(format!("tenant: {error}")))
}

pub(crate) fn path(data_dir: &Path, tenant: TenantId) -> PathBuf {
    data_dir.join(DIRECTORY).join(format!("{tenant}.json"))
}

/// The tenants that have a record in a data directory.
pub(crate) fn list(data_dir: &Path) -> io::Result<Vec<TenantId>> {
    let entries = match fs::read_dir(data_dir.join(DIRECTORY)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut tenants = Vec::new();
    for entry in entries {
        let name = entry?.file_name();
        let id = name.to_str().and_then(|name| name.strip_suffix(".json"));
        tenants.extend(id.and_then(|id| id.parse::<TenantId>().ok()));
    }
    Ok(tenants)
}
