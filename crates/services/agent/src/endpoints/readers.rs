//! Tells gateways whether a replica can take new sessions.

use std::time::Duration;

use lakebed_proto::v1;
use lakebed_proto::v1::reader_probes_server::ReaderProbes;
use lakebed_types::Lsn;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::{Request, Response, Status};

use super::service::Service;
use crate::computes::Process;

const TIMEOUT: Duration = Duration::from_secs(3);

#[tonic::async_trait]
impl ReaderProbes for Service {
    async fn probe_reader(
        &self,
        request: Request<v1::EndpointRef>,
    ) -> Result<Response<v1::ReaderHealth>, Status> {
        let slot = self.0.known(&request.get_ref().name).unwrap_or_default();
        let examined = tokio::time::timeout(TIMEOUT, async { examine(&slot.run()?.process).await });
        let state = slot.status().state;
        let mut health = examined.await.ok().flatten().unwrap_or_default();
        health.state = state;
        Ok(Response::new(health))
    }
}

async fn examine(process: &Process) -> Option<v1::ReaderHealth> {
    // A frozen postmaster causes no lag. An SSLRequest needs its response, but no login, and is not logged.
    let mut request = Default::default();
    postgres_protocol::message::frontend::ssl_request(&mut request);
    let mut socket = process.access.connect_locally().await.ok()?;
    socket.write_all(&request).await.ok()?;
    socket.read_u8().await.ok()?;
    drop(socket);
    let (_, body) = process.admin_get("/v1/status", TIMEOUT).await.ok()?;
    let status: serde_json::Value = serde_json::from_slice(&body).ok()?;
    let (replica, mut health) = (&status["replica"], v1::ReaderHealth::default());
    health.lag_ms = Some((replica["lag_seconds"].as_f64()? * 1000.0) as u64);
    health.replay_lsn = replica["replay_lsn"].as_str()?.parse::<Lsn>().ok()?.0;
    health.commit_lsn = health.replay_lsn.checked_add(replica["lag_bytes"].as_u64()?)?;
    Some(health)
}
