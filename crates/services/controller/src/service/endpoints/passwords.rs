//! Has an endpoint's agent carry its passwords across a reset or restore.

use std::time::Duration;

use lakebed_proto::v1;
use lakebed_proto::v1::endpoint_passwords_client::EndpointPasswordsClient;
use lakebed_types::{TenantId, TimelineId};
use tonic::Status;

use super::inheritance::primary_of;
use crate::service::Service;

/// Longer than the agent allows for the start that reads them.
const TIMEOUT: Duration = Duration::from_secs(30);

impl Service {
    /// Returns the timeline's primary endpoint if it has passwords to keep. A failure must not prevent the restore of a
    /// broken branch, and the agent reports it among the endpoint's notices.
    pub(in crate::service) async fn save_passwords(
        &self,
        tenant: TenantId,
        timeline: TimelineId,
    ) -> Option<v1::EndpointInfo> {
        let (name, endpoint) = primary_of(&self.0.raft.state(), tenant, timeline)?;
        // No agent has ever run it.
        if endpoint.generation == 0 {
            return None;
        }
        let save = async {
            let info = self.0.place_endpoint(name.as_str()).await?;
            let request = v1::EndpointRef {
                name: name.to_string(),
            };
            let call = async |channel| {
                EndpointPasswordsClient::new(channel)
                    .save_passwords(request)
                    .await
            };
            let saved = self.call_agent(&info, TIMEOUT, call).await?;
            Ok((saved.roles > 0).then_some(info))
        };
        save.await.unwrap_or_else(|status: Status| {
            tracing::warn!(endpoint = %name, error = status.message(), "cannot keep the endpoint's passwords");
            None
        })
    }

    /// To be called with the result of `save_passwords` once the new timeline is active.
    pub(in crate::service) async fn apply_passwords(
        &self,
        saved: Option<v1::EndpointInfo>,
    ) -> Result<(), Status> {
        let Some(info) = saved else { return Ok(()) };
        let request = v1::EndpointRef {
            name: info.name.clone(),
        };
        let call = async |channel| {
            EndpointPasswordsClient::new(channel)
                .apply_passwords(request)
                .await
        };
        self.call_agent(&info, TIMEOUT, call).await.map(drop).map_err(|status| {
            Status::failed_precondition(format!(
                "branch '{}' has its new state, but its passwords could not be carried over: {}; set them with \
                 `lakebed endpoint password {}`",
                info.branch,
                status.message(),
                info.name
            ))
        })
    }
}
