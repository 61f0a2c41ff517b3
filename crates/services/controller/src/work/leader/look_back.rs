//! Removes [temporary endpoints](lakebed_controller_core::look_back).

use std::time::Duration;

use lakebed_controller_core::look_back::{Ages, is_temporary};
use lakebed_placement::index::Agenda;
use lakebed_proto::v1::EndpointState;
use tokio::time::Instant;

use crate::base::AgentCalls;
use crate::base::controller::Controller;
use crate::work::endpoints::delete_endpoint;
use crate::work::{Log, Views};

const INTERVAL: Duration = Duration::from_secs(5);

/// Runs while this member manages the cluster.
pub async fn remove_temporary_endpoints(controller: &Controller) {
    let (began, mut ages) = (Instant::now(), Ages::default());
    let mut agenda = Agenda::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let all = {
            let state = controller.raft.applied();
            let tenants = agenda.select(state.parts(), |id, _| {
                state.endpoints_of(id).any(|it| is_temporary(&it))
            });
            let core = controller.core();
            let all = tenants
                .iter()
                .flat_map(|(id, _)| state.endpoints_of(*id))
                .filter(is_temporary)
                .map(|found| {
                    let status = core
                        .agents
                        .status(found.endpoint.agent.as_ref(), found.name.as_str());
                    let is_awake = matches!(status.state(), EndpointState::Starting | EndpointState::Running);
                    (found.name.clone(), found.endpoint.id, is_awake)
                });
            all.collect()
        };
        for name in ages.expired(all, began.elapsed()) {
            if let Err(status) = delete_endpoint(
                Log::of(controller),
                Views::of(controller),
                AgentCalls::of(controller),
                name.as_str(),
            )
            .await
            {
                tracing::warn!(endpoint = %name, error = status.message(), "cannot remove a temporary endpoint; retrying");
            }
        }
    }
}
