//! What a load balancer sends before HTTP or TLS.

use std::io;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::Arc;

use lakebed_transport::{Protocol, Security, Socket};
use tokio::net::TcpStream;

const TLS_HANDSHAKE: u8 = 0x16;

type Reading = Pin<Box<dyn Future<Output = io::Result<Option<TcpStream>>> + Send>>;
pub(crate) type Reader = Arc<dyn Fn(TcpStream) -> Reading + Send + Sync>;

/// Returns a connection that began without TLS, after its preamble. The caller limits the time.
pub(crate) async fn skip(socket: Socket, reader: Reader) -> io::Result<Socket> {
    // A `Socket` cannot peek. Without TLS it has no buffer, so a second descriptor sees the same bytes.
    let stream = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
    let Some(stream) = reader(stream).await? else {
        return Ok(socket);
    };
    let mut first = [0];
    stream.peek(&mut first).await?;
    match Security::installed().filter(|security| security.is_node() && first == [TLS_HANDSHAKE]) {
        Some(security) => {
            security
                .clone()
                .accept(stream, socket.peer().address, Protocol::Http)
                .await
        }
        None => Ok(socket),
    }
}
