//! The process that does one job of a physical feed. The source's password reaches it through a pipe.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, anyhow};
use lakebed_feed_job::{Job, JobStatus, PROGRAM_NAME, receive, send};
use lakebed_proto::v1::{self, FeedStep, FeedTask};
use lakebed_transport::Security;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::directory::Directory;
use crate::binaries;
use crate::endpoints::Agent;

/// A worker that reports nothing for this long is replaced.
const SILENCE: Duration = Duration::from_secs(60);
/// How long it may take to tell the safekeepers its last commit LSN.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_LOG_BYTES: u64 = 16 << 20;
const TOKEN_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a worker until it exits or `stop` is cancelled, and returns its last status. Dropping the future kills it.
pub(super) async fn run(
    agent: &Agent,
    request: v1::FeedStepRequest,
    stop: &CancellationToken,
    mut observe: impl FnMut(&JobStatus),
) -> anyhow::Result<JobStatus> {
    let directory = Directory::create(agent)?;
    let feed = request.feed.as_ref().context("the job has no feed")?;
    let reference = super::reference(feed);
    // The agent's certificate allows an import, but no access to WAL.
    let needs_token = matches!(
        (request.step(), feed.task()),
        (FeedStep::Unspecified, FeedTask::Follow) | (FeedStep::FindEnd | FeedStep::CheckPromotion, _)
    );
    let mut job = Job::default();
    job.controllers.clone_from(&agent.feeds.controllers);
    if let Some(security) = Security::for_connecting() {
        job.credentials = security.directory().display().to_string();
        if needs_token {
            directory.renew_token(agent, reference).await?;
            job.credentials = directory.path().display().to_string();
        }
    }
    if let Some(source) = feed
        .source
        .as_ref()
        .filter(|source| !source.root_certificate.is_empty())
    {
        job.root_certificate = directory.path().join("source.crt").display().to_string();
        std::fs::write(&job.root_certificate, &source.root_certificate)?;
    }
    job.installations = binaries::preferred(&agent.computes.common)
        .map(|path| path.display().to_string())
        .collect();
    (job.uid, job.gid) = agent.computes.shared_owner.unzip();
    job.request = Some(request);

    let mut command = Command::new("/proc/self/exe");
    command
        .arg0(PROGRAM_NAME)
        .process_group(0)
        .kill_on_drop(true)
        .env_remove(crate::layout::PASSWORD_VARIABLE);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(log(agent)?)
        .spawn()
        .context("cannot start the feed's process")?;
    let (mut input, mut output) = child.stdin.take().zip(child.stdout.take()).context("no pipes")?;
    let mut last = JobStatus::default();
    let (checks, mut asked) = watch::channel(0);
    let orders = async {
        send(&mut input, &job).await?;
        let mut answered = 0;
        loop {
            answered = *asked.wait_for(|number| *number > answered).await?;
            if agent.feeds.check_epoch(reference).await.is_ok() {
                // A worker that has exited meanwhile says why in its status.
                let _ = input.write_u64(answered).await;
            }
        }
    };
    let statuses = async {
        while let Ok(status) = tokio::time::timeout(SILENCE, receive(&mut output))
            .await
            .context("the feed's process hangs")?
        {
            observe(&status);
            checks.send_replace(status.epoch_checks);
            last = status;
        }
        anyhow::Ok(())
    };
    let renew = async {
        loop {
            tokio::time::sleep(TOKEN_INTERVAL).await;
            // The old token outlasts an outage of the controllers.
            let _ = directory.renew_token(agent, reference).await;
        }
    };
    tokio::select! {
        result = statuses => result?,
        failure = orders => return failure,
        () = renew, if needs_token => {}
        () = stop.cancelled() => {}
    }
    drop(input);
    if tokio::time::timeout(EXIT_TIMEOUT, child.wait()).await.is_err() {
        child.kill().await?;
    }
    Ok(last)
}

/// The log that all workers share, since the agent's own may be a terminal.
fn log(agent: &Agent) -> anyhow::Result<std::fs::File> {
    let path = agent.computes.common.logs.join("feeds.log");
    if path.metadata().is_ok_and(|file| file.len() > MAX_LOG_BYTES) {
        let _ = std::fs::rename(&path, path.with_extension("log.1"));
    }
    let file = std::fs::File::options().create(true).append(true).open(&path);
    file.with_context(|| format!("cannot open {}", path.display()))
}

/// Why a worker ended without a result.
pub(super) fn failure(last: &JobStatus) -> anyhow::Error {
    match last.report.as_ref().and_then(|report| report.progress.as_ref()) {
        Some(progress) if !progress.error.is_empty() => anyhow!("{}", progress.error),
        _ => anyhow!("the feed's process has died; see the agent's feeds.log"),
    }
}
