//! The process that does a physical feed's work for an agent, so that it can write with a token for one timeline.
//!
//! It reads one job from standard input, reports on standard output, and ends when its input is closed.

mod steps;
mod stream;
mod survey;

use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use lakebed_admin::telemetry::{self, LogFormat};
use lakebed_control_client::Branch;
use lakebed_control_client::bootstrap::{BootstrapError, ImportSource, ImportTarget};
pub use lakebed_feed_job::PROGRAM_NAME;
use lakebed_feed_job::{Job, JobStatus};
use lakebed_pgwire::Hosts;
use lakebed_proto::convert;
use lakebed_proto::v1::{self, FeedStep, FeedTask};
use lakebed_transport::Security;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, oneshot, watch};

use crate::backup::RunningServer;
use crate::progress::{Phase, Progress};
use crate::slot;
use crate::source::Source;
use crate::writer::Writer;

const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// Until a new copy is consistent, for which its user waits.
const FIRST_REPORT_INTERVAL: Duration = Duration::from_millis(20);

/// Runs the job on standard input.
///
/// # Errors
/// The job is malformed, or the agent is gone. Other failures are reported to the agent.
pub fn main() -> anyhow::Result<()> {
    telemetry::init(LogFormat::Text, "info")?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let result = runtime.block_on(serve());
    // A name lookup must not delay the exit.
    runtime.shutdown_background();
    result
}

async fn serve() -> anyhow::Result<()> {
    let mut input = pipe::Receiver::from_owned_fd(std::io::stdin().as_fd().try_clone_to_owned()?)?;
    let mut output = pipe::Sender::from_owned_fd(std::io::stdout().as_fd().try_clone_to_owned()?)?;
    let job: Job = lakebed_feed_job::receive(&mut input).await?;
    let (status, progress) = (watch::Sender::default(), Arc::new(Progress::default()));
    let (mut changes, mut writer) = (status.subscribe(), None);
    let (confirmations, confirmed) = watch::channel(0);
    let work = async {
        let done = async {
            let (guard, requests) = mpsc::channel(1);
            let worker = Worker::new(job, status, progress.clone(), slot::Guard(guard))?;
            let status = worker.status.clone();
            tokio::select! {
                result = worker.run(&mut writer) => result,
                () = confirm_epoch(requests, status, confirmed) => Ok(()),
            }
        };
        if let Err(error) = done.await {
            progress.trouble(format!("{error:#}"));
        }
        Ok(())
    };
    let report = async {
        loop {
            let is_new =
                progress.committed.load(Ordering::Relaxed) < progress.consistent.load(Ordering::Relaxed);
            let interval = if is_new {
                FIRST_REPORT_INTERVAL
            } else {
                REPORT_INTERVAL
            };
            let changed = tokio::time::timeout(interval, changes.changed()).await;
            let status = with_progress(changes.borrow_and_update().clone(), &progress);
            lakebed_feed_job::send(&mut output, &status).await?;
            if matches!(changed, Ok(Err(_))) {
                return anyhow::Ok(());
            }
        }
    };
    let listen = async {
        while let Ok(number) = input.read_u64().await {
            confirmations.send_replace(number);
        }
    };
    let result = tokio::select! {
        result = futures::future::try_join(work, report) => result.map(drop),
        () = listen => Ok(()),
    };
    if let Some(writer) = writer {
        writer.resign().await;
    }
    result
}

/// Passes the requests of a [`slot::Guard`] to the agent.
async fn confirm_epoch(
    mut requests: mpsc::Receiver<oneshot::Sender<()>>,
    status: watch::Sender<JobStatus>,
    mut confirmed: watch::Receiver<u64>,
) {
    while let Some(reply) = requests.recv().await {
        status.send_modify(|status| status.epoch_checks += 1);
        let asked = status.borrow().epoch_checks;
        if let Ok(Ok(_)) =
            tokio::time::timeout(slot::LOCK_TIMEOUT, confirmed.wait_for(|number| *number == asked)).await
        {
            let _ = reply.send(());
        }
    }
}

fn with_progress(mut status: JobStatus, progress: &Progress) -> JobStatus {
    let shown = status
        .report
        .get_or_insert_default()
        .progress
        .get_or_insert_default();
    let load = |number: &AtomicU64| number.load(Ordering::Relaxed);
    let (phase, trouble, contact) = progress.condition();
    (shown.copied_bytes, shown.total_bytes) = (load(&progress.backup_done), load(&progress.backup_total));
    (shown.source_lsn, shown.committed_lsn) = (load(&progress.server_end), load(&progress.committed));
    if phase == Phase::Streaming {
        shown.retained_bytes = shown.source_lsn.saturating_sub(shown.committed_lsn);
    }
    shown.contact_age_ms = contact.and_then(|at| at.elapsed().as_millis().try_into().ok());
    shown.error = trouble.unwrap_or_default();
    if shown.activity.is_empty() {
        shown.activity = phase.name().replace('_', " ");
    }
    status.schema_lsn = load(&progress.schema);
    status
}

/// A job, and where its results go.
struct Worker {
    job: Job,
    feed: v1::Feed,
    options: v1::FollowerOptions,
    source: Source,
    guard: slot::Guard,
    /// Its `application_name`.
    name: String,
    status: watch::Sender<JobStatus>,
    progress: Arc<Progress>,
}

impl Worker {
    fn new(
        job: Job,
        status: watch::Sender<JobStatus>,
        progress: Arc<Progress>,
        guard: slot::Guard,
    ) -> anyhow::Result<Worker> {
        if !job.credentials.is_empty() {
            Security::client(Path::new(&job.credentials), None)?.install();
        }
        let feed = job
            .request
            .clone()
            .and_then(|request| request.feed)
            .context("the job has no feed")?;
        let source = feed.source.clone().unwrap_or_default();
        let hosts = Hosts::resolve(&source.url, |variable| match variable {
            "PGPASSWORD" => Some(source.password.clone()),
            "PGSSLROOTCERT" => Some(job.root_certificate.clone()),
            _ => None,
        })?;
        let name = hosts.targets()[0].options.application_name.clone();
        Ok(Worker {
            name: name.unwrap_or_else(|| "lakebed".to_owned()),
            source: hosts.into(),
            guard,
            options: feed.options.clone().unwrap_or_default(),
            job,
            feed,
            status,
            progress,
        })
    }

    async fn run(self, writer: &mut Option<Writer>) -> anyhow::Result<()> {
        let request = self.job.request.clone().unwrap_or_default();
        match (request.step(), self.feed.task()) {
            (FeedStep::Unspecified, FeedTask::Copy) => self.copy().await,
            (FeedStep::Unspecified, FeedTask::Follow) => stream::run(&self, writer).await,
            (FeedStep::Unspecified, FeedTask::Watch) => survey::watch_old_source(&self).await,
            _ => {
                let response = steps::run(&self, &request).await?;
                self.status.send_modify(|status| status.response = Some(response));
                Ok(())
            }
        }
    }

    fn branch_info(&self) -> anyhow::Result<&v1::BranchInfo> {
        self.feed.branch.as_ref().context("the feed has no branch")
    }

    fn branch(&self) -> anyhow::Result<Branch> {
        Ok(Branch::from_wire(self.branch_info()?)?)
    }

    fn report(&self, change: impl FnOnce(&mut v1::FeedReport)) {
        self.status
            .send_modify(|status| change(status.report.get_or_insert_default()));
    }

    fn show(&self, change: impl FnOnce(&mut v1::FeedProgress)) {
        self.report(|report| change(report.progress.get_or_insert_default()));
    }

    async fn copy(&self) -> anyhow::Result<()> {
        let branch = self.branch_info()?;
        let (tenant, timeline) = convert::timeline(branch.timeline.as_ref())?;
        let target = ImportTarget {
            tenant,
            timeline: timeline.0.to_vec().into(),
            shards: branch.shards.clone(),
        };
        let server = RunningServer {
            source: self.source.clone(),
            name: self.name.clone(),
            slot: self.options.slot.clone(),
            rate_kib: Some(self.options.max_rate_kib).filter(|rate| *rate > 0),
            guard: Some(self.guard.clone()),
            config: None,
            created_slot: Arc::default(),
            progress: self.progress.clone(),
        };
        // An earlier slot is invalidated, or retains WAL that this copy does not need.
        let (mut connection, ..) = self.source.primary(&self.name).await?;
        slot::remove(&mut connection, &server.slot).await?;
        connection.close().await;
        let imported = tokio::select! {
            imported = server.import(&target) => imported,
            never = survey::during_copy(self) => match never {},
        };
        if imported.is_err() {
            server.drop_slot().await;
        }
        match imported {
            Ok(imported) => self.status.send_modify(|status| status.imported = Some(imported)),
            Err(BootstrapError::Source {
                reason,
                hopeless: true,
            }) => self.report(|report| report.broken = reason),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}
