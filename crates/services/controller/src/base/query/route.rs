//! The two ways to a compute.

use std::io;

use bytes::BytesMut;
use lakebed_pgwire::target::Ssl;
use lakebed_pgwire::{Binding, SslMode, frontend};
use lakebed_proto::v1;
use lakebed_transport::frame::{self, Frame, Inbound};
use lakebed_transport::on_behalf_of;
use lakebed_transport::stream::{self, TUNNEL};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const MAX_ANSWER_BYTES: usize = 8 << 10;

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for S {}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    /// As any client.
    Gateway,
    /// To the Unix socket of a running compute, which usually asks for no password. Only after a login at a gateway.
    Agent,
}

/// A connection before its startup packet.
pub(super) struct Connection {
    pub stream: BufReader<Box<dyn Stream>>,
    pub binding: Binding,
    pub end_point: Option<Vec<u8>>,
}

impl Connection {
    fn new(stream: impl Stream + 'static) -> Connection {
        Connection {
            stream: BufReader::new(Box::new(stream)),
            binding: Binding::Disable,
            end_point: None,
        }
    }

    pub async fn send(&mut self, write: impl FnOnce(&mut BytesMut)) -> io::Result<()> {
        let mut out = BytesMut::new();
        write(&mut out);
        self.stream.write_all(&out).await?;
        self.stream.flush().await
    }
}

impl Route {
    /// The caller limits the time.
    pub(super) async fn open(self, endpoint: &v1::EndpointInfo) -> io::Result<Connection> {
        match (self, &endpoint.gateway) {
            (Route::Gateway, Some(gateway)) => to_gateway(gateway).await,
            (Route::Gateway, None) => Err(io::Error::other("no gateway is running")),
            (Route::Agent, _) => on_behalf_of(None, through_agent(endpoint)).await,
        }
    }
}

async fn to_gateway(gateway: &v1::GatewayInfo) -> io::Result<Connection> {
    let mut socket = TcpStream::connect(&gateway.address).await?;
    socket.set_nodelay(true)?;
    if !gateway.tls {
        return Ok(Connection::new(socket));
    }
    let (peer, mut request) = (socket.peer_addr()?.ip(), BytesMut::new());
    frontend::ssl_request(&mut request);
    socket.write_all(&request).await?;
    if socket.read_u8().await? != b'S' {
        return Err(io::Error::other("the gateway declined TLS"));
    }
    // A controller does not know the CA of a gateway's certificate, so channel binding authenticates the gateway.
    let binding = if peer.is_loopback() {
        Binding::Prefer
    } else {
        Binding::Require
    };
    let ssl = Ssl {
        mode: SslMode::Require,
        root: None,
        own: None,
        binding,
    };
    // A host name could select an endpoint.
    let secured = lakebed_pgtls::secure(socket, &peer.to_string(), &ssl)
        .await
        .map_err(io::Error::other)?;
    Ok(Connection {
        binding,
        end_point: secured.end_point,
        ..Connection::new(secured.stream)
    })
}

async fn through_agent(endpoint: &v1::EndpointInfo) -> io::Result<Connection> {
    let request = v1::Tunnel {
        endpoint: endpoint.name.clone(),
        lake: Some(v1::LakeTunnel {
            endpoint_id: endpoint.id,
            wake: false,
        }),
        ..Default::default()
    };
    let mut out = BytesMut::from(&TUNNEL.bytes()[..]);
    frame::put(&request, &mut out).map_err(io::Error::other)?;
    let mut socket = stream::open(&endpoint.agent_address).await?;
    socket.write_all(&out).await?;
    socket.flush().await?;
    // The kind of the frame says the same.
    socket.read_u8().await?;
    let mut inbound = Inbound::at_most(MAX_ANSWER_BYTES);
    while inbound.read(&mut socket).await? > 0 {
        match inbound.next::<v1::LakeLink>().map_err(io::Error::other)? {
            Some(Frame::Message(link)) if link.timeline == endpoint.timeline => {
                return Ok(Connection::new(socket));
            }
            Some(Frame::Message(_)) => return Err(io::Error::other("its compute has stopped")),
            Some(Frame::End(end)) => return Err(io::Error::other(end.reason)),
            None => {}
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}
