//! The agent's connection to the controllers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lakebed_control_client::controller::Client;
use lakebed_control_client::controllers;
use lakebed_control_client::policies::Policies;
use lakebed_proto::v1;
use tonic::{Extensions, Request, Response, Status};

use super::feeds::promotion::FirstStarts;
use super::policies::Claimed;

/// Shorter than the time after which a silent agent is taken for dead, so that a frozen controller is left in time.
const TIMEOUT: Duration = Duration::from_secs(2);
const LONGEST_CLAIM: Duration = Duration::from_secs(18);

pub(super) struct Controllers(controllers::Controllers, Arc<Claimed>, Arc<FirstStarts>);

impl Controllers {
    pub fn new(addresses: Vec<String>, claimed: Arc<Claimed>, first_starts: Arc<FirstStarts>) -> Controllers {
        Controllers(controllers::Controllers::new(addresses), claimed, first_starts)
    }

    /// One attempt. A failure that is not the controller's answer is `UNAVAILABLE`.
    pub async fn call<T, F>(&self, request: impl FnOnce(Client) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.0.call(TIMEOUT, request).await
    }

    /// Sends a heartbeat. A silent controller must not make this agent seem silent.
    pub async fn register(
        &self,
        request: Request<v1::RegisterAgentRequest>,
    ) -> Result<v1::RegisterAgentResponse, Status> {
        let (metadata, _, message) = request.into_parts();
        let register = |mut client: Client| {
            let request = Request::from_parts(metadata.clone(), Extensions::default(), message.clone());
            async move { client.register_agent(request).await }
        };
        match message.stopping {
            // Only the first response lists the released endpoints.
            true => self.0.call(TIMEOUT, register).await,
            false => self.0.call_hedged(TIMEOUT, register).await,
        }
    }

    pub async fn claim(&self, name: &str, agent: &str, running: bool) -> Result<v1::EndpointInfo, Status> {
        let request = v1::ClaimEndpointRequest {
            name: name.to_owned(),
            agent: agent.to_owned(),
            running,
        };
        // The controller queries the safekeepers, and either may be overloaded. Each attempt selects a controller again.
        let mut limit = TIMEOUT;
        let (metadata, endpoint, _) = loop {
            let began = Instant::now();
            let claim = |mut client: Client| {
                let request = request.clone();
                async move { client.claim_endpoint(request).await.map(Response::new) }
            };
            let result = match running || limit > TIMEOUT {
                // It may assign the endpoint, and two assignments would conflict. A slow leader needs no further load.
                true => self.0.call(limit, claim).await,
                false => self.0.call_hedged(limit, claim).await,
            };
            match result {
                Err(_) if began.elapsed() >= limit && limit < LONGEST_CLAIM => limit *= 3,
                result => break result?.into_parts(),
            }
        };
        self.2.record(&endpoint, v1::FirstStart::read(&metadata));
        self.1.record(&endpoint, v1::EndpointPolicy::read(&metadata));
        Ok(endpoint)
    }

    pub async fn policies(&self, endpoints: &[v1::EndpointInfo]) -> Result<Policies, Status> {
        Policies::fetch_from_any(&self.0, TIMEOUT, endpoints).await
    }

    pub async fn report_platform(&self, report: &v1::PlatformReport) -> Result<v1::PlatformOrders, Status> {
        lakebed_control_client::platforms::report(&self.0, TIMEOUT, report).await
    }

    pub async fn announce_departure(
        &self,
        agent: &str,
        process: u64,
        force: bool,
    ) -> Result<v1::DepartureProgress, Status> {
        let mut departure = v1::Departure::default();
        (departure.agent, departure.process, departure.force) = (agent.to_owned(), process, force);
        self.0.announce_departure(TIMEOUT, &departure).await
    }

    pub async fn check_kept_files(&self, request: &v1::KeptTimelines) -> Result<v1::KeptVerdicts, Status> {
        self.0.check_kept_files(TIMEOUT, request).await
    }

    pub async fn resolve(&self, name: &str) -> Result<v1::EndpointInfo, Status> {
        let request = v1::EndpointRef {
            name: name.to_owned(),
        };
        let resolve = |mut client: Client| {
            let request = request.clone();
            async move { client.resolve_endpoint(request).await }
        };
        self.0.call_hedged(TIMEOUT, resolve).await
    }
}
