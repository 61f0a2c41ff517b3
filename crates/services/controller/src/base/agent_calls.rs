//! Calls to agents.

use std::time::Duration;

use lakebed_proto::v1::agent_client::AgentClient;
use lakebed_proto::v1::control_request::Action;
use lakebed_proto::v1::{self, EndpointAction};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::Result;
use crate::base::controller::Controller;
use crate::base::nodes::{NodeError, Nodes};

/// How long a deletion waits for computes to stop.
const FORGET_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the endpoint's agent is sending heartbeats.
pub fn has_agent(info: &v1::EndpointInfo) -> bool {
    !info.agent_address.is_empty()
}

#[derive(Clone, Copy)]
pub(crate) struct AgentCalls<'a>(&'a Nodes);

impl<'a> AgentCalls<'a> {
    pub fn of(controller: &'a Controller) -> Self {
        AgentCalls(&controller.endpoints.connections)
    }

    pub fn connections(self) -> &'a Nodes {
        self.0
    }

    /// Stops deleted endpoints, so that a namesake's clients cannot reach them. An agent that misses this acts on its next
    /// heartbeat.
    pub async fn forget(self, deleted: Vec<v1::EndpointInfo>) {
        let forget = |info| self.tell(info, Action::Run(EndpointAction::Forget.into()), FORGET_TIMEOUT);
        futures::future::join_all(deleted.iter().filter(|info| has_agent(info)).map(forget)).await;
    }

    pub async fn tell(
        self,
        info: &v1::EndpointInfo,
        action: Action,
        timeout: Duration,
    ) -> Result<v1::EndpointStatus> {
        let request = v1::ControlRequest {
            endpoint: info.name.clone(),
            action: Some(action),
            info: Some(info.clone()),
        };
        let call = async |channel| AgentClient::new(channel).control(request).await;
        self.call(info, timeout, call).await
    }

    pub async fn call<T, F>(
        self,
        info: &v1::EndpointInfo,
        timeout: Duration,
        call: impl FnOnce(Channel) -> F + Send,
    ) -> Result<T>
    where
        F: Future<Output = Result<Response<T>>> + Send,
    {
        self.0
            .call(&info.agent_address, timeout, call)
            .await
            .map_err(|error| match error {
                NodeError::Answered { status, .. } if std::error::Error::source(&*status).is_none() => {
                    lakebed_proto::reason::relayed(*status)
                }
                error => Status::unavailable(format!("agent {}: {error}", info.agent)),
            })
    }
}
