//! Carries out the core's [decisions on endpoints](lakebed_controller_core::endpoints).

use std::sync::Arc;
use std::time::Duration;

use lakebed_controller_core::endpoints::{self, Step};
use lakebed_placement::endpoint::{EndpointChange, Located};
use lakebed_placement::{Outcome, State};
use lakebed_proto::v1;
use tonic::{Code, Status};

use super::TICK;
use crate::base::controller::Controller;
use crate::base::wire::endpoints as wire;

/// Pause while heartbeats are awaited.
const POLL: Duration = Duration::from_millis(50);

impl Controller {
    /// The endpoint that a request names.
    pub(crate) fn find_endpoint<'a>(&self, state: &'a State, name: &str) -> Result<Located<'a>, Status> {
        self.core().index.find(state, name)
    }

    /// An endpoint with its agent's address, its last reported status and a gateway.
    pub(crate) fn describe(&self, found: Located<'_>) -> v1::EndpointInfo {
        let passwords_from = self.operations(|view| view.passwords_from(found));
        let is_followed = self
            .raft
            .tables()
            .followers()
            .reserving(found.timeline.0)
            .is_some();
        let (core, agent) = (self.core(), found.endpoint.agent.as_ref());
        let address = agent.and_then(|agent| core.agents.address(agent));
        let mut info = v1::EndpointInfo {
            agent_address: address.unwrap_or_default().to_owned(),
            status: Some(core.agents.status(agent, found.name.as_str())),
            gateway: core.gateway().cloned(),
            ..wire::info(found, core.index.branch(found), passwords_from)
        };
        // A follower's primary endpoint serves reads until its promotion.
        if is_followed && info.mode() == v1::EndpointMode::Primary {
            (info.mode, info.lake_slots) = (v1::EndpointMode::Replica.into(), None);
        }
        info
    }

    /// An endpoint with a live agent, which it is given if necessary.
    pub(crate) async fn place_endpoint(&self, name: &str) -> Result<v1::EndpointInfo, Status> {
        loop {
            let step = {
                let state = self.raft.state();
                let found = self.find_endpoint(&state, name)?;
                let step = endpoints::place(&mut self.core(), found)?;
                match step {
                    Step::Done => return Ok(self.describe(found)),
                    step => step,
                }
            };
            match step {
                Step::Assign(change) => self.assign_endpoint(*change).await?,
                _ => tokio::time::sleep(POLL).await,
            }
            self.active().await?;
        }
    }

    pub(crate) async fn assign_endpoint(&self, change: EndpointChange) -> Result<(), Status> {
        let outcome = super::takeovers::assign(self, change.clone()).await?;
        if let (
            Outcome::Applied,
            EndpointChange::Assign {
                name,
                agent,
                take_over,
                ..
            },
        ) = (outcome, change)
        {
            tracing::info!(endpoint = %name, %agent, take_over, "endpoint assigned");
        }
        Ok(())
    }
}

/// Runs while this member manages the cluster.
pub(crate) async fn run(controller: Arc<Controller>) {
    loop {
        let (changes, agents) =
            controller.decide(|core, state| (endpoints::plan(core, state), core.agents.list()));
        let addresses = agents.iter().map(|agent| agent.address.as_str());
        controller.endpoints.connections.keep(&addresses.collect());
        let assigned = changes
            .into_iter()
            .map(|change| controller.assign_endpoint(change));
        // The next round repeats what did not get through.
        let results = tokio::time::timeout(TICK * 2, futures::future::join_all(assigned)).await;
        for status in results
            .into_iter()
            .flatten()
            .filter_map(Result::err)
            .filter(|status| status.code() != Code::NotFound)
        {
            tracing::warn!(error = status.message(), "cannot assign an endpoint; retrying");
        }
        tokio::time::sleep(TICK).await;
    }
}
