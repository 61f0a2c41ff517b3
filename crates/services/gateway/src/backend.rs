//! Connections to a compute: direct on the same host, otherwise through its agent.

use std::io;
use std::net::Ipv4Addr;

use bytes::BytesMut;
use lakebed_pgwire::frontend;
use lakebed_pgwire::message::Authentication;
use lakebed_pgwire::scram::{ClientKey, KeyLogin, SCRAM_SHA_256, ServerSignature};
use lakebed_proto::v1;
use lakebed_transport::Socket;
use lakebed_transport::frame::{self, Frame, Inbound};
use lakebed_transport::stream::{self, TUNNEL};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::endpoints::Environment;
use crate::link::Link;
use crate::wire::{BackendWire, Wire};

/// Connects to Postgres or an older agent's PgBouncer. The caller limits the time.
pub async fn connect(environment: &Environment, link: &Link, pooler: bool) -> io::Result<BackendWire> {
    let awake = link.awake();
    let stream = if is_direct(environment, link) {
        let port =
            u16::try_from(if pooler { awake.pooler_port } else { awake.port }).map_err(io::Error::other)?;
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        stream.set_nodelay(true)?;
        stream.into()
    } else {
        tunnel(link, pooler).await?
    };
    // The port of a compute that has stopped may be another's by now.
    if link.has_ended() {
        return Err(io::Error::other("the compute has stopped"));
    }
    Ok(Wire::over(stream))
}

fn is_direct(environment: &Environment, link: &Link) -> bool {
    environment.config.direct && link.is_local(environment)
}

/// Proves that the connections made so far lead to the link's compute. After a crash its successor has the same port, and the
/// end of the link may arrive later. The agent opens a tunnel only while the compute with the link's ticket runs.
pub async fn confirm(environment: &Environment, link: &Link) -> io::Result<()> {
    if is_direct(environment, link) {
        tunnel(link, false).await?;
    }
    Ok(())
}

async fn tunnel(link: &Link, pooler: bool) -> io::Result<Socket> {
    let route = link.route();
    let request = v1::Tunnel {
        endpoint: route.name.clone(),
        ticket: link.awake().ticket,
        pooler,
        lake: None,
    };
    let mut stream = stream::open(&route.agent_address).await?;
    // This timeout also ends a connection whose peer merely does not read, such as a COPY that waits for a lock. The link
    // notices a dead host.
    rustix::net::sockopt::set_tcp_user_timeout(&stream, 0)?;
    let mut out = BytesMut::from(&TUNNEL.bytes()[..]);
    frame::put(&request, &mut out).map_err(io::Error::other)?;
    stream.write_all(&out).await?;
    stream.flush().await?;
    if stream.read_u8().await? == 0 {
        return Ok(stream);
    }
    let mut inbound = Inbound::at_most(8 << 10);
    while inbound.read(&mut stream).await? > 0 {
        if let Some(Frame::End(end)) = inbound.next::<v1::Tunnel>().map_err(io::Error::other)? {
            return Err(io::Error::other(end.reason));
        }
    }
    Err(io::Error::other("the agent refused the tunnel"))
}

/// The gateway's side of a SCRAM login to a backend.
pub enum Scram<'a> {
    Started(KeyLogin<'a>),
    Responded(ServerSignature),
    Verified,
    Done,
}

impl<'a> Scram<'a> {
    pub fn start(key: &'a ClientKey, out: &mut BytesMut) -> Self {
        let login = KeyLogin::new(key, rand::random());
        frontend::sasl_initial(out, SCRAM_SHA_256, login.message().as_bytes());
        Scram::Started(login)
    }

    /// `None` if the backend's message is invalid or out of order.
    pub fn step(self, request: Authentication, out: &mut BytesMut) -> Option<Self> {
        match (self, request) {
            (Scram::Started(login), Authentication::SaslContinue(challenge)) => {
                let (response, signature) = login.respond(&challenge).ok()?;
                frontend::sasl_response(out, response.as_bytes());
                Some(Scram::Responded(signature))
            }
            (Scram::Responded(signature), Authentication::SaslFinal(last)) => {
                signature.matches(&last).then_some(Scram::Verified)
            }
            (Scram::Verified, Authentication::Ok) => Some(Scram::Done),
            _ => None,
        }
    }
}
