//! One start of a compute.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lakebed_pghost::installed;
use lakebed_pghost::programs::version_of;
use lakebed_proto::reason::{Failure, Reason};
use lakebed_proto::v1::{self, ComputeState};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::exit::Exit;
use super::{Access, Common, Key, Wanted};
use crate::cgroup::Cgroup;
use crate::lock;

#[derive(Debug)]
pub(crate) struct Process {
    pub key: Key,
    pub port: u16,
    pub directory: PathBuf,
    pub access: Access,
    pub cgroup: Cgroup,
    pub exit: Exit,
    /// Those of its endpoint when it started.
    pub options: v1::EndpointOptions,
    pub size: crate::size::Size,
    /// Cancelled once it has exited.
    pub ended: CancellationToken,
    pub(super) timeline: Option<v1::TimelineRef>,
    pub(super) pg_bin: Option<PathBuf>,
    /// The request named `pg_bin`, so the binaries of no other version may stand in.
    pub(super) is_pg_bin_wanted: bool,
    pub(super) info: Mutex<v1::ComputeInfo>,
    pub(super) reason: Mutex<Reason>,
    pub(super) pinned: AtomicBool,
    pub(super) stop: CancellationToken,
}

impl Process {
    pub fn info(&self) -> v1::ComputeInfo {
        lock(&self.info).clone()
    }

    pub fn add_notice(&self, notice: String) {
        lock(&self.info).notices.push(notice);
    }

    /// The timeline whose kept files it may take and leave. A replica must not be able to supply a primary's.
    pub(super) fn kept_timeline(&self) -> Option<super::kept::Timeline> {
        let timeline = lakebed_proto::convert::timeline(self.timeline.as_ref()).ok();
        timeline.filter(|_| matches!(self.key, Key::Branch(_)))
    }

    /// Why it has failed.
    pub fn reason(&self) -> Reason {
        *lock(&self.reason)
    }

    /// The status and body of a response of its admin service.
    pub async fn admin_get(
        &self,
        path: &str,
        timeout: Duration,
    ) -> anyhow::Result<(reqwest::StatusCode, Vec<u8>)> {
        self.access
            .admin_request(&self.info().admin, path, None, timeout)
            .await
    }

    /// A list of notices in the compute's current status. Empty if it does not respond in time.
    pub async fn read_notices(&self, field: &str, timeout: Duration) -> Vec<String> {
        let (_, body) = self.admin_get("/v1/status", timeout).await.unwrap_or_default();
        let status: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        serde_json::from_value(status[field].clone()).unwrap_or_default()
    }

    /// Whether it was started by hand, so that it runs until it is stopped by hand.
    pub fn is_pinned(&self) -> bool {
        self.pinned.load(Ordering::Relaxed)
    }

    pub fn pin(&self) {
        self.pinned.store(true, Ordering::Relaxed);
    }

    /// Whether it was told to stop.
    pub fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Waits until it is told to stop.
    pub async fn stopping(&self) {
        self.stop.cancelled().await;
    }

    /// The binaries that its successor would use. Blocks.
    pub(crate) fn next_binaries(
        &self,
        common: &Common,
        version: lakebed_types::PgVersion,
    ) -> Option<PathBuf> {
        match self.is_pg_bin_wanted {
            true => self.pg_bin.clone(),
            false => crate::binaries::find(common, self.pg_bin.clone(), version),
        }
    }

    /// What starts its like again.
    pub fn wanted(&self) -> Wanted {
        Wanted {
            port: 0,
            pg_bin: self.pg_bin.clone().filter(|_| self.is_pg_bin_wanted),
            read_only: self.info().read_only,
        }
    }

    /// Refuses a request by hand that this running compute does not satisfy.
    pub(super) fn check(&self, wanted: &Wanted) -> Result<(), Status> {
        let info = self.info();
        // Binaries that the compute found itself are the installed ones of their version.
        let running = |wanted: &Path| {
            self.pg_bin
                .clone()
                .or_else(|| installed::of_version(version_of(wanted).ok()?))
        };
        let how = if wanted.port != 0 && wanted.port != self.port {
            format!("on port {}", self.port)
        } else if let Some(other) = wanted
            .pg_bin
            .as_ref()
            .filter(|wanted| running(wanted).as_ref() != Some(wanted))
        {
            format!("with other binaries than those in {}", other.display())
        } else if wanted.read_only != info.read_only {
            if info.read_only { "read-only" } else { "read-write" }.to_owned()
        } else {
            return Ok(());
        };
        Err(Status::failed_precondition(format!(
            "the compute of branch {} is already running {how}: stop it first",
            info.branch
        )))
    }

    pub(super) fn finish(&self, failure: Option<Failure>) {
        let mut info = lock(&self.info);
        info.set_state(if failure.is_some() {
            ComputeState::Failed
        } else {
            ComputeState::Stopped
        });
        (*lock(&self.reason), info.message) = failure
            .map(|failure| (failure.reason, failure.message))
            .unwrap_or_default();
        (info.connection, info.admin, info.notices) = Default::default();
        self.cgroup.remove();
        self.ended.cancel();
    }
}
