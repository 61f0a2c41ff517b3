//! Has an agent copy an endpoint's passwords from the previous state of its branch.

use std::time::Duration;

use lakebed_controller_core::inheritance::{behaviour, primary_of};
use lakebed_controller_core::platforms::may_refuse;
use lakebed_placement::endpoint::{EndpointChange, EndpointName, Mode};
use lakebed_placement::operation::{Kind, Operation};
use lakebed_placement::records::BranchRef;
use lakebed_proto::v1;
use lakebed_proto::v1::endpoint_passwords_client::EndpointPasswordsClient;
use tonic::{Response, Status};

use crate::base::controller::Controller;
use crate::base::{AgentCalls, Result, notices};
use crate::work::Log;

/// Longer than the agent allows for the start of the previous state.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the agent's notices. The copy starts Postgres, so it also shows whether the result suits the agent's platform.
pub(super) async fn copy(
    controller: &Controller,
    operation: &Operation,
    endpoint: &EndpointName,
) -> Result<Vec<String>> {
    let (log, calls) = (Log::of(controller), AgentCalls::of(controller));
    let BranchRef { tenant, timeline, .. } = operation.branch;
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
    let saved = calls.call(&info, TIMEOUT, save).await;
    let (agent, is_past) = (
        crate::base::wire::name(&info.agent)?,
        matches!(operation.kind, Kind::Restore(_)),
    );
    let needs_trial = controller.decide(|core, state| {
        core.index
            .find(state, &info.name)
            .is_ok_and(|found| may_refuse(&core.agents, &agent, found, is_past))
    });
    let warn = |status: Status| match needs_trial {
        true => Status::new(
            status.code(),
            format!(
                "{}; if endpoint {endpoint} does not start either, run `lakebed platform adopt {endpoint}`",
                status.message()
            ),
        ),
        false => status,
    };
    let has_none = saved.map_err(warn)?.roles == 0;
    if has_none && !needs_trial {
        return Ok(Vec::new());
    }
    let apply = async |channel| {
        let applied = EndpointPasswordsClient::new(channel)
            .apply_passwords(second)
            .await?;
        Ok(Response::new(notices::of(&applied)))
    };
    match calls.call(&info, TIMEOUT, apply).await {
        Err(status) if has_none => Ok(vec![format!(
            "endpoint {endpoint} did not start: {}",
            status.message()
        )]),
        result => result,
    }
}
