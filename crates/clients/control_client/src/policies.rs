//! Sets and reads the policies of endpoints. A controller of an earlier release has none.

use std::collections::HashMap;
use std::time::Duration;

use lakebed_proto::endpoint_policy::MAX_NAMES;
use lakebed_proto::v1;
use lakebed_proto::v1::endpoint_policies_client::EndpointPoliciesClient;
use lakebed_proto::v1::tenant_limits_client::TenantLimitsClient;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::controller::Client;
use crate::controllers::Controllers;

/// The policies of some endpoints.
#[derive(Default)]
pub struct Policies(HashMap<String, v1::EndpointPolicyInfo>);

impl Policies {
    /// Asks one controller.
    ///
    /// # Errors
    /// Those of `ListEndpointPolicies`.
    pub async fn fetch(channel: Channel, endpoints: &[v1::EndpointInfo]) -> Result<Policies, Status> {
        let (mut client, mut all) = (EndpointPoliciesClient::new(channel), HashMap::new());
        for page in endpoints.chunks(MAX_NAMES) {
            let mut request = v1::ListEndpointPoliciesRequest::default();
            request.names = page.iter().map(|endpoint| endpoint.name.clone()).collect();
            let listed = match client.list_endpoint_policies(request).await {
                Err(status) if is_unsupported(&status) => break,
                listed => listed?.into_inner().endpoints,
            };
            all.extend(listed.into_iter().map(|info| (info.name.clone(), info)));
        }
        Ok(Policies(all))
    }

    /// As [`fetch`](Self::fetch), with failover.
    ///
    /// # Errors
    /// No controller responds.
    pub async fn fetch_from_any(
        controllers: &Controllers,
        timeout: Duration,
        endpoints: &[v1::EndpointInfo],
    ) -> Result<Policies, Status> {
        let fetch = |_, channel| Policies::fetch(channel, endpoints);
        controllers.hedge(timeout, fetch, |_| false).await.1
    }

    /// `None` if the endpoint was deleted or replaced meanwhile, or the controller has no policies.
    pub fn of(&self, endpoint: &v1::EndpointInfo) -> Option<&v1::EndpointPolicyInfo> {
        self.0.get(&endpoint.name).filter(|info| info.id == endpoint.id)
    }

    /// The endpoint under its read-only name, for a connection string. `None` if it has no readers.
    pub fn read_only(&self, endpoint: &v1::EndpointInfo) -> Option<v1::EndpointInfo> {
        Some(v1::EndpointInfo {
            name: self.of(endpoint)?.group.as_ref()?.name.clone(),
            mode: v1::EndpointMode::Replica.into(),
            ..endpoint.clone()
        })
    }
}

/// The error for a request for the read-only connection string of an endpoint without readers.
pub fn no_readers(endpoint: &str) -> Status {
    Status::failed_precondition(format!(
        "endpoint {endpoint} has no readers; add some to the branch's primary with `lakebed endpoint update NAME --readers 2`"
    ))
}

/// Creates an endpoint. Without a policy, this works with any release.
///
/// # Errors
/// The controller's refusal.
pub async fn create(
    channel: Channel,
    endpoint: v1::CreateEndpointRequest,
    policy: v1::EndpointPolicyChange,
) -> Result<Response<v1::EndpointInfo>, Status> {
    if policy == Default::default() {
        return Client::new(channel).create_endpoint(endpoint).await;
    }
    let mut request = v1::CreateEndpointWithPolicyRequest::default();
    (request.endpoint, request.policy) = (Some(endpoint), Some(policy));
    let result = EndpointPoliciesClient::new(channel.clone())
        .create_endpoint_with_policy(request)
        .await;
    confirm(channel, policy, result.map_err(explain)?).await
}

/// Changes an endpoint. Without a change of its policy, this works with any release.
///
/// # Errors
/// The controller's refusal.
pub async fn update(
    channel: Channel,
    update: v1::UpdateEndpointRequest,
    policy: v1::EndpointPolicyChange,
) -> Result<Response<v1::EndpointInfo>, Status> {
    if policy == Default::default() {
        return Client::new(channel).update_endpoint(update).await;
    }
    let mut request = v1::UpdateEndpointWithPolicyRequest::default();
    (request.name, request.change, request.policy) = (update.name, update.change, Some(policy));
    let result = EndpointPoliciesClient::new(channel.clone())
        .update_endpoint_with_policy(request)
        .await;
    confirm(channel, policy, result.map_err(explain)?).await
}

/// Release 0.3.0 ignores the option for a standby, and 0.4.0 ranges and windows.
async fn confirm(
    channel: Channel,
    change: v1::EndpointPolicyChange,
    response: Response<v1::EndpointInfo>,
) -> Result<Response<v1::EndpointInfo>, Status> {
    let has_window = change
        .maintenance_window
        .is_some_and(|it| it != Default::default());
    let asked = [
        change.standby == Some(true),
        change.autosize == Some(true),
        has_window,
    ];
    if asked.contains(&true) {
        let policies = Policies::fetch(channel, std::slice::from_ref(response.get_ref())).await?;
        let stored = policies.of(response.get_ref()).map_or(asked, |it| {
            let policy = it.policy.unwrap_or_default();
            [
                it.standby.is_some(),
                policy.autosize,
                policy.maintenance_window.is_some(),
            ]
        });
        if asked.iter().zip(stored).any(|(asked, stored)| *asked && !stored) {
            return Err(explain(Status::unimplemented("")));
        }
    }
    Ok(response)
}

/// Changes a tenant's limits, which include defaults that earlier releases ignore.
///
/// # Errors
/// The controller's refusal.
pub async fn set_limits(
    channel: Channel,
    request: v1::SetLimitsRequest,
) -> Result<v1::LimitsOfTenant, Status> {
    let has_default = request.local_disk_bytes.is_some_and(|it| it.value.is_some());
    let has_size = !request.size().is_empty();
    let limits = TenantLimitsClient::new(channel)
        .set_limits(request)
        .await?
        .into_inner();
    match has_default && limits.local_disk_bytes == 0 || has_size && limits.size.is_empty() {
        true => Err(explain(Status::unimplemented(""))),
        false => Ok(limits),
    }
}

/// The readers behind a name, if it is a read-only name. The caller limits the time.
///
/// # Errors
/// No controller responds.
pub async fn resolve_readers(
    controllers: &Controllers,
    name: &str,
) -> Result<Option<v1::ReaderGroup>, Status> {
    let send = |_, channel| async move {
        let request = v1::EndpointRef {
            name: name.to_owned(),
        };
        match EndpointPoliciesClient::new(channel)
            .resolve_readers(request)
            .await
        {
            Err(status) if status.code() == Code::NotFound || is_unsupported(&status) => Ok(None),
            result => result.map(|group| Some(group.into_inner())),
        }
    };
    controllers.hedge(Duration::MAX, send, |_| false).await.1
}

fn is_unsupported(status: &Status) -> bool {
    status.code() == Code::Unimplemented
}

fn explain(status: Status) -> Status {
    match is_unsupported(&status) {
        true => Status::failed_precondition(
            "a controller is too old for one of these options; upgrade all controllers first",
        ),
        false => status,
    }
}
