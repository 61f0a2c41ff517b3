//! The agent's connection to the controllers.

use std::sync::Mutex;
use std::time::Duration;

use lakebed_control_client::controller::{Client, connect_any, told};
use lakebed_proto::v1;
use tonic::{Code, Response, Status};

use crate::lock;

/// Shorter than the time after which a silent agent is taken for dead, so that a frozen controller is left in time.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Controllers {
    addresses: Vec<String>,
    client: Mutex<Option<Client>>,
}

impl Controllers {
    pub fn new(addresses: Vec<String>) -> Controllers {
        Controllers {
            addresses,
            client: Mutex::default(),
        }
    }

    /// One attempt. A failure that is not the controller's answer is `UNAVAILABLE`.
    pub async fn call<T, F>(&self, request: impl FnOnce(Client) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let attempt = async {
            let known = lock(&self.client).clone();
            let client = match known {
                Some(client) => client,
                None => {
                    let (_, client) = connect_any(&self.addresses)
                        .await
                        .map_err(|error| Status::unavailable(format!("{error:#}")))?;
                    lock(&self.client).insert(client).clone()
                }
            };
            request(client).await
        };
        let failure = match tokio::time::timeout(TIMEOUT, attempt).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status))
                if !matches!(
                    status.code(),
                    Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal
                ) =>
            {
                return Err(status);
            }
            Ok(Err(status)) => format!("{:#}", told(status)),
            Err(_) => format!("no controller answered within {TIMEOUT:?}"),
        };
        *lock(&self.client) = None;
        Err(Status::unavailable(failure))
    }

    pub async fn claim(&self, name: &str, agent: &str, running: bool) -> Result<v1::EndpointInfo, Status> {
        let request = v1::ClaimEndpointRequest {
            name: name.to_owned(),
            agent: agent.to_owned(),
            running,
        };
        self.call(async |mut client| client.claim_endpoint(request).await)
            .await
    }

    pub async fn resolve(&self, name: &str) -> Result<v1::EndpointInfo, Status> {
        let request = v1::EndpointRef {
            name: name.to_owned(),
        };
        self.call(async |mut client| client.resolve_endpoint(request).await)
            .await
    }
}
