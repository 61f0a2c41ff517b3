//! Has an agent copy an endpoint's passwords from the previous state of its branch.

use std::time::Duration;

use lakebed_controller_core::inheritance::{behaviour, primary_of};
use lakebed_placement::endpoint::{EndpointChange, EndpointName, Mode};
use lakebed_placement::records::BranchRef;
use lakebed_proto::v1;
use lakebed_proto::v1::endpoint_passwords_client::EndpointPasswordsClient;
use tonic::Response;

use crate::controller::Controller;
use crate::notices;
use crate::service::{AgentCalls, Log, Result};

/// Longer than the agent allows for the start of the previous state.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the agent's notices.
pub(super) async fn copy(
    controller: &Controller,
    previous: &BranchRef,
    endpoint: &EndpointName,
) -> Result<Vec<String>> {
    let (log, calls) = (Log::of(controller), AgentCalls::of(controller));
    let BranchRef { tenant, timeline, .. } = *previous;
    let info = controller.place_endpoint(endpoint.as_str()).await?;
    // A timeline that a wal-client created gets none by default.
    if primary_of(&log.state(), tenant, timeline).is_none() {
        let options = log.look(|state| {
            let moved = controller.find_endpoint(state, &info.name)?;
            Ok(behaviour(
                moved.timeline.1.inherited_options(),
                moved.endpoint.options(),
            ))
        });
        let options = options.await?;
        log.propose(EndpointChange::Create {
            tenant,
            timeline,
            name: None,
            id: info.id,
            mode: Mode::Primary,
            options,
        })
        .await?;
    }
    let request = || v1::EndpointRef {
        name: info.name.clone(),
    };
    let (first, second) = (request(), request());
    let save = async |channel| EndpointPasswordsClient::new(channel).save_passwords(first).await;
    if calls.call(&info, TIMEOUT, save).await?.roles == 0 {
        return Ok(Vec::new());
    }
    let apply = async |channel| {
        let applied = EndpointPasswordsClient::new(channel)
            .apply_passwords(second)
            .await?;
        Ok(Response::new(notices::of(&applied)))
    };
    calls.call(&info, TIMEOUT, apply).await
}
