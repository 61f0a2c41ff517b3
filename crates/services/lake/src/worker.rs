//! Heartbeats. They report the status of jobs, and their answers list the jobs to run.
//!
//! While no controller answers, jobs continue, but one that fails is not started again: it may be another worker's by now.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lakebed_control_client::controller::Client;
use lakebed_control_client::controllers::Controllers;
use lakebed_daemon::NodeSettings;
use lakebed_daemon::lake::LakeConfig;
use lakebed_lake_sync::Slots;
use lakebed_proto::{metadata, v1};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tonic::{Code, Status};

use crate::scratch::Home;
use crate::task::Task;

const INTERVAL: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(200);
/// Shorter than the time after which a silent worker loses its jobs, so that a frozen controller is left in time.
const TIMEOUT: Duration = Duration::from_secs(2);
/// A heartbeat has at most 1 MiB.
const MAX_REPORT_BYTES: usize = 900 << 10;

/// What all jobs of a worker share.
pub struct Shared {
    pub config: LakeConfig,
    pub home: Home,
    /// Not the connection of the heartbeats, which must not depend on the threads of jobs.
    pub controllers: Controllers,
    /// The number of heartbeats that were answered and followed.
    pub heartbeats: watch::Sender<u64>,
    pub failures: Counter,
    pub slots: Slots,
}

#[derive(Default)]
struct Jobs {
    cluster: String,
    tasks: BTreeMap<u64, Task>,
    /// The job whose report did not fit into the last heartbeat.
    first_report: u64,
}

pub struct Worker {
    info: v1::LakeWorkerInfo,
    /// Where Prometheus reaches it, if not at its host name.
    host: Option<String>,
    /// Random; tells this process from another of the same name.
    process: u64,
    controllers: Controllers,
    runtime: Handle,
    shared: Arc<Shared>,
    jobs: Mutex<Jobs>,
    running: Gauge,
    /// Why the last heartbeat failed.
    trouble: Mutex<Option<String>>,
}

/// Nothing panics half-way through a change of the guarded values.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Worker {
    /// Takes the data directory. Jobs will run on `runtime`.
    pub fn new(
        info: v1::LakeWorkerInfo,
        config: LakeConfig,
        node: NodeSettings,
        runtime: Handle,
    ) -> anyhow::Result<Worker> {
        let controllers = node.controllers;
        Ok(Worker {
            info,
            host: node
                .advertise
                .and_then(|address| Some(address.rsplit_once(':')?.0.to_owned())),
            process: lakebed_control_client::random::number()?,
            runtime,
            shared: Arc::new(Shared {
                home: Home::take(&config.data_dir)?,
                slots: Slots::new(config.max_jobs.get() as usize),
                config,
                controllers: Controllers::new(controllers.clone()),
                heartbeats: watch::Sender::new(0),
                failures: Counter::default(),
            }),
            controllers: Controllers::new(controllers),
            jobs: Mutex::default(),
            running: Gauge::default(),
            trouble: Mutex::new(Some("it has not registered with the controllers yet".to_owned())),
        })
    }

    pub fn metrics(&self) -> Registry {
        let mut registry = Registry::default();
        let own = registry.sub_registry_with_prefix("lakebed_lake");
        own.register(
            "running_jobs",
            "Jobs that this worker is running",
            self.running.clone(),
        );
        own.register(
            "job_failures",
            "Runs of jobs that ended with an error",
            self.shared.failures.clone(),
        );
        registry
    }

    /// Why it gets no jobs; none while it does.
    pub fn trouble(&self) -> Option<String> {
        lock(&self.trouble).clone()
    }

    /// What `/v1/status` shows.
    pub fn status_json(&self) -> Value {
        let describe =
            |(id, task): (&u64, &Task)| json!({ "id": id, "name": task.name(), "status": task.status() });
        let jobs: Vec<Value> = lock(&self.jobs).tasks.iter().map(describe).collect();
        json!({ "role": "lake", "name": self.info.name, "problem": self.trouble(), "jobs": jobs })
    }

    /// Never returns.
    pub async fn send_heartbeats(&self) {
        loop {
            let answer = self.register(false).await;
            let trouble = answer.as_ref().err().map(|status| status.message().to_owned());
            if std::mem::replace(&mut *lock(&self.trouble), trouble.clone()) != trouble {
                match &trouble {
                    Some(error) => tracing::warn!(error, "cannot register with the controllers; retrying"),
                    None => tracing::info!("registered with the controllers"),
                }
            }
            match answer {
                Ok(answer) => {
                    self.follow(answer);
                    self.shared.heartbeats.send_modify(|count| *count += 1);
                }
                // A newer process has this worker's name, and so its jobs.
                Err(status) if status.code() == Code::AlreadyExists => self.follow(Default::default()),
                Err(_) => {}
            }
            tokio::time::sleep(if trouble.is_some() { RETRY } else { INTERVAL }).await;
        }
    }

    /// Stops all jobs, then tells the controllers, which move them at once.
    pub async fn stop(&self) {
        lock(&self.jobs).tasks.clear();
        // Without it, the controllers notice the silence.
        let _ = self.register(true).await;
    }

    async fn register(&self, stopping: bool) -> Result<v1::RegisterLakeWorkerResponse, Status> {
        let request = v1::RegisterLakeWorkerRequest {
            worker: Some(self.info.clone()),
            process: self.process,
            reports: self.reports(),
            stopping,
            vitals: lakebed_admin::vitals::current().map(|vitals| v1::Vitals {
                host: self.host.clone().unwrap_or(vitals.host),
                ..vitals
            }),
        };
        let call = |mut client: Client| async move {
            let mut request = tonic::Request::new(request);
            request.metadata_mut().insert(metadata::SHARES_SLOTS, 1.into());
            client.register_lake_worker(request).await
        };
        self.controllers.call(TIMEOUT, call).await
    }

    /// As many as fit. The next heartbeat continues with the others.
    fn reports(&self) -> Vec<v1::LakeReport> {
        let jobs = &mut *lock(&self.jobs);
        let (first, mut reports, mut bytes) = (jobs.first_report, Vec::new(), 0);
        for (id, task) in jobs.tasks.range(first..).chain(jobs.tasks.range(..first)) {
            let report = task.report();
            bytes += report.status.len();
            if bytes > MAX_REPORT_BYTES && !reports.is_empty() {
                jobs.first_report = *id;
                break;
            }
            reports.push(report);
        }
        reports
    }

    fn follow(&self, answer: v1::RegisterLakeWorkerResponse) {
        let jobs = &mut *lock(&self.jobs);
        if jobs.cluster != answer.cluster {
            jobs.tasks.clear();
            jobs.cluster = answer.cluster;
        }
        jobs.tasks
            .retain(|_, task| answer.jobs.iter().any(|job| job.claim == Some(task.claim())));
        for assignment in answer.jobs {
            let Some(claim) = assignment.claim else { continue };
            let start = || {
                Task::start(
                    &self.runtime,
                    self.shared.clone(),
                    &jobs.cluster,
                    claim,
                    assignment.clone(),
                )
            };
            jobs.tasks
                .entry(claim.job)
                .or_insert_with(start)
                .update(&assignment);
        }
        self.running.set(jobs.tasks.len() as i64);
    }
}
