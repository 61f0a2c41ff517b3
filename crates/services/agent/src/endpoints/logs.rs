//! Serves the [server logs](crate::server_logs) to controllers.

use lakebed_proto::v1;
use lakebed_proto::v1::compute_logs_server::ComputeLogs;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::service::Service;

/// Each read takes a thread and a few MiB.
static READS: Semaphore = Semaphore::const_new(8);

#[tonic::async_trait]
impl ComputeLogs for Service {
    async fn read_compute_log(
        &self,
        request: Request<v1::ComputeLogRequest>,
    ) -> Result<Response<v1::ComputeLog>, Status> {
        let request = request.into_inner();
        let endpoint = request
            .endpoint
            .ok_or_else(|| Status::invalid_argument("the request has no endpoint"))?;
        let (agent, permit) = (self.0.clone(), READS.acquire().await);
        let read = tokio::task::spawn_blocking(move || {
            let (logs, _permit) = (&agent.computes.server_logs, permit);
            logs.read(
                &agent.info.name,
                &endpoint,
                request.from_unix_micros,
                request.backward,
            )
        });
        let read = read.await.map_err(std::io::Error::from).flatten();
        read.map(Response::new)
            .map_err(|error| Status::internal(error.to_string()))
    }
}
