//! The tenant keys of a safekeeper or pageserver.
//!
//! The node stores the wrapped keys, so it restarts without a controller, and unwraps each of them again and again, so it
//! notices a revocation without one.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use anyhow::Context;
use futures::future::join_all;
use lakebed_crypto::{Access, KeyError, Keyring, TenantKey};
use lakebed_proto::v1::{self, KeyState};
use lakebed_types::TenantId;
use tokio::sync::Semaphore;

use crate::record::{self, KeyRecord};
use crate::{ProviderError, Providers};

/// Pause between checks with a key service, which may bill each.
const SERVICE_INTERVAL: Duration = Duration::from_secs(15);
/// Pause between checks of a key file, and of a key that the node cannot use.
const SHORT_INTERVAL: Duration = Duration::from_secs(2);
/// How long a starting node waits for its keys. It serves the other tenants after that.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// Requests to key services at a time.
const MAX_REQUESTS: usize = 64;
/// A key is forgotten when the node holds nothing of its tenant and no controller has sent it for this long. Controllers
/// send it right before each request that creates data.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// What a node has of its tenants.
#[tonic::async_trait]
pub trait Holdings: Send + Sync + 'static {
    /// Whether it has, or may have, any data of the tenant.
    fn holds(&self, tenant: TenantId) -> bool;
    /// How many of the tenant's files and objects are not encrypted yet; none if that is not known now.
    async fn plaintext_remaining(&self, tenant: TenantId) -> Option<u64>;
}

struct Entry {
    record: KeyRecord,
    key: Option<TenantKey>,
    /// Of the last check. A refusal stands until the key unwraps again.
    failure: Option<ProviderError>,
    received: Instant,
}

impl Entry {
    fn new(record: KeyRecord) -> Entry {
        Entry {
            record,
            key: None,
            failure: None,
            received: Instant::now(),
        }
    }

    fn note(&mut self, checked: Result<TenantKey, ProviderError>) {
        let before = self.condition().state();
        match checked {
            Ok(key) => (self.key, self.failure) = (Some(key), None),
            Err(error @ ProviderError::Refused(_)) => (self.key, self.failure) = (None, Some(error)),
            Err(_) if before == KeyState::Revoked => {}
            Err(error) => self.failure = Some(error),
        }
        let (tenant, now) = (self.record.tenant, self.condition());
        match now.state() {
            state if state == before && state != KeyState::Unavailable => {}
            KeyState::Available => tracing::info!(%tenant, "the tenant's key is available"),
            KeyState::Unavailable => tracing::debug!(%tenant, reason = now.reason, "no key yet"),
            state => tracing::warn!(%tenant, ?state, reason = now.reason, "cannot unwrap the tenant's key"),
        }
    }

    fn access(&self) -> Result<Access, KeyError> {
        match (&self.key, &self.failure) {
            (Some(key), _) => Ok(Access::Encrypted {
                key: key.clone(),
                required: self.record.required,
            }),
            (None, Some(failure)) => Err(failure.clone().into()),
            (None, None) => Err(KeyError::Unavailable("it is being unwrapped".to_owned())),
        }
    }

    fn condition(&self) -> v1::KeyCondition {
        match (self.access(), &self.failure) {
            (Ok(_), Some(failure)) => condition(KeyState::Cached, failure.to_string()),
            (access, _) => condition_of(access.map(drop)),
        }
    }
}

pub(crate) fn condition(state: KeyState, reason: String) -> v1::KeyCondition {
    v1::KeyCondition {
        state: state.into(),
        reason,
    }
}

pub(crate) fn condition_of(result: Result<(), KeyError>) -> v1::KeyCondition {
    match result {
        Ok(()) => condition(KeyState::Available, String::new()),
        Err(KeyError::Revoked(reason)) => condition(KeyState::Revoked, reason),
        Err(KeyError::Unavailable(reason)) => condition(KeyState::Unavailable, reason),
    }
}

fn is_file(record: &KeyRecord) -> bool {
    record.key.uri.starts_with("file:")
}

/// See the module header. Clones share everything; the checks end with the last one.
#[derive(Clone)]
pub struct NodeKeys(Arc<Shared>);

struct Shared {
    data_dir: PathBuf,
    providers: Providers,
    keyring: Keyring,
    holdings: OnceLock<Box<dyn Holdings>>,
    /// The keyring is changed only under this lock.
    entries: Mutex<BTreeMap<TenantId, Entry>>,
    /// Held to change the stored records.
    writing: Mutex<()>,
    requests: Semaphore,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl NodeKeys {
    /// Loads the keys in a node's data directory. Call it before the node opens any data.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub async fn open(data_dir: &Path, providers: Providers) -> anyhow::Result<NodeKeys> {
        let keys = NodeKeys(Arc::new(Shared {
            data_dir: data_dir.to_owned(),
            providers,
            keyring: Keyring::default(),
            holdings: OnceLock::new(),
            entries: Mutex::default(),
            writing: Mutex::default(),
            requests: Semaphore::new(MAX_REQUESTS),
        }));
        let tenants = record::list(data_dir);
        let tenants = tenants.with_context(|| format!("cannot list the keys in {}", data_dir.display()))?;
        let mut first_checks = Vec::new();
        for tenant in tenants {
            match KeyRecord::read(data_dir, tenant) {
                Ok(record) => {
                    let (entry, checking) = (Entry::new(record), keys.clone());
                    keys.0.keyring.set(tenant, entry.access());
                    lock(&keys.0.entries).insert(tenant, entry);
                    first_checks.push(tokio::spawn(async move {
                        checking.check(tenant).await;
                        tokio::spawn(keep_checking(Arc::downgrade(&checking.0), tenant));
                    }));
                }
                Err(error) => {
                    let path = record::path(data_dir, tenant);
                    let reason = format!(
                        "cannot read {}: {error}; waiting for a controller to send it again",
                        path.display()
                    );
                    tracing::error!(%tenant, "{reason}");
                    keys.0.keyring.set(tenant, Err(KeyError::Unavailable(reason)));
                }
            }
        }
        let _ = tokio::time::timeout(START_TIMEOUT, join_all(first_checks)).await;
        Ok(keys)
    }

    /// The keyring that it feeds.
    pub fn keyring(&self) -> Keyring {
        self.0.keyring.clone()
    }

    /// Names the node that uses the keyring. Only the first call counts.
    pub fn serve(&self, holdings: impl Holdings) {
        let _ = self.0.holdings.set(Box::new(holdings));
    }

    /// The result of the last check of a tenant's key.
    pub fn condition(&self, tenant: TenantId) -> v1::KeyCondition {
        match (lock(&self.0.entries).get(&tenant), self.0.keyring.check(tenant)) {
            (Some(entry), _) => entry.condition(),
            (None, Ok(())) => v1::KeyCondition::default(),
            (None, unreadable) => condition_of(unreadable),
        }
    }

    /// The worst trouble with a key, for the node's health.
    pub fn problem(&self) -> Option<String> {
        let tenants = self.0.keyring.tenants().into_iter();
        let conditions = tenants.map(|tenant| (tenant, self.condition(tenant)));
        let (tenant, worst) = conditions.max_by_key(|(_, condition)| condition.state)?;
        let what = match worst.state() {
            KeyState::Unspecified | KeyState::Available => return None,
            KeyState::Cached => "cannot be checked, so the cached key is used",
            KeyState::Unavailable => "is unavailable",
            KeyState::Revoked => "is revoked",
        };
        Some(format!(
            "the encryption key of tenant {tenant} {what}: {}",
            worst.reason
        ))
    }

    pub(crate) fn providers(&self) -> &Providers {
        &self.0.providers
    }

    /// Stores a record and puts it in force. Returns the record that the node has now.
    pub(crate) async fn set(&self, record: KeyRecord) -> Result<KeyRecord, String> {
        let known = lock(&self.0.entries).get_mut(&record.tenant).map(|entry| {
            entry.received = Instant::now();
            entry.record.clone()
        });
        let record = record.merged(known.as_ref())?;
        if known.as_ref() == Some(&record) {
            return Ok(record);
        }
        // Unwrapped first, so that a running tenant is never without a key.
        let checked = match known.is_some_and(|known| known.key == record.key) {
            true => None,
            false => Some(self.unwrap(&record).await),
        };
        let keys = self.clone();
        let stored = tokio::task::spawn_blocking(move || keys.store(record, checked)).await;
        stored.map_err(|error| error.to_string())?
    }

    fn store(
        &self,
        record: KeyRecord,
        checked: Option<Result<TenantKey, ProviderError>>,
    ) -> Result<KeyRecord, String> {
        let (shared, tenant, unwrapped) = (&self.0, record.tenant, record.key.clone());
        let _writing = lock(&shared.writing);
        let record = record.merged(self.record(tenant).as_ref())?;
        record.write(&shared.data_dir).map_err(|error| {
            let path = record::path(&shared.data_dir, tenant);
            format!("cannot write {}: {error}", path.display())
        })?;
        let mut entries = lock(&shared.entries);
        let entry = entries.entry(tenant).or_insert_with(|| {
            tokio::spawn(keep_checking(Arc::downgrade(shared), tenant));
            Entry::new(record.clone())
        });
        entry.record = record.clone();
        if let Some(checked) = checked.filter(|_| unwrapped == record.key) {
            entry.note(checked);
        }
        shared.keyring.set(tenant, entry.access());
        Ok(record)
    }

    pub(crate) async fn plaintext_remaining(&self, tenant: TenantId) -> Option<u64> {
        self.0.keyring.check(tenant).ok()?;
        self.0.holdings.get()?.plaintext_remaining(tenant).await
    }

    fn record(&self, tenant: TenantId) -> Option<KeyRecord> {
        Some(lock(&self.0.entries).get(&tenant)?.record.clone())
    }

    async fn unwrap(&self, record: &KeyRecord) -> Result<TenantKey, ProviderError> {
        // A service that hangs must not delay the checks of key files.
        let _permit = match is_file(record) {
            true => None,
            false => self.0.requests.acquire().await.ok(),
        };
        self.0.providers.unwrap(record.tenant, &record.key).await
    }

    async fn check(&self, tenant: TenantId) {
        let Some(record) = self.record(tenant) else { return };
        let checked = self.unwrap(&record).await;
        let mut entries = lock(&self.0.entries);
        // After a rotation, the answer is about a key that may rightly be gone.
        if let Some(entry) = entries
            .get_mut(&tenant)
            .filter(|now| now.record.key == record.key)
        {
            entry.note(checked);
            self.0.keyring.set(tenant, entry.access());
        }
    }

    fn is_stale(&self, tenant: TenantId) -> bool {
        let entries = lock(&self.0.entries);
        entries
            .get(&tenant)
            .is_some_and(|entry| entry.received.elapsed() >= FORGET_AFTER)
    }

    /// Returns whether the key was forgotten.
    fn forget_if_unused(&self, tenant: TenantId) -> bool {
        let (shared, _writing) = (&self.0, lock(&self.0.writing));
        if shared.holdings.get().is_none_or(|node| node.holds(tenant)) {
            return false;
        }
        let mut entries = lock(&shared.entries);
        let is_forgotten = entries
            .get(&tenant)
            .is_some_and(|entry| entry.received.elapsed() >= FORGET_AFTER)
            && std::fs::remove_file(record::path(&shared.data_dir, tenant)).is_ok();
        if is_forgotten {
            entries.remove(&tenant);
            shared.keyring.set(tenant, Ok(Access::Plain));
            tracing::info!(%tenant, "forgot the key of a tenant that has left this node");
        }
        is_forgotten
    }
}

async fn keep_checking(shared: Weak<Shared>, tenant: TenantId) {
    let mut checked = Instant::now();
    loop {
        tokio::time::sleep(SHORT_INTERVAL).await;
        let Some(keys) = shared.upgrade().map(NodeKeys) else {
            return;
        };
        let is_short = lock(&keys.0.entries)
            .get(&tenant)
            .is_some_and(|entry| is_file(&entry.record) || entry.key.is_none());
        if !is_short && checked.elapsed() < SERVICE_INTERVAL {
            continue;
        }
        if keys.is_stale(tenant) {
            let forgetting = keys.clone();
            let forgotten = tokio::task::spawn_blocking(move || forgetting.forget_if_unused(tenant));
            if forgotten.await.unwrap_or_default() {
                return;
            }
        }
        checked = Instant::now();
        keys.check(tenant).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file;

    const TENANT: TenantId = TenantId([7; 16]);

    async fn open(home: &Path) -> NodeKeys {
        NodeKeys::open(&home.join("data"), Providers::new([]))
            .await
            .unwrap()
    }

    async fn wrapped(home: &Path, name: &str, key: &TenantKey, version: u64) -> KeyRecord {
        file::create(&home.join(name)).unwrap();
        let uri = format!("file://{}", home.join(name).display());
        KeyRecord {
            tenant: TENANT,
            key: Providers::new([]).wrap(&uri, TENANT, key).await.unwrap(),
            version,
            required: version == 1,
        }
    }

    #[tokio::test]
    async fn a_node_keeps_the_newest_wrapping_of_one_key_across_restarts() {
        let (home, key) = (tempfile::tempdir().unwrap(), TenantKey::generate());
        let (home, keys) = (home.path(), open(home.path()).await);
        let first = wrapped(home, "first", &key, 1).await;
        keys.set(wrapped(home, "second", &key, 2).await).await.unwrap();
        assert_eq!(keys.set(first).await.unwrap().version, 2);
        let other = wrapped(home, "other", &TenantKey::generate(), 3).await;
        assert!(keys.set(other).await.unwrap_err().contains("another key"));

        std::fs::remove_file(home.join("first")).unwrap();
        let expected = Ok(Access::Encrypted { key, required: true });
        assert_eq!(open(home).await.keyring().get(TENANT), expected);

        let record = keys.record(TENANT).unwrap();
        std::fs::write(record::path(&home.join("data"), TENANT), "[1,").unwrap();
        let keys = open(home).await;
        assert!(matches!(
            keys.keyring().get(TENANT),
            Err(KeyError::Unavailable(_))
        ));
        keys.set(record).await.unwrap();
        assert_eq!(keys.keyring().get(TENANT), expected);
    }

    #[tokio::test]
    async fn an_outage_keeps_a_key_and_does_not_end_a_revocation() {
        let (home, key) = (tempfile::tempdir().unwrap(), TenantKey::generate());
        let mut entry = Entry::new(wrapped(home.path(), "key", &key, 1).await);
        let down = || Err(ProviderError::Unreachable("down".to_owned()));
        for (checked, state) in [
            (down(), KeyState::Unavailable),
            (Ok(key.clone()), KeyState::Available),
            (down(), KeyState::Cached),
            (Err(ProviderError::Refused("no".to_owned())), KeyState::Revoked),
            (down(), KeyState::Revoked),
            (Ok(key.clone()), KeyState::Available),
        ] {
            entry.note(checked);
            assert_eq!(entry.condition().state(), state);
            let is_usable = matches!(state, KeyState::Available | KeyState::Cached);
            assert_eq!(entry.access().is_ok(), is_usable, "{state:?}");
        }
    }
}
