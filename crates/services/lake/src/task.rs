//! One job on this worker: it is run again after an error, until its assignment ends.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use futures::FutureExt;
use lakebed_lake_job::{Job, Postgres};
use lakebed_lake_spec::{Definition, Spec, State, Status};
use lakebed_proto::v1;
use lakebed_transport::Backoff;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_postgres::error::DbError;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use crate::endpoint::Endpoint;
use crate::worker::{Shared, lock};
use crate::{locations, masked_copy};

/// The longest delay exceeds the default idle timeout, so that a job that keeps failing lets its endpoint suspend.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(600));
/// An error is shown until the next run has lasted this long.
const RECOVERY_TIME: Duration = Duration::from_secs(3);
/// A run that has lasted this long and has caught up ends a series of failures.
const STEADY: Duration = Duration::from_secs(60);
/// How often a job that waits for its next run checks whether the compute has restarted.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Dropping it stops the job.
pub struct Task {
    context: Arc<Assigned>,
    _running: AbortOnDropHandle<()>,
}

/// What outlasts the runs of a job.
pub struct Assigned {
    pub shared: Arc<Shared>,
    pub claim: v1::LakeClaim,
    pub endpoint: Arc<Endpoint>,
    assignment: v1::LakeAssignment,
    definition: Result<Definition, String>,
    cluster: String,
    refreshes: watch::Sender<u64>,
    status: watch::Sender<Status>,
    /// Reported instead of `status` after an error.
    failure: Mutex<Option<Status>>,
    is_removed: AtomicBool,
}

impl Task {
    pub fn start(
        runtime: &Handle,
        shared: Arc<Shared>,
        cluster: &str,
        claim: v1::LakeClaim,
        assignment: v1::LakeAssignment,
    ) -> Task {
        let span = tracing::info_span!("job", name = assignment.name);
        span.in_scope(|| tracing::info!(deleting = assignment.deleting, "starting the job"));
        let context = Arc::new(Assigned {
            endpoint: Arc::new(Endpoint::new(shared.clone(), claim, false)),
            shared,
            claim,
            definition: Definition::decode(&assignment.spec)
                .map_err(|error| format!("this worker cannot read the job's settings ({error}); upgrade it")),
            cluster: cluster.to_owned(),
            refreshes: watch::Sender::new(assignment.refreshes),
            status: watch::Sender::new(Status {
                refreshed: assignment.refreshed,
                ..Status::default()
            }),
            assignment,
            failure: Mutex::default(),
            is_removed: AtomicBool::new(false),
        });
        context.update(&context.assignment);
        let running = runtime.spawn(context.clone().supervise().instrument(span));
        Task {
            context,
            _running: AbortOnDropHandle::new(running),
        }
    }

    pub fn name(&self) -> &str {
        &self.context.assignment.name
    }

    pub fn claim(&self) -> v1::LakeClaim {
        self.context.claim
    }

    pub fn update(&self, assignment: &v1::LakeAssignment) {
        self.context.update(assignment);
    }

    pub fn status(&self) -> Status {
        let failure = lock(&self.context.failure).clone();
        failure
            .unwrap_or_else(|| self.context.status.borrow().clone())
            .bounded()
    }

    pub fn report(&self) -> v1::LakeReport {
        v1::LakeReport {
            claim: Some(self.claim()),
            status: serde_json::json!(self.status()).to_string(),
            removed: self.context.is_removed.load(Ordering::Relaxed),
        }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        tracing::info!(name = self.name(), "stopping the job");
    }
}

impl Assigned {
    fn is_copy(&self) -> bool {
        matches!(
            self.definition,
            Ok(Definition {
                spec: Spec::Copy(_),
                ..
            })
        )
    }

    fn update(&self, assignment: &v1::LakeAssignment) {
        // Those of a copy may belong to an earlier attempt.
        if let Some(endpoint) = assignment.endpoint.as_ref().filter(|_| !self.is_copy()) {
            self.endpoint.update(endpoint.clone());
        }
        self.refreshes
            .send_if_modified(|known| std::mem::replace(known, assignment.refreshes) != *known);
    }

    async fn supervise(self: Arc<Self>) {
        let (mut backoff, mut failures) = (Backoff::new(RETRY.0, RETRY.1), 0);
        let mut refreshes = self.refreshes.subscribe();
        loop {
            let started = Instant::now();
            let Err(error) = self.run_contained().await else {
                self.is_removed.store(self.assignment.deleting, Ordering::Relaxed);
                lock(&self.failure).take();
                return;
            };
            self.shared.failures.inc();
            tracing::warn!(error, "the job failed");
            if self.is_copy() {
                return masked_copy::fail(&self, error).await;
            }
            let last = self.status.borrow().clone();
            if started.elapsed() > STEADY && matches!(last.state, State::Following | State::Idle) {
                backoff.reset();
                failures = 0;
            }
            failures += 1;
            self.status.send_replace(Status {
                refreshed: last.refreshed,
                ..Status::default()
            });
            *lock(&self.failure) = Some(Status {
                // A single error is usually a restart of the compute, which should not fail `lakebed lake wait`.
                state: if failures > 1 {
                    State::Failed
                } else {
                    State::Pending
                },
                error: Some(error),
                ..last
            });
            refreshes.mark_unchanged();
            let mut heartbeats = self.shared.heartbeats.subscribe();
            let is_requested = tokio::select! {
                () = tokio::time::sleep(backoff.next_delay()) => false,
                () = self.compute_restart() => false,
                _ = refreshes.changed() => true,
            };
            if is_requested || failures == 1 {
                lock(&self.failure).take();
            }
            // The job may have moved while no controller answered.
            let _ = heartbeats.changed().await;
        }
    }

    async fn compute_restart(&self) {
        let start = self.endpoint.compute().start;
        while self.endpoint.compute().start == start {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// One run. A panic ends only this job.
    async fn run_contained(&self) -> Result<(), String> {
        let recover = async {
            tokio::time::sleep(RECOVERY_TIME).await;
            lock(&self.failure).take();
            std::future::pending().await
        };
        let ended = tokio::select! {
            ended = std::panic::AssertUnwindSafe(self.run()).catch_unwind() => ended,
            never = recover => never,
        };
        // The message of a panic may quote data.
        let panic = |_| Err(anyhow!("the job hit a bug in Lakebed; see its worker's log"));
        ended.unwrap_or_else(panic).map_err(|error| describe(&error))
    }

    async fn run(&self) -> anyhow::Result<()> {
        let config = &self.shared.config;
        let Definition {
            spec,
            options,
            erasure,
            ..
        } = self.definition.clone().map_err(anyhow::Error::msg)?;
        let is_deleting = self.assignment.deleting;
        // Removal touches only Postgres.
        if let Some(allowed) = config.allowed_locations.as_ref().filter(|_| !is_deleting) {
            locations::check(&spec, allowed)?;
        }
        let needs_key = match &spec {
            Spec::Export(export) => export.policy.is_some() && !is_deleting,
            Spec::Sync(_) => false,
            Spec::Copy(_) => true,
        };
        let mask_key = match needs_key {
            true => <[u8; 32]>::try_from(&self.assignment.mask_key[..])
                .context("the controllers sent no key for the masks")?,
            false => [0; 32],
        };
        let scratch = self.shared.home.scratch(self.claim.job)?;
        let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            name.into_string().ok().zip(value.into_string().ok())
        };
        let job = Job {
            name: self.assignment.name.clone(),
            id: self.claim.job,
            cluster: self.cluster.clone(),
            postgres: self.endpoint.clone(),
            scratch: scratch.path().to_owned(),
            secrets: config.secrets_dir.clone(),
            environment: std::env::vars_os().filter_map(text).collect(),
            memory_bytes: config.job_memory_bytes,
            mask_key,
            refreshes: self.refreshes.subscribe(),
            status: self.status.clone(),
        };
        let _slot = match spec {
            Spec::Sync(_) => None,
            _ => Some(self.shared.slots.work().acquire().await?),
        };
        let work = match (spec, is_deleting) {
            (Spec::Export(spec), false) => lakebed_lake_export::run_with(job, spec, options, erasure).boxed(),
            (Spec::Export(spec), true) => lakebed_lake_export::remove(job, spec).boxed(),
            (Spec::Sync(spec), false) => {
                lakebed_lake_sync::run_sharing(job, spec, options, &self.shared.slots).boxed()
            }
            (Spec::Sync(spec), true) => lakebed_lake_sync::remove(job, spec).boxed(),
            (Spec::Copy(spec), _) => masked_copy::run(self, job, spec).boxed(),
        };
        work.await
    }
}

/// An error with its causes, but without the detail of a Postgres error, which quotes rows.
fn describe(error: &anyhow::Error) -> String {
    let text = |cause: &(dyn std::error::Error + 'static)| match cause.downcast_ref::<DbError>() {
        Some(refusal) => refusal.message().to_owned(),
        None => cause.to_string(),
    };
    let mut causes: Vec<String> = error.chain().map(text).collect();
    causes.dedup();
    causes.join(": ")
}
