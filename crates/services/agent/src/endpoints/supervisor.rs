//! The service behind `lakebed compute start|stop|status`: computes with a port of their own, which run until they are stopped.
//!
//! Such a compute also serves its branch's primary endpoint.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lakebed_proto::reason::Reason;
use lakebed_proto::v1::supervisor_server::Supervisor;
use lakebed_proto::v1::{self, ComputeState};
use lakebed_transport::Backoff;
use tonic::{Code, Request, Response, Status};

use super::service::Service;
use super::{Agent, detached};
use crate::computes::{Key, Wanted};
use crate::target::Target;

/// A stop must also work without controllers.
const RENAME_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a start waits for a branch that is being created or restored.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// What asks for a pinned compute.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// `lakebed compute start`, whose port is remembered.
    Command,
    /// `lakebed up --pg-port`, whose port applies to that run alone.
    Up,
    /// The end of a pause. The compute does not start while the controllers are unavailable.
    Resume,
}

impl Origin {
    /// Whether a compute must not start without its endpoint, after a claim has failed with `status`.
    fn needs_endpoint(self, status: &Status) -> bool {
        match status.code() {
            _ if self == Origin::Resume => true,
            Code::DataLoss | Code::ResourceExhausted => true,
            // The controllers refuse, mostly for lack of room. `up` still starts, because lowering a minimum needs a running tier.
            Code::FailedPrecondition if self == Origin::Command => true,
            _ => Reason::of(status) == Reason::BranchNotReady,
        }
    }
}

impl Agent {
    /// Announces [`start_by_hand`](Agent::start_by_hand) with this port, so that a compute that is woken before it uses the port too.
    pub fn expect_by_hand(&self, target: Target, port: u16) {
        self.computes.expect_port(Key::Branch(target), port);
    }

    /// Starts a compute that fences any other of its branch, or finds the one that runs here.
    ///
    /// # Errors
    /// It does not start, or runs in another way than wanted.
    pub async fn start_by_hand(
        self: &Arc<Self>,
        target: Target,
        wanted: Wanted,
    ) -> Result<v1::ComputeInfo, Status> {
        self.start_pinned(target, wanted, Origin::Up).await
    }

    pub(super) async fn start_pinned(
        self: &Arc<Self>,
        target: Target,
        wanted: Wanted,
        origin: Origin,
    ) -> Result<v1::ComputeInfo, Status> {
        let agent = self.clone();
        detached(async move {
            let port = wanted.port;
            let remember_port = |key: &Key, endpoint: Option<&v1::EndpointInfo>| {
                if origin == Origin::Command && port != 0 {
                    agent.computes.remember_port(key, endpoint, port);
                }
            };
            // The compute itself waits for controllers, and reports a branch that does not exist.
            let Some(endpoint) = agent.primary_of(&target, origin).await? else {
                let process = agent.computes.start(&target, None, Some(wanted)).await?;
                remember_port(&process.key, None);
                super::feeds::logical::detach(&agent, target.tenant(), &process).await?;
                return Ok(process.info());
            };
            // The target may be a name from before a rename.
            let target = Target::new(target.tenant(), &endpoint.branch);
            let slot = agent.slot(&endpoint.name);
            let _changing = slot.changing.lock().await;
            // Its place within the tenant's limit on computes may have been released before the lock was taken.
            if let Err(status) = agent
                .controllers
                .claim(&endpoint.name, &agent.info.name, true)
                .await
                && status.code() == Code::ResourceExhausted
            {
                return Err(status);
            }
            let start = agent.computes.start(&target, Some(&endpoint), Some(wanted));
            let process = agent.start_with_passwords(&slot, &endpoint, start).await;
            super::platform::collect(&slot, &endpoint, &agent.computes.directory(&Key::of(&endpoint)));
            let process = process?;
            remember_port(&process.key, Some(&endpoint));
            if !slot.run().is_some_and(|run| Arc::ptr_eq(&run.process, &process)) {
                agent.stop_run(&slot).await;
                agent.watch(&slot, endpoint, process.clone()).await?;
            }
            Ok(process.info())
        })
        .await
    }

    /// Waits for a branch that is not ready, because a compute without its endpoint would miss its settings and passwords.
    async fn primary_of(&self, target: &Target, origin: Origin) -> Result<Option<v1::EndpointInfo>, Status> {
        let deadline = Instant::now() + READY_TIMEOUT;
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));
        let mut needs_endpoint = false;
        loop {
            let status = match self.claim_primary(target).await {
                // The tenant may have been named by its ID.
                Ok(endpoint)
                    if Key::of(&endpoint) != Key::Branch(Target::new(target.tenant(), &endpoint.branch)) =>
                {
                    return Ok(None);
                }
                Ok(endpoint) => return Ok(Some(endpoint)),
                Err(status) => status,
            };
            needs_endpoint |= origin.needs_endpoint(&status);
            if !needs_endpoint {
                return Ok(None);
            }
            if status.code() != Code::Unavailable || Instant::now() > deadline || self.stopping.is_cancelled()
            {
                return Err(status);
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn resolve_branch(&self, target: &Target) -> Result<v1::BranchInfo, Status> {
        let request = v1::ResolveBranchRequest {
            tenant: target.tenant().to_owned(),
            branch: target.branch().to_owned(),
            read_only: true,
        };
        self.controllers
            .call(async |mut client| client.resolve_branch(request).await)
            .await
    }

    /// Stops the compute of a branch, which may have been renamed.
    async fn stop_by_hand(&self, target: Target) -> Option<v1::ComputeInfo> {
        let stopped = self.computes.stop(&Key::Branch(target.clone()), None).await;
        match tokio::time::timeout(RENAME_TIMEOUT, self.resolve_branch(&target)).await {
            Ok(Ok(branch)) if branch.name != target.branch() => {
                let renamed = Key::Branch(Target::new(target.tenant(), &branch.name));
                self.computes.stop(&renamed, None).await.or(stopped)
            }
            _ => stopped,
        }
    }

    async fn claim_primary(&self, target: &Target) -> Result<v1::EndpointInfo, Status> {
        let branch = self.resolve_branch(target).await?;
        self.controllers
            .claim(&branch.endpoint, &self.info.name, true)
            .await
    }
}

fn target(text: &str) -> Result<Target, Status> {
    text.parse()
        .map_err(|error: anyhow::Error| Status::invalid_argument(error.to_string()))
}

#[tonic::async_trait]
impl Supervisor for Service {
    async fn start_compute(
        &self,
        request: Request<v1::StartComputeRequest>,
    ) -> Result<Response<v1::ComputeInfo>, Status> {
        let request = request.into_inner();
        let port = u16::try_from(request.port);
        let wanted = Wanted {
            port: port
                .map_err(|_| Status::invalid_argument(format!("{} is not a valid port", request.port)))?,
            pg_bin: (!request.pg_bin.is_empty()).then(|| PathBuf::from(request.pg_bin)),
            read_only: request.read_only,
        };
        self.0
            .start_pinned(target(&request.branch)?, wanted, Origin::Command)
            .await
            .map(Response::new)
    }

    async fn stop_compute(
        &self,
        request: Request<v1::StopComputeRequest>,
    ) -> Result<Response<v1::ComputeInfo>, Status> {
        let (agent, target) = (self.0.clone(), target(&request.into_inner().branch)?);
        let unknown = v1::ComputeInfo {
            branch: target.to_string(),
            state: ComputeState::Stopped.into(),
            ..Default::default()
        };
        let stopped = detached(async move { Ok(agent.stop_by_hand(target).await) });
        Ok(Response::new(stopped.await?.unwrap_or(unknown)))
    }

    async fn list_computes(
        &self,
        _request: Request<v1::ListComputesRequest>,
    ) -> Result<Response<v1::ListComputesResponse>, Status> {
        Ok(Response::new(v1::ListComputesResponse {
            computes: self.0.computes.list(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_starts_without_controllers_but_not_against_their_refusal() {
        let (no_room, no_leader) = (Status::failed_precondition(""), Status::unavailable(""));
        assert!(Origin::Command.needs_endpoint(&no_room));
        assert!(!Origin::Command.needs_endpoint(&no_leader));
        assert!(!Origin::Up.needs_endpoint(&no_room));
        assert!(Origin::Resume.needs_endpoint(&no_leader));
    }
}
