//! How a lake job is going, from its worker's report and the state.

use std::time::Duration;

use lakebed_lake_spec::{State as JobState, Status as JobStatus, TableStatus};
use lakebed_placement::lake::{CopyEntry, CopyState, Halt, Job, MAX_SUMMARY_BYTES};
use lakebed_placement::{Name, State};

use crate::workers::Workers;

/// A job of this age would have been assigned if a worker had room.
const ASSIGNMENT_MICROS: i64 = 2_000_000;
const NO_WORKER: &str =
    "no worker reports this job; start one with `lakebed lake serve`, or use `lakebed up --lake`";
const NO_ROOM: &str = "no worker reports this job, because none has room; start another, or raise `max_jobs`";

/// How a job is going.
#[non_exhaustive]
pub struct Progress {
    /// The last report, corrected by what the controllers know.
    pub status: JobStatus,
    /// Its worker, if that is alive and the job is to run.
    pub worker: Option<Name>,
    /// None unless that worker has reported the present run.
    pub report_age: Option<Duration>,
    /// It is to run, and is known to have no worker.
    pub lacks_worker: bool,
}

/// What a copy contains and omits, if its worker has reported to this leader that the present run is complete.
pub fn summary(workers: &Workers, job: &Job) -> Option<Vec<CopyEntry>> {
    let report = workers.reports.get(&job.id)?;
    let entries = report.status.tables.iter().map(|table| CopyEntry {
        name: table.name.clone(),
        rows: table.rows,
        notice: table.notice.clone(),
    });
    let warning = workers.source_warning(job.claim()).cloned().flatten();
    let source = warning.map(|warning| CopyEntry {
        name: "the source".to_owned(),
        rows: None,
        notice: Some(warning),
    });
    let entries = source.into_iter().chain(entries);
    (report.generation == job.generation && report.status.state == JobState::Done)
        .then(|| CopyEntry::fit(entries.collect(), MAX_SUMMARY_BYTES))
}

/// The progress of a job.
pub fn progress(workers: &Workers, state: &State, job: &Job, unix_micros: i64) -> Progress {
    let is_overdue = unix_micros.saturating_sub(job.created_unix_micros) > ASSIGNMENT_MICROS;
    let halt = state.halt(job);
    let is_awaited = job
        .worker
        .as_ref()
        .is_some_and(|name| workers.peers.is_awaited(name));
    let worker = job
        .worker
        .clone()
        .filter(|name| halt.is_none() && workers.is_alive(name));
    let lacks_worker = halt.is_none() && worker.is_none() && !is_awaited;
    let report = workers.reports.get(&job.id);
    let current = report.filter(|report| worker.is_some() && report.generation == job.generation);
    let mut status = report.map(|report| report.status.clone()).unwrap_or_default();
    status.refreshed = job.refreshed.max(status.refreshed.min(job.refreshes));
    let report_age = current.map(|report| workers.peers.now() - report.at);
    if current.is_some() {
        // Only its publication completes a copy.
        if status.state == JobState::Done {
            status.state = JobState::Copying;
        }
        let stopped = status.failed_tables().next().map(|table| {
            format!(
                "table {}: {}",
                table.name,
                table.error.as_deref().unwrap_or("stopped")
            )
        });
        status.error = match (status.error, stopped) {
            (Some(own), Some(stopped)) => Some(format!("{own}; {stopped}")),
            (own, stopped) => own.or(stopped),
        };
    } else {
        let (shown, error) = match (halt, &job.copy) {
            (_, CopyState::Done(_)) => (JobState::Done, None),
            (_, CopyState::Failed(reason)) => (JobState::Failed, Some(reason.as_str())),
            (Some(Halt::BranchDeleted), _) => (
                JobState::Paused,
                Some(
                    "its branch or tenant is deleted; the job resumes if that is undeleted, and is removed when it is purged",
                ),
            ),
            (Some(Halt::NoEndpoint), _) => (
                JobState::Failed,
                Some("its branch has no primary endpoint; add one with `lakebed endpoint create`"),
            ),
            (Some(Halt::Paused | Halt::Ended), _) => (JobState::Paused, None),
            (None, _) if !lacks_worker => (JobState::Pending, None),
            (None, _) if !workers.any_alive() => (JobState::Pending, Some(NO_WORKER)),
            (None, _) => (JobState::Pending, Some(NO_ROOM).filter(|_| is_overdue)),
        };
        (status.state, status.error) = (shown, error.map(str::to_owned));
        (status.lag_bytes, status.lag_ms) = (None, None);
        // Only a complete copy has a summary. What an interrupted one had written is purged.
        if job.is_copy() {
            let tables = job.summary.iter().map(|entry| TableStatus {
                name: entry.name.clone(),
                rows: entry.rows,
                notice: entry.notice.clone(),
                ..TableStatus::default()
            });
            status.tables = tables.collect();
        }
        let running = status
            .tables
            .iter_mut()
            .filter(|table| table.state != JobState::Failed);
        running.for_each(|table| table.state = shown);
    }
    Progress {
        status,
        worker,
        report_age,
        lacks_worker,
    }
}
