//! What both sides of the `NodeHealth` service agree on.

use std::error::Error;
use std::time::Duration;

use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::reason::{Reason, Topic};

/// The interval between reports, and the time that a check may take.
pub const ROUND: Duration = Duration::from_secs(2);
/// The most peers that a process probes in one round.
pub const MAX_PROBES: usize = 64;
/// The prefix of an address that serves no gRPC. A probe only connects to it.
pub const TCP_ONLY: &str = "tcp://";
/// More than a jumbo frame, so that a probe fails on a path that drops only large packets.
const PADDING_BYTES: usize = 10_000;

/// Resolves the name of a node, connects, authenticates and exchanges one message. The caller limits the time.
///
/// # Errors
/// The cause of the failure.
pub async fn probe(address: &str) -> Result<(), String> {
    let cause = |error: &(dyn Error + 'static)| {
        let causes = std::iter::successors(Some(error), |error| (*error).source());
        causes.last().unwrap_or(error).to_string()
    };
    if let Some(address) = address.strip_prefix(TCP_ONLY) {
        return tokio::net::TcpStream::connect(address)
            .await
            .map(drop)
            .map_err(|error| cause(&error));
    }
    let channel = crate::connect(address).await.map_err(|error| cause(&error))?;
    let mut request = Request::new(());
    let padding = "X".repeat(PADDING_BYTES).parse().expect("ASCII");
    request.metadata_mut().insert(crate::metadata::PADDING, padding);
    ping(channel, request)
        .await
        .map(drop)
        .map_err(|status| cause(&status))
}

/// Exchanges one message with a node. The caller limits the time.
///
/// # Errors
/// The connection fails, or the node refuses the credential.
pub async fn ping(channel: Channel, request: Request<()>) -> Result<Response<()>, Status> {
    let mut client = tonic::client::Grpc::new(channel);
    client
        .ready()
        .await
        .map_err(|error| Status::from_error(error.into()))?;
    // No node has this method, so those of every release respond alike.
    let path = PathAndQuery::from_static("/lakebed.v1.NodeHealth/Probe");
    match client
        .unary(request, path, tonic_prost::ProstCodec::default())
        .await
    {
        Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(())),
        result => result,
    }
}

/// Whether the error of a compute that reported no reason blames its host. Otherwise use [`Reason::may_be_host`].
pub fn is_host_failure(message: &str) -> bool {
    crate::compat::mentions(message, Topic::Reason(Reason::HostFailure))
}
