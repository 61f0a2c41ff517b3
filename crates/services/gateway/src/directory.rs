//! What a gateway asks of the controllers.

use std::time::Duration;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use lakebed_control_client::controller::Client;
use lakebed_control_client::{controllers, policies};
use lakebed_proto::v1;
use tonic::{Code, Response, Status};

/// The control plane. Callers limit the time of each call.
#[async_trait]
pub trait Directory: Send + Sync + 'static {
    /// `ResolveEndpoint`.
    async fn resolve(&self, name: &str) -> Result<v1::EndpointInfo, Status>;
    /// `ResolveReaders`; `None` if it is no read-only name.
    async fn resolve_readers(&self, _name: &str) -> Result<Option<v1::ReaderGroup>, Status> {
        Ok(None)
    }
    /// `RegisterGateway`.
    async fn register(&self, gateway: v1::GatewayInfo) -> Result<v1::RegisterGatewayResponse, Status>;
    /// `ReportParkedSessions`.
    async fn report_parked(&self, _report: v1::ParkedSessions) -> Result<(), Status> {
        Ok(())
    }
}

/// The controllers of a cluster.
pub struct Controllers(controllers::Controllers);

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
        for address in addresses {
            let channel = lakebed_transport::connect_lazy(address);
            channel.with_context(|| format!("invalid controller address `{address}`"))?;
        }
        Ok(Controllers(controllers::Controllers::new(addresses.to_vec())))
    }

    async fn ask<T, F>(&self, call: impl Fn(Client) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        // The callers of `Directory` limit the time.
        self.0
            .call_idempotent(Duration::MAX, call, is_unknown_name)
            .await
            .1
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

    async fn resolve_readers(&self, name: &str) -> Result<Option<v1::ReaderGroup>, Status> {
        policies::resolve_readers(&self.0, name).await
    }

    async fn report_parked(&self, report: v1::ParkedSessions) -> Result<(), Status> {
        self.0.report_parked(&report).await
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
