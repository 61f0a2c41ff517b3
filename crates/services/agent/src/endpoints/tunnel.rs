//! Tunnels: they carry a gateway's connections to a compute, which listens only on loopback.

use std::os::fd::AsFd;
use std::sync::Arc;

use bytes::BytesMut;
use lakebed_auth::Target;
use lakebed_proto::access::TUNNELS;
use lakebed_proto::v1;
use lakebed_transport::Socket;
use lakebed_transport::frame::{self, Frame, Inbound};
use lakebed_transport::stream::door::PATIENCE;
use lakebed_transport::stream::{connect, part};
use rustix::net::sockopt::set_tcp_user_timeout;
use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::net::TcpStream;
use tonic::Status;

use super::Agent;

const MAX_REQUEST_BYTES: usize = 1024;

pub(super) async fn serve(agent: Arc<Agent>, mut socket: Socket) {
    let opened = tokio::time::timeout(PATIENCE, open(&agent, &mut socket)).await;
    match opened.unwrap_or_else(|_| Err(Status::deadline_exceeded("the tunnel was not opened in time"))) {
        Ok(mut compute) => {
            // A client or backend may stop reading for any length of time. Keepalives still find a dead peer.
            let is_patient = [socket.as_fd(), compute.as_fd()]
                .into_iter()
                .all(|side| set_tcp_user_timeout(side, 0).is_ok());
            if is_patient && socket.write_all(&[0]).await.is_ok() && socket.flush().await.is_ok() {
                let _ = copy_bidirectional(&mut socket, &mut compute).await;
            }
        }
        Err(status) => {
            let mut refusal = BytesMut::from(&[1][..]);
            frame::put_end(&status, &mut refusal);
            part(&mut socket, &refusal).await;
        }
    }
}

async fn open(agent: &Agent, socket: &mut Socket) -> Result<TcpStream, Status> {
    socket
        .peer()
        .caller()?
        .require("a tunnel", TUNNELS, Target::Cluster)?;
    let mut inbound = Inbound::at_most(MAX_REQUEST_BYTES);
    let request: v1::Tunnel = loop {
        match inbound
            .next()
            .map_err(|error| Status::invalid_argument(error.to_string()))?
        {
            Some(Frame::Message(request)) => break request,
            None if inbound.read(socket).await? > 0 => {}
            _ => return Err(Status::cancelled("the gateway closed the tunnel")),
        }
    };
    let awake = agent
        .known(&request.endpoint)
        .and_then(|slot| slot.run())
        .map(|run| run.awake.borrow().clone());
    let awake = awake.filter(|awake| awake.ticket == request.ticket);
    let awake = awake.ok_or_else(|| Status::unavailable("the compute has stopped"))?;
    match if request.pooler {
        awake.pooler_port
    } else {
        awake.port
    } {
        0 => Err(Status::failed_precondition("the endpoint has no pooler")),
        port => connect(&format!("127.0.0.1:{port}"))
            .await
            .map_err(|error| Status::unavailable(format!("cannot connect to the compute: {error}"))),
    }
}
