//! Decides when to poll the lake, and when to wake Postgres.
//!
//! Failures are retried here and not by the worker, because a new run would have to wake Postgres to learn what it holds.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use lakebed_lake_job::{Compute, Job, Session};
use lakebed_lake_spec::{Options, State, SyncMode, SyncSpec, TableStatus};
use tokio::time::Instant;
use tokio_postgres::error::SqlState;

use crate::audit::Audit;
use crate::error::{describe, has_code, is_permanent};
use crate::refresh::{self, Refreshed};
use crate::slots::Slots;
use crate::source::{Head, Revision, Source};
use crate::{registry, schema};

/// How often the compute's state is read.
const TICK: Duration = Duration::from_secs(1);
const NOTICE_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_POLL_BACKOFF: Duration = Duration::from_secs(60);
/// A refresh that failed is tried this often in the first minute, and then so rarely that the endpoint can suspend.
const QUICK_ATTEMPTS: u32 = 6;
const SLOW_RETRY: Duration = Duration::from_secs(3600);

/// Keeps a synced table up to date until the future is dropped. Needs a multi-threaded runtime.
///
/// # Errors
/// The specification is invalid. Other failures are reported in the job's status.
pub async fn run(job: Job, spec: SyncSpec) -> anyhow::Result<()> {
    run_with(job, spec, Options::default()).await
}

/// As [`run`], with options.
///
/// # Errors
/// The specification or an option is invalid.
pub async fn run_with(job: Job, spec: SyncSpec, options: Options) -> anyhow::Result<()> {
    run_sharing(job, spec, options, &Slots::new(1)).await
}

/// As [`run_with`]. It takes turns with the other users of `slots`.
///
/// # Errors
/// As [`run_with`].
pub async fn run_sharing(job: Job, spec: SyncSpec, options: Options, slots: &Slots) -> anyhow::Result<()> {
    schema::check_name("schema", &spec.table.schema)?;
    schema::check_name("table", &spec.table.name)?;
    ensure!(
        spec.mode == SyncMode::Snapshot || !spec.primary_key.is_empty(),
        "triggered and continuous modes need a primary key"
    );
    job.status.send_modify(|status| {
        status.tables = vec![TableStatus {
            name: spec.table.to_string(),
            ..TableStatus::default()
        }];
    });
    let mut follower = Follower {
        job: &job,
        spec: &spec,
        slots,
        source: Source::new(&job, &spec, &options)?,
        served: job.status.borrow().refreshed,
        held: None,
        is_missing: false,
        is_slow: false,
        failure: None,
        failures: 0,
        behind_since: None,
        notices: Vec::new(),
        audit: Audit::default(),
    };
    let poll_interval = Duration::from_millis(spec.poll_interval_ms.max(1));
    let mut refreshes = job.refreshes.clone();
    let (mut seen, mut next_poll) = (None, Instant::now());
    loop {
        let now = (*refreshes.borrow_and_update(), job.postgres.compute());
        if seen.as_ref() != Some(&now) || Instant::now() >= next_poll {
            Box::pin(follower.step(now.0, &now.1)).await;
            let backoff = backoff(follower.failures).min(MAX_POLL_BACKOFF);
            next_poll = Instant::now()
                + if follower.failures > 0 {
                    backoff.min(poll_interval)
                } else {
                    poll_interval
                };
            seen = Some(now);
        }
        if follower.audit.is_due()
            && let Some(permit) = slots.try_audit()
        {
            let head = follower.poll().await.ok();
            follower.audit.start(permit, head, job.memory_bytes);
        }
        if follower.audit.poll() {
            job.status.send_modify(|status| {
                status
                    .tables
                    .iter_mut()
                    .for_each(|table| table.notice = follower.notice())
            });
        }
        let wake = next_poll.min(Instant::now() + TICK);
        if let Ok(Err(_)) = tokio::time::timeout_at(wake, refreshes.changed()).await {
            tokio::time::sleep_until(wake).await;
        }
    }
}

/// Makes the job's table an ordinary table, with its rows. Idempotent.
///
/// # Errors
/// Postgres cannot be reached, or other transactions use the table for a minute.
pub async fn remove(job: Job, spec: SyncSpec) -> anyhow::Result<()> {
    let released = match Session::open(job.postgres.as_ref(), &spec.database).await {
        Ok(session) => refresh::release(&session.client, &job).await,
        Err(error) if has_code(&error, &SqlState::INVALID_CATALOG_NAME) => Ok(()),
        Err(error) => Err(error),
    };
    released.map_err(|error| anyhow!(describe(&error)))
}

async fn report_lag(job: &Job, behind_since: Option<Instant>) -> Infallible {
    loop {
        tokio::time::sleep(TICK).await;
        job.status
            .send_modify(|status| status.lag_ms = lag_ms(behind_since));
    }
}

fn lag_ms(behind_since: Option<Instant>) -> Option<u64> {
    behind_since.map(|since| since.elapsed().as_millis() as u64)
}

fn backoff(failures: u32) -> Duration {
    Duration::from_secs(1 << failures.saturating_sub(1).min(16))
}

/// What a visit to Postgres depends on. Any change is a reason to try again at once.
#[derive(PartialEq)]
struct Attempt {
    timeline: String,
    requests: u64,
    /// None if the visit only reads which version the table holds.
    revision: Option<Revision>,
}

struct Failure {
    attempt: Attempt,
    message: String,
    count: u32,
    /// None if it is permanent.
    retry_at: Option<Instant>,
    /// The start of the compute that it happened on.
    start: u64,
}

struct Follower<'a> {
    job: &'a Job,
    spec: &'a SyncSpec,
    slots: &'a Slots,
    source: Source<'a>,
    /// The last request for which a refresh succeeded.
    served: u64,
    /// A timeline, and the revision that the table has there.
    held: Option<(String, Revision)>,
    /// Whether the table is known not to exist.
    is_missing: bool,
    /// Whether the last poll of the source was slow.
    is_slow: bool,
    /// Of the last visit to Postgres.
    failure: Option<Failure>,
    /// Consecutive steps that did not succeed.
    failures: u32,
    behind_since: Option<Instant>,
    /// Of the last visit that succeeded.
    notices: Vec<String>,
    audit: Audit,
}

impl Follower<'_> {
    async fn poll(&mut self) -> anyhow::Result<Head> {
        self.slots
            .poll(&mut self.is_slow, Box::pin(self.source.head()))
            .await
    }

    async fn step(&mut self, requests: u64, compute: &Compute) {
        let is_requested = requests > self.served;
        let is_continuous = self.spec.mode == SyncMode::Continuous;
        let attempt = |revision: Option<Revision>| Attempt {
            timeline: compute.timeline.clone(),
            requests,
            revision,
        };
        if !is_continuous && !is_requested && !self.is_missing {
            // After a restore, the table keeps its restored contents until the next request.
            let is_stale = match &self.held {
                Some((timeline, _)) => *timeline != compute.timeline && compute.is_running,
                None => true,
            };
            if is_stale {
                self.visit(attempt(None), compute).await;
            }
            if !self.is_missing {
                return;
            }
        }
        let revision = match self.poll().await {
            Ok(head) => head.revision,
            Err(error) => {
                self.failures = self.failures.saturating_add(1);
                return self.report_failure(describe(&error), is_permanent(&error) || self.failures > 1);
            }
        };
        let is_current =
            |(timeline, held): &(String, Revision)| *timeline == compute.timeline && *held == revision;
        if is_requested || !self.held.as_ref().is_some_and(is_current) {
            self.behind_since.get_or_insert_with(Instant::now);
            self.visit(attempt(Some(revision)), compute).await;
        } else if self.failures > 0 {
            self.report_success(None);
        }
    }

    async fn visit(&mut self, attempt: Attempt, compute: &Compute) {
        let previous = self.failure.as_ref().filter(|failure| failure.attempt == attempt);
        if let Some(failure) = previous {
            let has_restarted = compute.is_running && compute.start != failure.start;
            if !failure
                .retry_at
                .is_some_and(|at| has_restarted || Instant::now() >= at)
            {
                self.failures = self.failures.saturating_add(1);
                let is_final = failure.retry_at.is_none() || failure.count > 1;
                return self.report_failure(failure.message.clone(), is_final);
            }
        }
        let count = previous.map_or(0, |failure| failure.count) + 1;
        let Err(error) = self.connect(&attempt).await else {
            return;
        };
        let (message, is_permanent) = (describe(&error), is_permanent(&error));
        tracing::warn!(job = self.job.name, "cannot refresh a synced table: {message}");
        self.failures = self.failures.saturating_add(1);
        self.report_failure(message.clone(), is_permanent || self.failures > 1);
        let pause = if count < QUICK_ATTEMPTS {
            backoff(count)
        } else {
            SLOW_RETRY
        };
        self.failure = Some(Failure {
            attempt,
            message,
            count,
            retry_at: (!is_permanent).then(|| Instant::now() + pause),
            start: self.job.postgres.compute().start,
        });
    }

    async fn connect(&mut self, attempt: &Attempt) -> anyhow::Result<()> {
        let (job, spec) = (self.job, self.spec);
        let is_retry = self
            .failure
            .as_ref()
            .is_some_and(|failure| failure.attempt.requests == attempt.requests);
        if attempt.requests > self.served && !is_retry {
            self.report_state(State::Copying, None);
        }
        let _slot = tokio::select! {
            slot = self.slots.work().acquire() => slot?,
            never = report_lag(job, self.behind_since) => match never {},
        };
        let session = Session::open(job.postgres.as_ref(), &spec.database).await?;
        let client = &session.client;
        let refreshed = if attempt.revision.is_some() {
            // A refresh that fails may have committed, and the source may then return to the version that was held.
            self.held = None;
            let refreshed = tokio::select! {
                refreshed = refresh::refresh(client, job, spec, &mut self.source) => refreshed?,
                never = report_lag(job, self.behind_since) => match never {},
            };
            self.served = attempt.requests;
            refreshed
        } else if let Some((entry, target)) =
            refresh::find(client, registry::read(client, job).await?).await?
        {
            self.source.is_lenient = entry.state.is_lenient();
            // Notices are not stored, and the table is usable without its source.
            let head = tokio::time::timeout(NOTICE_TIMEOUT, self.source.head())
                .await
                .ok()
                .and_then(Result::ok);
            let head = head.filter(|head| head.revision.columns == entry.state.columns);
            Refreshed {
                entry,
                name: target.name,
                notices: head.iter().flat_map(|head| head.notices.clone()).collect(),
                head,
                vacuum: None,
            }
        } else {
            (self.is_missing, self.held) = (true, None);
            return Ok(());
        };
        let Refreshed {
            entry,
            name,
            notices,
            head,
            vacuum,
        } = refreshed;
        self.notices = notices;
        let may_have_dates = head.is_none_or(|head| head.fields.iter().any(|field| field.ty.has_dates()));
        if entry.state.is_lenient() && may_have_dates {
            self.audit.request(&session.timeline, entry.revision());
        } else {
            self.audit = Audit::default();
        }
        (self.is_missing, self.held) = (false, Some((session.timeline.clone(), entry.revision())));
        self.report_success(Some(TableStatus {
            name: name.to_string(),
            notice: self.notice(),
            location: Some(entry.source),
            rows: Some(entry.rows),
            version: entry.version,
            committed_unix_ms: Some(entry.refreshed_unix_ms),
            ..TableStatus::default()
        }));
        if let Some(vacuum) = vacuum
            && let Err(error) = client.batch_execute(&vacuum).await
        {
            tracing::warn!(
                job = job.name,
                "cannot vacuum {name}: {}",
                describe(&error.into())
            );
        }
        Ok(())
    }

    fn notice(&self) -> Option<String> {
        let all: Vec<_> = self.audit.finding.iter().chain(&self.notices).cloned().collect();
        (!all.is_empty()).then(|| all.join("; "))
    }

    fn report_success(&mut self, table: Option<TableStatus>) {
        (self.failure, self.failures, self.behind_since) = (None, 0, None);
        let state = if self.spec.mode == SyncMode::Continuous {
            State::Following
        } else {
            State::Idle
        };
        self.job.status.send_modify(|status| {
            if let Some(table) = table {
                status.tables = vec![table];
            }
            status.tables.iter_mut().for_each(|table| table.state = state);
            (status.state, status.error, status.lag_ms) = (state, None, Some(0));
            status.refreshed = self.served;
        });
    }

    /// A first failure may be a passing one, and is shown as pending.
    fn report_failure(&self, message: String, is_final: bool) {
        self.report_state(
            if is_final { State::Failed } else { State::Pending },
            Some(message),
        );
    }

    fn report_state(&self, state: State, error: Option<String>) {
        let lag_ms = lag_ms(self.behind_since);
        self.job.status.send_modify(|status| {
            status.tables.iter_mut().for_each(|table| table.state = state);
            (status.state, status.error, status.lag_ms) = (state, error, lag_ms);
        });
    }
}
