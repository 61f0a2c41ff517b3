//! What a gateway asks of the controllers.

use std::collections::HashMap;
use std::sync::Mutex;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use lakebed_control_client::controller::Client;
use lakebed_control_client::hedge::first_success;
use lakebed_proto::v1;
use tonic::{Code, Response, Status};

use crate::lock;

/// The control plane. Callers limit the time of each call.
#[async_trait]
pub trait Directory: Send + Sync + 'static {
    /// `ResolveEndpoint`.
    async fn resolve(&self, name: &str) -> Result<v1::EndpointInfo, Status>;
    /// `RegisterGateway`.
    async fn register(&self, gateway: v1::GatewayInfo) -> Result<v1::RegisterGatewayResponse, Status>;
}

/// The controllers of a cluster.
pub struct Controllers {
    clients: HashMap<String, Client>,
    /// The controller that answered last is asked first.
    order: Mutex<Vec<String>>,
}

impl Controllers {
    /// Connects when the first call is made.
    ///
    /// # Errors
    /// There is no address, or an invalid one.
    pub fn new(addresses: &[String]) -> anyhow::Result<Controllers> {
        ensure!(
            !addresses.is_empty(),
            "`controllers` in table [node] is empty: a gateway needs them to find endpoints"
        );
        let mut clients = HashMap::new();
        for address in addresses {
            let channel = lakebed_transport::connect_lazy(address);
            let channel = channel.with_context(|| format!("invalid controller address `{address}`"))?;
            clients.insert(address.clone(), Client::new(channel));
        }
        Ok(Controllers {
            clients,
            order: Mutex::new(addresses.to_vec()),
        })
    }

    async fn ask<T, F>(&self, call: impl Fn(Client) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let order = lock(&self.order).clone();
        let ask = |address: &String| {
            let (response, address) = (call(self.clients[address].clone()), address.clone());
            async move { Ok::<_, Status>((response.await?.into_inner(), address)) }
        };
        let answer = first_success(&order, ask, is_unknown_name).await;
        let (response, address) = answer.expect("there is a controller")?;
        lock(&self.order).sort_by_key(|other| *other != address);
        Ok(response)
    }
}

#[async_trait]
impl Directory for Controllers {
    async fn resolve(&self, name: &str) -> Result<v1::EndpointInfo, Status> {
        self.ask(|mut client| {
            let request = v1::EndpointRef {
                name: name.to_owned(),
            };
            async move { client.resolve_endpoint(request).await }
        })
        .await
    }

    async fn register(&self, gateway: v1::GatewayInfo) -> Result<v1::RegisterGatewayResponse, Status> {
        self.ask(|mut client| {
            let request = gateway.clone();
            async move { client.register_gateway(request).await }
        })
        .await
    }
}

pub(crate) fn is_unknown_name(status: &Status) -> bool {
    matches!(status.code(), Code::NotFound | Code::InvalidArgument)
}

/// The server's message, or the transport's deepest cause.
pub(crate) fn cause(status: &Status) -> String {
    let causes = std::iter::successors(std::error::Error::source(status), |error| error.source());
    match causes.last() {
        Some(deepest) => deepest.to_string(),
        None if status.message().is_empty() => status.code().description().to_owned(),
        None => status.message().to_owned(),
    }
}
