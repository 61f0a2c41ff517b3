//! Object storage: what is durable beyond any one node.
//!
//! A wrapper around `object_store` with the few operations that the tier needs:
//! - [`BlobStore::put`] writes an object whose name is its writer's alone,
//! - [`BlobStore::put_if_absent`] decides between writers: the first one wins, and a repeated attempt of the same
//!   writer counts as the same attempt, because the answer to the first may have been lost,
//! - reads, of ranges too, listing and deletion,
//! - [`BlobStore::put_large`] and [`BlobStore::parts`] do the same with objects that are not to be in memory whole.
//!
//! Every request has a deadline, a bounded number of attempts and a bounded number of others beside it ([`Limits`]).
//! Retries are made here and not in the client library: it takes a timed-out write for failed, but it is *unknown*.
//! [`address`] says which stores there are, [`paths`] what is stored where.

pub mod address;
mod attempts;
mod cause;
mod deletion;
mod directory;
mod epochs;
pub mod file_address;
mod listing;
mod metering;
mod metrics;
mod outage;
mod owners;
mod partial;
mod parts;
mod probe;
mod put;
mod requirements;
mod root;
mod s3_uploads;
mod staged;
mod throttle;

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

pub use attempts::Limits;
use attempts::{Budget, Operation, THROTTLED_STEPS, pause};
use bytes::Bytes;
use deletion::DELETE;
pub use lakebed_storage_format::paths;
pub use listing::{Listing, PAGE_OBJECTS};
pub use metrics::Metrics;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutOptions};
pub use owners::owner_of;
pub use partial::PartialUpload;
pub use parts::PART_BYTES;
pub use requirements::ProbeError;
use throttle::{Throttle, Turn};
use tokio::time::Instant;

/// Why an operation on object storage did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// There is no such object.
    #[error("object {0} does not exist")]
    NotFound(String),
    /// Another writer created the object first.
    #[error("object {0} already exists with different content: another node wrote it")]
    Exists(String),
    /// No answer in time; for a write it is unknown whether it happened.
    #[error(
        "object storage request for `{path}` timed out after {within:?}; check the store address, the network and the load on the store"
    )]
    Timeout {
        /// Object or prefix.
        path: String,
        /// The deadline.
        within: Duration,
    },
    /// The store or the way to it failed. For a write it is unknown whether it happened.
    #[error("object storage request for `{}` failed: {}", if .path.is_empty() { "/" } else { .path }, cause::explain(.source))]
    Store {
        /// Object or prefix.
        path: String,
        /// What the store said.
        source: object_store::Error,
    },
    /// What was to be written could not be read.
    #[error("cannot read the local data to upload as {path}: {source}")]
    Content {
        /// Object.
        path: String,
        /// What the operating system said.
        source: std::io::Error,
    },
    /// The object ends before it should.
    #[error("object {path} is truncated: it ends before byte {end}")]
    Short {
        /// Object.
        path: String,
        /// What was asked for ends here.
        end: u64,
    },
    /// The configured address is not one.
    #[error("cannot open object store `{address}`: {reason}")]
    Address {
        /// As configured.
        address: String,
        /// Why not.
        reason: String,
    },
    /// The store failed [`BlobStore::probe`].
    #[error("the object store {0}; upgrade or replace the store")]
    Unsuitable(&'static str),
}

impl BlobError {
    /// Whether a versioned bucket accepts no further version of the object.
    pub fn is_version_limit(&self) -> bool {
        matches!(self, BlobError::Store { source, .. } if cause::is_version_limit(source))
    }
}

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Its whole path.
    pub path: String,
    /// Its size.
    pub bytes: u64,
    /// When it was written, by the store's clock, in seconds since 1970.
    pub written_unix_s: i64,
}

impl Listed {
    fn of(meta: ObjectMeta) -> Listed {
        Listed {
            path: meta.location.to_string(),
            bytes: meta.size,
            written_unix_s: meta.last_modified.timestamp(),
        }
    }
}

/// A handle to object storage. Cheap to clone; clones share limits and counters.
#[derive(Clone, Debug)]
pub struct BlobStore {
    store: Arc<dyn ObjectStore>,
    /// The epoch that `store`, `paged` and `directory` show. `multipart` always takes full paths.
    epoch: lakebed_types::Epoch,
    multipart: parts::Multipart,
    paged: Option<listing::Paged>,
    skips_probe: bool,
    /// The guarantee that a probe found missing.
    defect: Arc<OnceLock<&'static str>>,
    check: Arc<Mutex<probe::Check>>,
    keeps_attributes: bool,
    /// Of a store that is one.
    directory: Option<directory::Directory>,
    limits: Limits,
    throttle: Arc<Throttle>,
    budget: Arc<Budget>,
    outage: Arc<outage::Outage>,
    unresolved_deletions: Arc<AtomicU64>,
    metrics: Metrics,
}

/// What one attempt came to.
enum Attempt<T> {
    Done(T),
    /// A clear answer, which another attempt would only get again.
    Final(object_store::Error),
    /// No answer, or one that says nothing about what happened.
    Unclear(object_store::Error),
    /// Not even that, within the time of an attempt.
    Silent,
}

impl<T> Attempt<T> {
    fn is_throttled(&self) -> bool {
        matches!(self, Attempt::Unclear(error) if cause::is_throttling(error))
    }
}

/// A missing or existing object is an answer of a store that works.
fn is_fault(error: &object_store::Error) -> bool {
    use object_store::Error::{NotModified, Precondition};
    !cause::is_missing_object(error)
        && !cause::is_conflict(error)
        && !matches!(error, NotModified { .. } | Precondition { .. })
}

impl BlobStore {
    /// Opens the store at an [`address`].
    ///
    /// # Errors
    /// [`BlobError::Address`].
    pub fn open(address: &str) -> Result<BlobStore, BlobError> {
        BlobStore::open_with(address, Limits::default())
    }

    /// As [`BlobStore::open`], with other limits.
    ///
    /// # Errors
    /// [`BlobError::Address`].
    pub fn open_with(address: &str, limits: Limits) -> Result<BlobStore, BlobError> {
        BlobStore::open_as(address, limits, std::env::vars())
    }

    /// As [`BlobStore::open_with`], with the client's environment variables (`AWS_…`, `AZURE_…`, `GOOGLE_…`) given here.
    ///
    /// # Errors
    /// [`BlobError::Address`].
    pub fn open_as(
        address: &str,
        limits: Limits,
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<BlobStore, BlobError> {
        let environment: Vec<_> = environment.into_iter().collect();
        let concurrency = address::concurrency(address, &environment)?.unwrap_or(limits.concurrency);
        let limits = Limits {
            concurrency,
            ..limits
        };
        let mut store = BlobStore::of(address::open(address, &limits, &environment)?, limits);
        store.skips_probe = environment
            .iter()
            .any(|(key, value)| key == probe::SKIP_VARIABLE && value == "1");
        if store.paged.is_some() {
            store.throttle = Throttle::shared(address, concurrency);
        }
        Ok(store)
    }

    /// Over a store that the caller made, which keeps attributes of objects and writes large ones whole.
    pub fn over(store: Arc<dyn ObjectStore>, limits: Limits) -> BlobStore {
        let opened = address::Opened {
            store,
            multipart: None,
            paged: None,
            keeps_attributes: true,
            directory: None,
        };
        BlobStore::of(opened, limits)
    }

    /// Uploads large objects through `multipart`, a client of the same store, so that each part can be retried alone.
    #[must_use]
    pub fn with_multipart(self, multipart: Arc<dyn MultipartStore>) -> BlobStore {
        BlobStore {
            multipart: parts::Multipart(Some(multipart)),
            ..self
        }
    }

    /// Counts its requests towards the concurrency of `other`, and slows down with it.
    #[must_use]
    pub fn sharing_concurrency(self, other: &BlobStore) -> BlobStore {
        BlobStore {
            throttle: other.throttle.clone(),
            ..self
        }
    }

    fn of(opened: address::Opened, limits: Limits) -> BlobStore {
        BlobStore {
            store: opened.store,
            epoch: lakebed_types::Epoch::ORIGINAL,
            multipart: parts::Multipart(opened.multipart),
            paged: opened.paged,
            skips_probe: false,
            defect: Arc::default(),
            check: Arc::default(),
            keeps_attributes: opened.keeps_attributes,
            directory: opened.directory,
            limits,
            throttle: Throttle::new(limits.concurrency),
            budget: Arc::default(),
            outage: Arc::default(),
            unresolved_deletions: Arc::default(),
            metrics: Metrics::default(),
        }
    }

    /// The root directory of a `file://` store.
    pub fn local_directory(&self) -> Option<&std::path::Path> {
        self.directory.as_ref().map(|directory| &*directory.path)
    }

    /// Its counters.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Writes an object, replacing it. Only for names that no other writer uses.
    ///
    /// # Errors
    /// Timeout or failure of the store; repeat it.
    pub async fn put(&self, path: &str, bytes: Bytes) -> Result<(), BlobError> {
        let place = Path::from(path);
        self.run("put", path, || {
            self.write(&place, bytes.clone(), PutOptions::default())
        })
        .await?;
        self.metrics.written.inc_by(bytes.len() as u64);
        Ok(())
    }

    /// One attempt to write an object.
    async fn write(&self, place: &Path, bytes: Bytes, options: PutOptions) -> object_store::Result<()> {
        match &self.directory {
            Some(directory) => {
                let target = directory.path.join(place.as_ref());
                directory::write(directory.root.clone(), target, bytes, options.mode).await
            }
            None => self.store.put_opts(place, bytes.into(), options).await.map(drop),
        }
    }

    /// Reads a whole object.
    ///
    /// # Errors
    /// [`BlobError::NotFound`], timeout or failure of the store.
    pub async fn get(&self, path: &str) -> Result<Bytes, BlobError> {
        let place = Path::from(path);
        let bytes = self
            .run("get", path, || async {
                self.store.get(&place).await?.bytes().await
            })
            .await?;
        self.metrics.read.inc_by(bytes.len() as u64);
        Ok(bytes)
    }

    /// Reads bytes of an object. What lies past its end is not returned; the caller checks the length.
    ///
    /// # Errors
    /// [`BlobError::NotFound`], timeout or failure of the store, also when the range begins past the end.
    pub async fn get_range(&self, path: &str, range: Range<u64>) -> Result<Bytes, BlobError> {
        let place = Path::from(path);
        let bytes = self
            .run("get_range", path, || self.store.get_range(&place, range.clone()))
            .await?;
        self.metrics.read.inc_by(bytes.len() as u64);
        Ok(bytes)
    }

    /// Copies an object inside the store, and verifies the size of the copy. It replaces the target, so use it only for
    /// names under which nothing else is ever written.
    ///
    /// The response alone proves nothing: S3 reports a failure midway with status 200, and Azure may finish a copy later.
    ///
    /// # Errors
    /// [`BlobError::NotFound`], timeout or failure of the store; repeat it.
    pub async fn copy(&self, from: &str, to: &str) -> Result<(), BlobError> {
        let (source, target) = (Path::from(from), Path::from(to));
        let mut operation = Operation::new("copy", to, self.limits.deadline);
        loop {
            // In each round, because encryption may have replaced the source.
            let bytes = self.size(from).await?;
            let bytes = bytes.ok_or_else(|| BlobError::NotFound(self.full_path(from)))?;
            match self.run("copy", from, || self.store.copy(&source, &target)).await {
                // Azure answers 409 while an earlier copy is pending.
                Err(BlobError::Store { source, .. }) if cause::is_conflict(&source) => {}
                Ok(()) => {}
                Err(error) => return Err(error),
            }
            let defect = match self.size(to).await? {
                Some(found) if found == bytes => return Ok(()),
                Some(found) => format!("has {found} bytes instead of {bytes}"),
                None => "is missing".to_owned(),
            };
            let error = object_store::Error::Generic {
                store: "copy",
                source: format!("the store accepted the request, but the copy {defect}").into(),
            };
            self.before_next(&mut operation, to, Attempt::<()>::Unclear(error))
                .await?;
        }
    }

    /// Names of all objects whose path begins with this directory.
    ///
    /// # Errors
    /// Timeout or failure of the store.
    pub async fn list(&self, directory: &str) -> Result<Vec<String>, BlobError> {
        let listed = self.list_objects(directory).await?;
        Ok(listed.into_iter().map(|object| object.path).collect())
    }

    /// All objects whose path begins with this directory, in path order.
    ///
    /// # Errors
    /// Timeout or failure of the store.
    pub async fn list_objects(&self, directory: &str) -> Result<Vec<Listed>, BlobError> {
        self.listing(directory, "", PAGE_OBJECTS).collect().await
    }

    /// Objects of a directory whose paths sort behind `after`, in path order. Where the store can begin there, the others cost
    /// nothing.
    ///
    /// # Errors
    /// Timeout or failure of the store.
    pub async fn list_after(&self, directory: &str, after: &str) -> Result<Vec<Listed>, BlobError> {
        if let Some(store) = &self.directory
            && directory::is_last(store, directory, after)
        {
            return Ok(Vec::new());
        }
        self.listing(directory, after, PAGE_OBJECTS).collect().await
    }

    /// Deletes an object; one that does not exist counts as deleted.
    ///
    /// # Errors
    /// Timeout or failure of the store.
    pub async fn delete(&self, path: &str) -> Result<(), BlobError> {
        self.delete_all(vec![path.to_owned()]).await
    }

    /// Deletes all objects and [partial uploads](PartialUpload) below a directory, page by page, so that an interrupted call keeps its progress.
    ///
    /// # Errors
    /// Timeout or failure of the store: some may be deleted. Repeat it.
    pub async fn delete_below(&self, directory: &str) -> Result<(), BlobError> {
        // First, so that none of them becomes an object after the listing.
        for upload in PartialUpload::list(self, directory).await? {
            upload.abort(self).await?;
        }
        let mut listing = self.listing(directory, "", PAGE_OBJECTS);
        while let Some(page) = listing.next_page().await? {
            self.delete_all(page.into_iter().map(|object| object.path).collect())
                .await?;
        }
        Ok(())
    }

    /// Counts the failed delete requests of this handle and its clones. Each may still take effect, even after a retry has succeeded.
    pub fn unresolved_deletions(&self) -> u64 {
        self.unresolved_deletions.load(Ordering::Relaxed)
    }

    /// Makes attempts until one has a clear answer. Only for what may be done twice.
    async fn run<T, F>(
        &self,
        operation: &'static str,
        path: &str,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, BlobError>
    where
        F: Future<Output = Result<T, object_store::Error>>,
    {
        let mut operation = Operation::new(operation, path, self.limits.deadline);
        loop {
            match self.attempt(&mut operation, attempt()).await {
                Attempt::Done(value) => return Ok(value),
                Attempt::Final(error) => return Err(self.final_error(operation.name, path, error)),
                unclear => self.before_next(&mut operation, path, unclear).await?,
            }
        }
    }

    /// As [`problem`](Self::problem), or else why requests have kept failing lately. Makes no request.
    pub fn failing(&self) -> Option<String> {
        self.problem()
            .or_else(|| self.outage.describe(Instant::now().into_std()))
    }

    /// Waits for a turn. While the store throttles, the wait does not count towards the deadline.
    async fn turn(&self, operation: &mut Operation) -> Option<Turn<'_>> {
        let left = operation.deadline.saturating_duration_since(Instant::now());
        let mut waiting = std::pin::pin!(self.throttle.turn(operation.request));
        loop {
            let turn = tokio::time::timeout_at(operation.deadline, &mut waiting)
                .await
                .ok();
            if self.throttle.is_slowed() {
                operation.deadline = operation.latest.min(Instant::now() + left);
            }
            if turn.is_some() || operation.deadline <= Instant::now() {
                return turn;
            }
        }
    }

    /// One attempt, once it is its turn.
    async fn attempt<T>(
        &self,
        operation: &mut Operation,
        attempt: impl Future<Output = Result<T, object_store::Error>>,
    ) -> Attempt<T> {
        let Some(turn) = self.turn(operation).await else {
            return Attempt::Silent;
        };
        if let Some(tenant) = operation.owner.tenant() {
            metering::count(tenant, operation.owner.timeline(), operation.name);
        }
        let (operation, deadline) = (operation.name, operation.deadline);
        let begin = Instant::now();
        self.outage.waiting().get_or_insert(begin.into_std());
        let until = deadline.min(begin + self.limits.attempt);
        let mut done = tokio::time::timeout_at(until, attempt).await;
        // An object that was read is the right one. Any other result may be due to a directory that is gone.
        let is_read = matches!(done, Ok(Ok(_))) && matches!(operation, "get" | "get_range");
        if let Some(directory) = self.directory.as_ref().filter(|_| done.is_ok() && !is_read) {
            match tokio::time::timeout_at(until, directory.verify()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => done = Ok(Err(error)),
                Err(elapsed) => done = Err(elapsed),
            }
        }
        self.metrics.attempt(operation, begin.elapsed());
        let failure = match &done {
            Ok(Err(error)) if is_fault(error) => Some(cause::summary(error)),
            Ok(_) => None,
            Err(_) => Some("no response".to_owned()),
        };
        match &done {
            _ if failure.is_none() => turn.served(),
            Ok(Err(error)) if cause::is_throttling(error) => turn.throttled(),
            _ => {
                self.unresolved_deletions
                    .fetch_add(u64::from(operation == DELETE), Ordering::Relaxed);
                drop(turn);
            }
        }
        self.outage
            .record(operation, (begin.into_std(), Instant::now().into_std()), failure);
        match done {
            Ok(Ok(value)) => {
                self.budget.earn();
                Attempt::Done(value)
            }
            Ok(Err(error)) if is_final(&error) => Attempt::Final(error),
            Ok(Err(error)) => Attempt::Unclear(error),
            Err(_) => Attempt::Silent,
        }
    }

    /// Waits before the next attempt, or says why there is none.
    async fn before_next<T>(
        &self,
        operation: &mut Operation,
        path: &str,
        attempt: Attempt<T>,
    ) -> Result<(), BlobError> {
        let is_throttled = attempt.is_throttled() && self.throttle.is_serving();
        let number = if is_throttled {
            operation.throttled += 1;
            operation.throttled.min(THROTTLED_STEPS)
        } else {
            operation.failed += 1;
            operation.failed
        };
        let wait = pause(number, rand::random());
        let may = Instant::now() + wait < operation.deadline
            && (is_throttled || number < self.limits.attempts && self.budget.take());
        let operation = operation.name;
        if !may {
            self.metrics.failure(operation);
            return Err(match attempt {
                Attempt::Final(source) | Attempt::Unclear(source) => BlobError::Store {
                    path: self.full_path(path),
                    source,
                },
                Attempt::Done(_) | Attempt::Silent => self.timeout(path),
            });
        }
        if let Attempt::Unclear(error) = &attempt {
            tracing::debug!(operation, path, number, %error, "object storage failed; trying again");
        }
        self.metrics.retry(operation);
        tokio::time::sleep(wait).await;
        Ok(())
    }

    fn timeout(&self, path: &str) -> BlobError {
        BlobError::Timeout {
            path: self.full_path(path),
            within: self.limits.deadline,
        }
    }

    fn final_error(&self, operation: &'static str, path: &str, source: object_store::Error) -> BlobError {
        let path = self.full_path(path);
        if cause::is_missing_object(&source) {
            return BlobError::NotFound(path);
        }
        // Only `put_if_absent` can tell that another writer won: stores respond with 409 for many other reasons.
        if !cause::is_conflict(&source) {
            self.metrics.failure(operation);
        }
        BlobError::Store { path, source }
    }
}

/// Whether another attempt would get the same answer. All else may be a store that is overloaded or out of reach.
fn is_final(error: &object_store::Error) -> bool {
    use object_store::Error;
    matches!(
        error,
        Error::NotFound { .. }
            | Error::AlreadyExists { .. }
            | Error::InvalidPath { .. }
            | Error::NotSupported { .. }
            | Error::NotImplemented { .. }
            | Error::Precondition { .. }
            | Error::NotModified { .. }
            | Error::PermissionDenied { .. }
            | Error::Unauthenticated { .. }
            | Error::UnknownConfigurationKey { .. }
    ) || cause::is_permanent(error)
}

#[cfg(test)]
mod cloud_tests;
#[cfg(test)]
mod probe_tests;
#[cfg(test)]
mod tests;
