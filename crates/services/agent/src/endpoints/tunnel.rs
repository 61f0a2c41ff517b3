//! Tunnels: they carry the connections of gateways and lake workers to a compute, which listens only on its host.

use std::os::fd::AsFd;
use std::sync::Arc;

use bytes::BytesMut;
use lakebed_auth::{Role, Target};
use lakebed_proto::access::TUNNELS;
use lakebed_proto::v1;
use lakebed_transport::Socket;
use lakebed_transport::frame::{self, Frame, Inbound};
use lakebed_transport::stream::door::PATIENCE;
use lakebed_transport::stream::part;
use rustix::net::sockopt::set_tcp_user_timeout;
use tokio::io::{AsyncWriteExt, copy_bidirectional, copy_bidirectional_with_sizes};
use tonic::Status;

use super::{Agent, lake};
use crate::computes::Stream;

const MAX_REQUEST_BYTES: usize = 1024;
/// Workers copy whole tables.
const LAKE_BUFFER_BYTES: usize = 128 << 10;

pub(super) async fn serve(agent: Arc<Agent>, mut socket: Socket) {
    let served = async {
        let request = tokio::time::timeout(PATIENCE, read_request(&mut socket)).await;
        let request =
            request.map_err(|_| Status::deadline_exceeded("the tunnel was not opened in time"))??;
        match request.lake {
            Some(lake) => serve_worker(&agent, &mut socket, &request.endpoint, lake).await,
            None => serve_gateway(&agent, &mut socket, &request).await,
        }
    };
    if let Err(status) = served.await {
        let mut refusal = BytesMut::from(&[1][..]);
        frame::put_end(&status, &mut refusal);
        part(&mut socket, &refusal).await;
    }
}

async fn read_request(socket: &mut Socket) -> Result<v1::Tunnel, Status> {
    let caller = socket.peer().caller()?;
    caller.require("a tunnel", &[Role::Gateway, Role::Lake], Target::Cluster)?;
    let mut inbound = Inbound::at_most(MAX_REQUEST_BYTES);
    let request: v1::Tunnel = loop {
        match inbound
            .next()
            .map_err(|error| Status::invalid_argument(error.to_string()))?
        {
            Some(Frame::Message(request)) => break request,
            None if inbound.read(socket).await? > 0 => {}
            _ => return Err(Status::cancelled("the caller closed the tunnel")),
        }
    };
    match request.lake {
        Some(_) => caller.require("a tunnel to the Unix socket", &[Role::Lake], Target::Cluster)?,
        None => caller.require("a tunnel to the Postgres port", TUNNELS, Target::Cluster)?,
    }
    Ok(request)
}

async fn serve_gateway(agent: &Agent, socket: &mut Socket, request: &v1::Tunnel) -> Result<(), Status> {
    let mut compute = open(agent, request).await?;
    if accept(socket, &[0]).await {
        let _ = copy_bidirectional(socket, &mut compute).await;
    }
    Ok(())
}

async fn serve_worker(
    agent: &Arc<Agent>,
    socket: &mut Socket,
    endpoint: &str,
    request: v1::LakeTunnel,
) -> Result<(), Status> {
    let mut answer = BytesMut::from(&[0][..]);
    let Some(mut compute) = lake::connect(agent, endpoint, request).await? else {
        let suspended = v1::LakeLink {
            suspended: true,
            ..Default::default()
        };
        frame::put(&suspended, &mut answer)?;
        part(socket, &answer).await;
        return Ok(());
    };
    frame::put(&compute.link, &mut answer)?;
    if accept(socket, &answer).await {
        tokio::select! {
            _ = copy_bidirectional_with_sizes(socket, &mut compute.stream, LAKE_BUFFER_BYTES, LAKE_BUFFER_BYTES) => {}
            () = lake::drained(&compute.run) => {}
        }
    }
    Ok(())
}

/// Returns whether the answer was sent.
async fn accept(socket: &mut Socket, answer: &[u8]) -> bool {
    // A client or backend may stop reading for any length of time. Keepalives still find a dead peer.
    set_tcp_user_timeout(socket.as_fd(), 0).is_ok()
        && socket.write_all(answer).await.is_ok()
        && socket.flush().await.is_ok()
}

async fn open(agent: &Agent, request: &v1::Tunnel) -> Result<Stream, Status> {
    let stopped = || Status::unavailable("the compute has stopped");
    let run = agent.run_of(&request.endpoint).ok_or_else(stopped)?;
    if run.awake.borrow().ticket != request.ticket {
        return Err(stopped());
    }
    let stream = run.process.access.connect().await;
    stream.map_err(|error| Status::unavailable(format!("cannot connect to the compute: {error}")))
}
