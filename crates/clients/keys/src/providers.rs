//! Wrapping and unwrapping tenant keys, whichever provider has the customer's key.
//!
//! What is wrapped is the tenant ID followed by the tenant key, so a wrapped key is of no use to another tenant.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lakebed_crypto::{KeyError, TenantKey};
use lakebed_placement::encryption::WrappedTenantKey;
use lakebed_types::TenantId;
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::KeyUri;
use crate::file::KeyFiles;
use crate::kms::Kms;
use crate::kms::region::REPLICAS;
use crate::vault::Vault;

/// How long one wrap or unwrap may take.
const TIMEOUT: Duration = Duration::from_secs(8);
const MAX_CIPHERTEXT_BYTES: usize = 4096;

pub(crate) type Environment = BTreeMap<String, String>;
pub(crate) type Secret = Zeroizing<Vec<u8>>;

/// Why a customer's key could not be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProviderError {
    /// The provider says no: access is denied, or the key is disabled, deleted or another one.
    #[error("{0}")]
    Refused(String),
    /// Nothing is known about the key: the provider is down, or this process's own credentials are missing or expired.
    #[error("{0}")]
    Unreachable(String),
}

impl From<ProviderError> for KeyError {
    fn from(error: ProviderError) -> KeyError {
        match error {
            ProviderError::Refused(reason) => KeyError::Revoked(reason),
            ProviderError::Unreachable(reason) => KeyError::Unavailable(reason),
        }
    }
}

/// The key providers of a process. Clones share their connections.
#[derive(Clone)]
pub struct Providers(Arc<Shared>);

struct Shared {
    environment: Environment,
    files: KeyFiles,
    vault: OnceLock<Vault>,
    kms: OnceLock<Kms>,
}

impl std::fmt::Debug for Providers {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("Providers")
    }
}

/// A failure is not kept: a CA file may appear later.
fn set_up<T>(cell: &OnceLock<T>, new: impl FnOnce() -> Result<T, String>) -> Result<&T, ProviderError> {
    match cell.get() {
        Some(provider) => Ok(provider),
        None => {
            let provider = new().map_err(ProviderError::Unreachable)?;
            Ok(cell.get_or_init(|| provider))
        }
    }
}

fn fingerprint(key: &TenantKey) -> String {
    let digest = Sha256::new()
        .chain_update(b"lakebed tenant key fingerprint")
        .chain_update(key.expose())
        .finalize();
    digest[..16].iter().map(|byte| format!("{byte:02x}")).collect()
}

fn parse(uri: &str) -> Result<KeyUri, ProviderError> {
    // Not a refusal: a later release may know more providers.
    uri.parse()
        .map_err(|error: crate::InvalidKeyUri| ProviderError::Unreachable(error.to_string()))
}

async fn in_time<T>(
    uri: &str,
    request: impl Future<Output = Result<T, ProviderError>>,
) -> Result<T, ProviderError> {
    let late = |_| ProviderError::Unreachable(format!("{uri} did not answer within {TIMEOUT:?}"));
    tokio::time::timeout(TIMEOUT, request).await.map_err(late)?
}

impl Providers {
    /// With the servers and credentials that these environment variables name.
    pub fn new(variables: impl IntoIterator<Item = (String, String)>) -> Providers {
        let is_wanted = |(name, value): &(String, String)| {
            !value.is_empty()
                && ["AWS_", "BAO_", "VAULT_", REPLICAS]
                    .iter()
                    .any(|of| name.starts_with(of))
        };
        Providers(Arc::new(Shared {
            environment: variables.into_iter().filter(is_wanted).collect(),
            files: KeyFiles::default(),
            vault: OnceLock::new(),
            kms: OnceLock::new(),
        }))
    }

    /// With this process's environment.
    pub fn from_environment() -> Providers {
        let variables = std::env::vars_os();
        Providers::new(
            variables.filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok())),
        )
    }

    fn vault(&self) -> Result<&Vault, ProviderError> {
        set_up(&self.0.vault, || Vault::new(&self.0.environment))
    }

    fn kms(&self) -> Result<&Kms, ProviderError> {
        set_up(&self.0.kms, || Kms::new(&self.0.environment))
    }

    /// Wraps a tenant key with the customer's key at `uri`, and checks that the result unwraps.
    ///
    /// # Errors
    /// See [`ProviderError`].
    pub async fn wrap(
        &self,
        uri: &str,
        tenant: TenantId,
        key: &TenantKey,
    ) -> Result<WrappedTenantKey, ProviderError> {
        let plain = Secret::new([&tenant.0[..], &key.expose()[..]].concat());
        let encrypt = async {
            match parse(uri)? {
                KeyUri::File(path) => self.0.files.encrypt(&path, &plain).await,
                KeyUri::Vault { mount, key } => self.vault()?.encrypt(&mount, &key, &plain).await,
                KeyUri::AwsKms(key) => self.kms()?.encrypt(&key, tenant, &plain).await,
            }
        };
        let wrapped = WrappedTenantKey {
            uri: uri.to_owned(),
            ciphertext: in_time(uri, encrypt).await?,
            fingerprint: fingerprint(key),
        };
        if wrapped.ciphertext.len() > MAX_CIPHERTEXT_BYTES {
            let reason = format!("{uri} returned more than {MAX_CIPHERTEXT_BYTES} bytes of ciphertext");
            return Err(ProviderError::Unreachable(reason));
        }
        self.check(tenant, &wrapped).await?;
        Ok(wrapped)
    }

    /// Checks that this process can unwrap a key, and would notice its revocation.
    ///
    /// # Errors
    /// See [`ProviderError`].
    pub async fn check(&self, tenant: TenantId, wrapped: &WrappedTenantKey) -> Result<(), ProviderError> {
        self.unwrap(tenant, wrapped).await?;
        match parse(&wrapped.uri)? {
            KeyUri::Vault { .. } => in_time(&wrapped.uri, self.vault()?.check_token()).await,
            KeyUri::File(_) | KeyUri::AwsKms(_) => Ok(()),
        }
    }

    /// Unwraps a tenant's key. Nothing is cached: each call asks the provider.
    ///
    /// # Errors
    /// See [`ProviderError`].
    pub async fn unwrap(
        &self,
        tenant: TenantId,
        wrapped: &WrappedTenantKey,
    ) -> Result<TenantKey, ProviderError> {
        let ciphertext = &wrapped.ciphertext;
        let decrypt = async {
            match parse(&wrapped.uri)? {
                KeyUri::File(path) => self.0.files.decrypt(&path, ciphertext).await,
                KeyUri::Vault { mount, key } => self.vault()?.decrypt(&mount, &key, ciphertext).await,
                KeyUri::AwsKms(key) => self.kms()?.decrypt(&key, tenant, ciphertext).await,
            }
        };
        let plain = in_time(&wrapped.uri, decrypt).await?;
        let key = plain.strip_prefix(&tenant.0[..]);
        key.and_then(|key| TenantKey::from_bytes(key).ok())
            .filter(|key| fingerprint(key) == wrapped.fingerprint)
            .ok_or_else(|| ProviderError::Refused(format!("the wrapped key is not that of tenant {tenant}")))
    }
}
