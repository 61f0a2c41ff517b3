//! The service behind `lakebed compute start|stop|status`: computes with a port of their own, which run until they are stopped.
//!
//! Such a compute also serves its branch's primary endpoint.

use std::path::PathBuf;
use std::sync::Arc;

use lakebed_proto::v1::supervisor_server::Supervisor;
use lakebed_proto::v1::{self, ComputeState};
use tonic::{Request, Response, Status};

use super::service::Service;
use super::{Agent, detached};
use crate::computes::{Key, Wanted};
use crate::target::Target;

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
        let agent = self.clone();
        detached(async move {
            // The compute itself waits for controllers, and reports a branch that does not exist.
            let Some(endpoint) = agent.primary_of(&target).await else {
                return Ok(agent.computes.start(&target, None, Some(wanted)).await?.info());
            };
            let slot = agent.slot(&endpoint.name);
            let _changing = slot.changing.lock().await;
            let start = agent.computes.start(&target, Some(&endpoint), Some(wanted));
            let process = agent.start_with_passwords(&slot, &endpoint, start).await?;
            if !slot.run().is_some_and(|run| Arc::ptr_eq(&run.process, &process)) {
                agent.stop_run(&slot).await;
                agent.watch(&slot, endpoint, process.clone()).await;
            }
            Ok(process.info())
        })
        .await
    }

    async fn primary_of(&self, target: &Target) -> Option<v1::EndpointInfo> {
        let request = v1::ResolveBranchRequest {
            tenant: target.tenant().to_owned(),
            branch: target.branch().to_owned(),
            read_only: true,
        };
        let branch = self
            .controllers
            .call(async |mut client| client.resolve_branch(request).await)
            .await
            .ok()?;
        let endpoint = self
            .controllers
            .claim(&branch.endpoint, &self.info.name, true)
            .await
            .ok()?;
        // The tenant may have been named by its ID.
        (Key::of(&endpoint) == Key::Branch(target.clone())).then_some(endpoint)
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
            .start_by_hand(target(&request.branch)?, wanted)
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
        let stopped = detached(async move { Ok(agent.computes.stop(&Key::Branch(target), None).await) });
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
