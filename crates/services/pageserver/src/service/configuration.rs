//! A branch's stored configuration. Each response has a token, without which a late request could undo a later activation.

use std::sync::Arc;

use lakebed_proto::metadata::FENCING_TOKEN;
use lakebed_proto::v1;
use tonic::{Response, Status};

use super::status;
use crate::timeline::Timeline;

pub(super) fn get(timeline: &Timeline, with_files: bool) -> Response<v1::BranchConfiguration> {
    // First, so that it is no newer than the configuration.
    let token = timeline.auxiliary_files().activation_token();
    respond(timeline.auxiliary_files().configuration(with_files), &token)
}

pub(super) async fn change(
    timeline: &Arc<Timeline>,
    request: v1::ChangeConfigurationRequest,
    token: Option<&[u8]>,
) -> Result<Response<v1::ChangeConfigurationResponse>, Status> {
    let changed = timeline.auxiliary_files().change_configuration(request, token);
    let Some(token) = changed.map_err(|error| status(error.into()))? else {
        return Err(Status::aborted(
            "nothing was changed: a compute started or the configuration was edited meanwhile; retry",
        ));
    };
    timeline.flush().await.map_err(|error| status(error.into()))?;
    Ok(respond(v1::ChangeConfigurationResponse {}, &token))
}

fn respond<T>(message: T, token: &str) -> Response<T> {
    let mut response = Response::new(message);
    response
        .metadata_mut()
        .insert(FENCING_TOKEN, token.parse().expect("a token is ASCII"));
    response
}
