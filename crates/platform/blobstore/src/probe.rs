//! Checks a cloud store when a node starts: that it accepts the node's requests, and that it has the two guarantees that
//! fencing relies on, conditional writes and list-after-write.
//!
//! Some S3-compatible servers accept `If-None-Match` and ignore it. A probe can prove that a guarantee is missing, but not
//! that it always holds. A check is repeated only until it succeeds, so a working store gets no periodic requests.

use std::pin::pin;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use crate::{BlobError, BlobStore, cause, is_fault};

/// Set to 1 to use a store without probing it.
pub(crate) const SKIP_VARIABLE: &str = "LAKEBED_SKIP_STORE_PROBE";
/// `lakebed scrub` ignores objects here, so a probe that a crash left behind is harmless.
const DIRECTORY: &str = "scrub";
/// A node must be able to start while the store is unavailable.
const STARTUP_WAIT: Duration = Duration::from_secs(3);
/// The delay after a failed check doubles from the first to the longest.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LONGEST_RETRY: Duration = Duration::from_secs(16);

/// State of the check at startup.
#[derive(Debug, Default)]
pub(crate) enum Check {
    #[default]
    Pending,
    Failing(String),
    Passed,
}

/// What a node needs from the store.
#[derive(Clone, Copy)]
enum Need {
    Access,
    Guarantees,
}

fn probe_path() -> String {
    format!("{DIRECTORY}/probe-{:032x}", rand::random::<u128>())
}

/// The cause and its remedy. A known cause omits the probe's random name, so that its text does not change.
fn describe(error: &BlobError) -> String {
    match error {
        BlobError::Store { source, .. } => match cause::advice(source) {
            Some(advice) => format!("object storage check failed: {advice}"),
            None => format!("object storage check failed: {error}"),
        },
        BlobError::Timeout { .. } => NO_RESPONSE.to_owned(),
        _ => error.to_string(),
    }
}

const NO_RESPONSE: &str =
    "object storage does not respond; check the store address, the network and any proxy";

impl BlobStore {
    /// Writes, lists and deletes one small object. Directories need no probe.
    ///
    /// # Errors
    /// [`BlobError::Unsuitable`], which every later [`BlobStore::put_if_absent`] returns too; timeout or failure of the store.
    pub async fn probe(&self) -> Result<(), BlobError> {
        if !self.needs_probe() {
            return Ok(());
        }
        let path = probe_path();
        self.put_if_absent(&path, Bytes::from_static(b"first")).await?;
        let defect = self.find_defect(&path).await;
        let deleted = self.delete(&path).await;
        match defect? {
            Some(defect) => Err(BlobError::Unsuitable(self.defect.get_or_init(|| defect))),
            None => deleted,
        }
    }

    async fn find_defect(&self, path: &str) -> Result<Option<&'static str>, BlobError> {
        if !self.list(DIRECTORY).await?.iter().any(|listed| listed == path) {
            return Ok(Some("does not list an object immediately after it is written"));
        }
        match self.put_if_absent(path, Bytes::from_static(b"second")).await {
            Ok(()) => Ok(Some("ignores conditional writes (If-None-Match)")),
            Err(BlobError::Exists(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn needs_probe(&self) -> bool {
        self.paged.is_some() && !self.skips_probe
    }

    async fn probe_access(&self) -> Result<(), BlobError> {
        let path = probe_path();
        self.put(&path, Bytes::from_static(b"access")).await?;
        let listed = self.list(DIRECTORY).await;
        listed.and(self.delete(&path).await)
    }

    /// Probes the store when a node starts. Without a prompt verdict, the probe continues in the background, and
    /// [`BlobStore::problem`] says why.
    ///
    /// # Errors
    /// [`BlobError::Unsuitable`].
    pub async fn probe_at_startup(&self) -> Result<(), BlobError> {
        let store = self.clone();
        let probing = tokio::spawn(async move { store.probe_until_verdict(Need::Guarantees).await });
        match tokio::time::timeout(STARTUP_WAIT, probing).await {
            Ok(Ok(verdict)) => verdict,
            Ok(Err(_)) => Ok(()),
            Err(_) => {
                self.note_no_response();
                Ok(())
            }
        }
    }

    /// For a node that does not rely on the guarantees: checks only that it may write, list and delete. Returns at once;
    /// see [`BlobStore::problem`].
    pub fn probe_access_in_background(&self) {
        if self.needs_probe() {
            let store = self.clone();
            tokio::spawn(async move { store.probe_until_verdict(Need::Access).await });
        }
    }

    /// Why the check at startup has not succeeded yet, with the likely cause and its remedy. Makes no request.
    pub fn problem(&self) -> Option<String> {
        match &*self.check() {
            Check::Failing(problem) => Some(problem.clone()),
            Check::Pending | Check::Passed => None,
        }
    }

    /// Whether a request was sent at least this long ago, and none has succeeded since.
    pub fn is_silent(&self, time: Duration) -> bool {
        self.outage.waiting().is_some_and(|since| since.elapsed() >= time)
    }

    /// Sends one read, which does not wait for the other requests.
    ///
    /// # Errors
    /// The cause of its failure.
    pub async fn ping(&self) -> Result<(), String> {
        let path = probe_path().into();
        match tokio::time::timeout(
            self.limits.attempt,
            self.store.get_opts(&path, Default::default()),
        )
        .await
        {
            Ok(Err(error)) if is_fault(&error) => {
                Err(cause::advice(&error).map_or_else(|| error.to_string(), str::to_owned))
            }
            Ok(_) => {
                *self.outage.waiting() = None;
                Ok(())
            }
            Err(_) => Err(NO_RESPONSE.to_owned()),
        }
    }

    fn check(&self) -> MutexGuard<'_, Check> {
        self.check.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note_no_response(&self) {
        let mut check = self.check();
        if matches!(*check, Check::Pending) {
            *check = Check::Failing(NO_RESPONSE.to_owned());
        }
    }

    async fn probe_until_verdict(&self, need: Need) -> Result<(), BlobError> {
        let mut delay = FIRST_RETRY;
        loop {
            let mut attempt = pin!(async {
                match need {
                    Need::Access => self.probe_access().await,
                    Need::Guarantees => self.probe().await,
                }
            });
            let result = match tokio::time::timeout(STARTUP_WAIT, &mut attempt).await {
                Ok(result) => result,
                Err(_) => {
                    self.note_no_response();
                    attempt.await
                }
            };
            let Err(error) = result else {
                if matches!(
                    std::mem::replace(&mut *self.check(), Check::Passed),
                    Check::Failing(_)
                ) {
                    tracing::info!("object storage check succeeded");
                }
                return Ok(());
            };
            tracing::error!(%error, "object storage check failed");
            *self.check() = Check::Failing(describe(&error));
            if matches!(error, BlobError::Unsuitable(_)) {
                return Err(error);
            }
            tokio::time::sleep(delay).await;
            delay = LONGEST_RETRY.min(delay * 2);
        }
    }
}
