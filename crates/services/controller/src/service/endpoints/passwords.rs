//! Has an endpoint's agent carry its passwords across a reset or restore.

use std::time::Duration;

use lakebed_proto::v1;
use lakebed_proto::v1::endpoint_passwords_client::EndpointPasswordsClient;
use lakebed_types::{TenantId, TimelineId};
use tonic::{Code, Status};

use super::inheritance::primary_of;
use crate::service::Service;

/// Longer than the agent allows for the start that reads them.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The endpoint whose agent holds passwords, if there are any to keep.
type Saved = Result<Option<v1::EndpointInfo>, Status>;

impl Service {
    /// A failure must not prevent the restore of a broken branch, so the result is only passed to `apply_passwords`.
    pub(in crate::service) async fn save_passwords(&self, tenant: TenantId, timeline: TimelineId) -> Saved {
        let primary = primary_of(&self.0.raft.state(), tenant, timeline);
        // At generation 0, no agent has ever run it.
        let Some((name, _)) = primary.filter(|(_, endpoint)| endpoint.generation > 0) else {
            return Ok(None);
        };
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
    }

    /// To be called once the new timeline is active. Returns a notice if either step failed.
    pub(in crate::service) async fn apply_passwords(&self, saved: Saved) -> Option<String> {
        let failure = match saved.transpose()? {
            Ok(info) => {
                let request = v1::EndpointRef {
                    name: info.name.clone(),
                };
                let call = async |channel| {
                    EndpointPasswordsClient::new(channel)
                        .apply_passwords(request)
                        .await
                };
                self.call_agent(&info, TIMEOUT, call).await.err()?
            }
            Err(status) => status,
        };
        let cause = match failure.code() {
            Code::Unimplemented => "the endpoint's agent needs an upgrade",
            _ => failure.message(),
        };
        Some(format!(
            "could not keep passwords from `lakebed endpoint password`, so earlier ones or the parent's may be \
             valid; if you had set any, set them again: {cause}"
        ))
    }
}
