//! The agent's steps of a major-version upgrade. The controllers decide their order.

mod job;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use lakebed_pghost::programs::version_of;
use lakebed_proto::metadata::{NO_REINDEX, REBUILDS};
use lakebed_proto::v1;
use lakebed_proto::v1::upgrade_steps_server::UpgradeSteps;
use lakebed_types::PgVersion;
use lakebed_upgrade::worker::Job;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use super::supervisor::Origin;
use super::{Agent, detached};
use crate::binaries;
use crate::computes::{Key, Wanted};
use crate::lock;
use crate::target::Target;

/// Upgrades that run at a time.
const MAX_JOBS: usize = 4;
/// An error travels in a header.
const MAX_ERROR_BYTES: usize = 3000;
const INTERVAL: Duration = Duration::from_millis(100);

type Events = ReceiverStream<Result<v1::UpgradeEvent, Status>>;

pub(super) struct Upgrades {
    agent: Arc<Agent>,
    /// Whether callers may name the programs to run, as under `lakebed up`.
    by_hand: bool,
    jobs: Arc<Semaphore>,
}

fn refused(error: anyhow::Error) -> Status {
    let text = format!("{error:#}");
    Status::failed_precondition(String::from_utf8_lossy(
        &text.as_bytes()[..text.len().min(MAX_ERROR_BYTES)],
    ))
}

impl Upgrades {
    /// Also removes what the jobs of an earlier agent left.
    pub fn new(agent: Arc<Agent>, by_hand: bool) -> Upgrades {
        job::remove_leftovers(&agent.computes.common);
        Upgrades {
            agent,
            by_hand,
            jobs: Arc::new(Semaphore::new(MAX_JOBS)),
        }
    }

    /// Finds the binaries of both versions.
    fn plan(&self, request: &v1::UpgradeJob) -> anyhow::Result<Job> {
        let (computes, source) = (&self.agent.computes, request.source.clone().unwrap_or_default());
        let old = PgVersion::try_from(source.cluster.unwrap_or_default().postgres_major)?;
        let (new, common) = (PgVersion::try_from(request.version)?, &computes.common);
        let had = computes.last_binaries(&Key::Branch(Target::new(&source.tenant_name, &source.name)));
        let mut job = Job::new(request);
        job.old_bin = binaries::find(common, had, old).with_context(|| format!("install Postgres {old}"))?;
        job.new_bin = if request.pg_bin.is_empty() {
            let hint = if self.by_hand {
                ", or name its binaries with --pg-bin"
            } else {
                ""
            };
            binaries::find(common, None, new).with_context(|| format!("install Postgres {new}{hint}"))?
        } else {
            ensure!(
                self.by_hand,
                "--pg-bin works only under `lakebed up`; install Postgres {new}, or add it to the agent's PATH"
            );
            let directory = PathBuf::from(&request.pg_bin);
            ensure!(
                directory.is_absolute() && !request.pg_bin.contains(':'),
                "--pg-bin must be an absolute path without a colon"
            );
            ensure!(
                directory.join("postgres").exists(),
                "{} has no program `postgres`; name the bin directory of Postgres {new}",
                request.pg_bin
            );
            let found = version_of(&directory)?;
            ensure!(found == new, "{} has Postgres {found}, not {new}", request.pg_bin);
            directory
        };
        ensure!(
            job.new_bin.join("pg_upgrade").exists(),
            "{} has no pg_upgrade; install it",
            job.new_bin.display()
        );
        if self.by_hand {
            binaries::remember(common, old, &job.old_bin)?;
            binaries::remember(common, new, &job.new_bin)?;
        }
        let settings = common
            .settings
            .iter()
            .filter_map(|setting| setting.split_once('='));
        job.agent_settings = settings
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        job.encrypt_scratch = common.encrypt_scratch;
        Ok(job)
    }
}

impl Agent {
    /// Starts a paused compute again, on whichever timeline has the endpoint now.
    async fn resume(self: Arc<Self>, name: &str, wanted: Wanted) -> Result<(), Status> {
        while !self.stopping.is_cancelled() && lock(&self.slot(name).state).paused.is_some() {
            // Without the controllers, it would start without its endpoint's settings.
            match self.controllers.resolve(name).await {
                Err(status) if status.code() == Code::NotFound => return Err(status),
                Err(_) => tokio::time::sleep(INTERVAL).await,
                Ok(endpoint) => {
                    let target = Target::new(&endpoint.tenant_name, &endpoint.branch);
                    match self.start_pinned(target, wanted.clone(), Origin::Resume).await {
                        // The operation that paused it continues under a new leader.
                        Err(status) if status.code() == Code::Unavailable => {
                            tokio::time::sleep(INTERVAL).await
                        }
                        started => return started.map(drop),
                    }
                }
            }
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl UpgradeSteps for Upgrades {
    type PauseComputeStream = Events;
    type RunUpgradeStream = Events;

    async fn find_binaries(
        &self,
        request: Request<v1::UpgradeJob>,
    ) -> Result<Response<v1::UpgradeEvent>, Status> {
        tokio::task::block_in_place(|| self.plan(request.get_ref())).map_err(refused)?;
        let mut response = Response::new(v1::UpgradeEvent::default());
        response.metadata_mut().insert(REBUILDS, 1.into());
        Ok(response)
    }

    async fn run_upgrade(&self, request: Request<v1::UpgradeJob>) -> Result<Response<Events>, Status> {
        // The leader admits no more upgrades than there are permits, so this waits only for a job that is ending.
        let permit = self
            .jobs
            .clone()
            .acquire_owned()
            .await
            .map_err(|error| refused(error.into()))?;
        let mut job = tokio::task::block_in_place(|| self.plan(request.get_ref())).map_err(refused)?;
        job.no_reindex = request.metadata().contains_key(NO_REINDEX);
        let (agent, request) = (self.agent.clone(), request.into_inner());
        let (events, stream) = mpsc::channel(16);
        tokio::spawn(async move {
            if let Err(error) = job::run(&agent, job, &request, &events).await {
                let _ = events.send(Err(refused(error))).await;
            }
            drop(permit);
        });
        Ok(Response::new(stream.into()))
    }

    async fn pause_compute(&self, request: Request<v1::EndpointRef>) -> Result<Response<Events>, Status> {
        let (agent, name) = (self.agent.clone(), request.into_inner().name);
        let (events, stream) = mpsc::channel(1);
        detached(async move {
            let slot = agent.slot(&name);
            // A rebuild holds the lock until the release that follows ends it.
            if lock(&slot.state).platform.is_adopting() {
                return Ok(());
            }
            let _changing = slot.changing.lock().await;
            if let Some(run) = slot.run().filter(|run| run.process.is_pinned()) {
                let wanted = Wanted {
                    port: run.process.port,
                    pg_bin: None,
                    ..run.process.wanted()
                };
                agent.stop_run(&slot).await;
                lock(&slot.state).paused = Some(wanted.clone());
                // The stream of an endpoint that needs no pause ends without an event.
                let _ = events.try_send(Ok(v1::UpgradeEvent::default()));
                let slot = slot.clone();
                tokio::spawn(async move {
                    events.closed().await;
                    if let Err(status) = agent.resume(&name, wanted).await {
                        lock(&slot.state).paused = None;
                        eprintln!(
                            "cannot restart the compute of endpoint {name}: {}",
                            status.message()
                        );
                    }
                });
            }
            Ok(())
        })
        .await?;
        Ok(Response::new(stream.into()))
    }

    async fn analyze_missing(
        &self,
        request: Request<v1::EndpointRef>,
    ) -> Result<Response<v1::UpgradeEvent>, Status> {
        let run = self.agent.wake(&request.into_inner().name, |run| run).await?;
        detached(async move {
            let role = run.options().admin_role;
            let mut analyze = std::pin::pin!(run.monitor.analyze_missing(&role));
            loop {
                // The agent's own sessions do not keep an endpoint awake.
                run.touch();
                if let Ok(result) = tokio::time::timeout(INTERVAL, &mut analyze).await {
                    return result.map_err(refused);
                }
            }
        })
        .await?;
        Ok(Response::new(v1::UpgradeEvent::default()))
    }
}
