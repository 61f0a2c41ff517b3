//! The agent's connection to the controllers.

use std::sync::Arc;
use std::time::Duration;

use lakebed_control_client::controller::Client;
use lakebed_control_client::controllers;
use lakebed_control_client::policies::Policies;
use lakebed_proto::v1;
use tokio::time::{Instant, timeout};
use tonic::{Code, Extensions, Request, Response, Status};

use super::feeds::promotion::FirstStarts;
use super::policies::Claimed;

/// Shorter than the time after which a silent agent is taken for dead, so that a frozen controller is left in time.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The longest attempt at a call that a start needs, and the latest time for one to begin.
const LONGEST_CALL: Duration = Duration::from_secs(18);
/// For a heartbeat after a failed one, which must also connect again.
const RETRY_TIMEOUT: Duration = Duration::from_secs(6);

/// Repeats a call that has timed out with thrice the time, because the controllers or this host may be overloaded.
async fn with_patience<T, F>(attempt: impl Fn(Duration) -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    let (first, mut limit) = (Instant::now(), TIMEOUT);
    loop {
        let began = Instant::now();
        match attempt(limit).await {
            // The timeouts of the connection can end an attempt before its limit.
            Err(status)
                if status.code() == Code::Unavailable
                    && began.elapsed() >= TIMEOUT
                    && first.elapsed() < LONGEST_CALL =>
            {
                limit = LONGEST_CALL.min(3 * limit)
            }
            result => return result,
        }
    }
}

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

    /// For a request that may be applied twice. Each attempt selects a controller again.
    async fn repeat<T, F>(&self, request: impl Fn(Client) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        with_patience(|limit| self.0.call_hedged(limit, &request)).await
    }

    /// Sends a heartbeat. A silent controller must not make this agent seem silent.
    pub async fn register(
        &self,
        request: Request<v1::RegisterAgentRequest>,
        is_retry: bool,
    ) -> Result<v1::RegisterAgentResponse, Status> {
        let (metadata, _, message) = request.into_parts();
        let register = |mut client: Client| {
            let request = Request::from_parts(metadata.clone(), Extensions::default(), message.clone());
            async move { client.register_agent(request).await }
        };
        let limit = if is_retry { RETRY_TIMEOUT } else { TIMEOUT };
        match message.stopping {
            // Only the first response lists the released endpoints.
            true => self.0.call(TIMEOUT, register).await,
            false => self.0.call_hedged(limit, register).await,
        }
    }

    pub async fn claim(&self, name: &str, agent: &str, running: bool) -> Result<v1::EndpointInfo, Status> {
        let request = v1::ClaimEndpointRequest {
            name: name.to_owned(),
            agent: agent.to_owned(),
            running,
        };
        let claim = |mut client: Client| {
            let request = request.clone();
            async move { client.claim_endpoint(request).await.map(Response::new) }
        };
        let response = match running {
            // It may assign the endpoint, and two assignments at once would conflict.
            true => with_patience(|limit| self.0.call(limit, claim)).await,
            false => self.repeat(claim).await,
        };
        let (metadata, endpoint, _) = response?.into_parts();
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
        self.repeat(resolve).await
    }

    /// For a caller that can do without.
    pub async fn resolve_quickly(&self, name: &str) -> Option<v1::EndpointInfo> {
        timeout(TIMEOUT, self.resolve(name)).await.ok()?.ok()
    }

    pub async fn compute_token(&self, endpoint: &str) -> Result<String, Status> {
        let get = |mut client: Client| {
            let endpoint = endpoint.to_owned();
            async move {
                client
                    .get_compute_token(v1::GetComputeTokenRequest { endpoint })
                    .await
            }
        };
        Ok(self.repeat(get).await?.token)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_slow_failure_is_repeated() {
        for (delay, is_granted, expected) in [
            (1, false, (false, 1)),
            (3, false, (false, 20)),
            (10, true, (true, 18)),
            (99, true, (false, 26)),
        ] {
            let began = Instant::now();
            let result = with_patience(|limit| async move {
                match timeout(limit, sleep(Duration::from_secs(delay))).await {
                    Ok(()) if is_granted => Ok(()),
                    _ => Err(Status::unavailable("")),
                }
            });
            assert_eq!((result.await.is_ok(), began.elapsed().as_secs()), expected);
        }
    }
}
