//! The PROXY protocol, by which a load balancer names the client of a connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lakebed_admin::AdminServer;
use ppp::{v1, v2};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::TcpStream;

use crate::networks::is_allowed;
use crate::refusal::{Reason, Refusal};

const MAX_TEXT_BYTES: usize = 107;
/// The fixed part of a binary header, which ends with the length of the rest.
const BINARY_PREFIX_BYTES: usize = 16;
/// A peek does not wait for a second byte.
const PEEK_INTERVAL: Duration = Duration::from_millis(20);

/// Where a connection comes from.
#[derive(Clone, Copy)]
pub struct Origin {
    pub address: SocketAddr,
    /// It is on this host. A load balancer's loopback address is not.
    pub is_local: bool,
    /// It comes from a load balancer's address without a header. Another gateway there may forward cancel requests.
    pub lacks_header: bool,
}

impl Origin {
    pub fn direct(peer: SocketAddr) -> Origin {
        let address = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        Origin {
            address,
            is_local: address.ip().is_loopback(),
            lacks_header: false,
        }
    }

    /// Consumes the header, if there is one. The caller limits the time.
    pub async fn resolve(
        self,
        stream: &mut TcpStream,
        proxies: &[String],
    ) -> io::Result<Result<Origin, Refusal>> {
        let (peer, mut first) = (self.address.ip(), [0]);
        stream.peek(&mut first).await?;
        // A startup packet begins with a zero byte, and TLS with 0x16.
        let has_header = matches!(&first, b"P" | b"\r");
        let is_proxy = !proxies.is_empty() && is_allowed(proxies, peer);
        Ok(match (is_proxy, has_header) {
            (_, false) => Ok(Origin {
                lacks_header: is_proxy,
                ..self
            }),
            (false, true) => Err(Reason::Protocol
                .because(format!(
                    "invalid startup packet; the gateway accepts no PROXY protocol header from {peer}"
                ))
                .hint("List load balancers in the gateway's `trusted_proxies`.")),
            (true, true) => match parse(&read(stream).await?) {
                Ok(client) => Ok(Origin {
                    is_local: false,
                    ..client.map_or(self, Origin::direct)
                }),
                Err(error) => {
                    Err(Reason::Protocol.because(format!("invalid PROXY protocol header: {error}")))
                }
            },
        })
    }

    pub fn admit_session(&self) -> Result<(), Refusal> {
        match self.lacks_header {
            false => Ok(()),
            true => Err(Reason::Protocol
                .because(format!(
                    "the gateway requires a PROXY protocol header from {}",
                    self.address.ip()
                ))
                .hint(
                    "Enable the protocol in the load balancer, or remove the address from `trusted_proxies`.",
                )),
        }
    }
}

/// Lets `proxies` send a header to the admin port, as some load balancers do with health checks.
pub fn accept_on_admin_port(server: AdminServer, proxies: &[String]) -> AdminServer {
    if proxies.is_empty() {
        return server;
    }
    let proxies: Arc<[String]> = proxies.into();
    server.with_preamble(move |stream| discard_header(stream, proxies.clone()))
}

async fn discard_header(mut stream: TcpStream, proxies: Arc<[String]>) -> io::Result<Option<TcpStream>> {
    if !is_allowed(&proxies, stream.peer_addr()?.ip().to_canonical()) {
        return Ok(None);
    }
    let mut start = [0; 2];
    loop {
        let length = stream.peek(&mut start).await?;
        match &start[..length] {
            // It may be a POST.
            [b'P'] => tokio::time::sleep(PEEK_INTERVAL).await,
            [b'P', b'R'] | [b'\r', ..] => break,
            _ => return Ok(None),
        }
    }
    parse(&read(&mut stream).await?).map_err(io::Error::other)?;
    Ok(Some(stream))
}

/// Reads no byte beyond the header, because TLS may follow.
async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut header = vec![0; v2::PROTOCOL_PREFIX.len()];
    stream.read_exact(&mut header).await?;
    if header == v2::PROTOCOL_PREFIX {
        let rest = stream.read_u32().await?.to_be_bytes();
        header.extend(rest);
        header.resize(
            BINARY_PREFIX_BYTES + usize::from(u16::from_be_bytes([rest[2], rest[3]])),
            0,
        );
        stream.read_exact(&mut header[BINARY_PREFIX_BYTES..]).await?;
    } else {
        while !header.contains(&b'\n') && header.len() < MAX_TEXT_BYTES {
            header.push(stream.read_u8().await?);
        }
    }
    Ok(header)
}

/// `None` for the load balancer's own connection, such as a health check.
fn parse(header: &[u8]) -> anyhow::Result<Option<SocketAddr>> {
    if !header.starts_with(v2::PROTOCOL_PREFIX) {
        return Ok(match v1::Header::try_from(header)?.addresses {
            v1::Addresses::Tcp4(ends) => Some((ends.source_address, ends.source_port).into()),
            v1::Addresses::Tcp6(ends) => Some((ends.source_address, ends.source_port).into()),
            v1::Addresses::Unknown => None,
        });
    }
    let header = v2::Header::try_from(header)?;
    Ok(match header.addresses {
        _ if header.command == v2::Command::Local => None,
        v2::Addresses::IPv4(ends) => Some((ends.source_address, ends.source_port).into()),
        v2::Addresses::IPv6(ends) => Some((ends.source_address, ends.source_port).into()),
        v2::Addresses::Unspecified | v2::Addresses::Unix(_) => None,
    })
}

#[cfg(test)]
mod tests {
    use lakebed_admin::Health;
    use prometheus_client::registry::Registry;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test]
    async fn the_admin_port_takes_an_optional_header_from_a_trusted_proxy() {
        let text = "PROXY TCP4 192.0.2.1 10.0.0.1 7 7104\r\nGET";
        for (proxies, start, status) in [
            ("127.0.0.1", text, Some("200")),
            ("127.0.0.1", "\r\n\r\n\0\r\nQUIT\n\x20\0\0\0GET", Some("200")),
            ("127.0.0.1", "GET", Some("200")),
            ("127.0.0.1", "POST", Some("405")),
            ("127.0.0.1", "PROXY TCP4 nonsense\r\nGET", None),
            ("10.0.0.0/8", "GET", Some("200")),
            ("10.0.0.0/8", text, Some("400")),
            ("", text, Some("400")),
        ] {
            let proxies: Vec<String> = proxies.split_whitespace().map(str::to_owned).collect();
            let server = AdminServer::new((|| Health::Ok, || serde_json::Value::Null), Registry::default());
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            tokio::spawn(accept_on_admin_port(server, &proxies).serve(listener, CancellationToken::new()));
            let request = format!("{start} /readyz HTTP/1.0\r\n\r\n");
            let (first, rest) = request.as_bytes().split_at(1);
            // This connection stalls until another has been served.
            let mut slow = TcpStream::connect(address).await.unwrap();
            slow.write_all(first).await.unwrap();
            let fast = TcpStream::connect(address).await.unwrap();
            for (mut stream, bytes) in [(fast, request.as_bytes()), (slow, rest)] {
                stream.write_all(bytes).await.unwrap();
                let mut response = Vec::new();
                // A refusal may end with a reset.
                let _ = stream.read_to_end(&mut response).await;
                let response = String::from_utf8(response).unwrap();
                assert_eq!(response.split(' ').nth(1), status, "{start:?} with {proxies:?}");
            }
        }
    }

    #[tokio::test]
    async fn a_header_is_read_exactly_and_no_corruption_panics() {
        let binary = |rest: &[u8]| [v2::PROTOCOL_PREFIX, rest].concat();
        for (header, expected) in [
            (
                b"PROXY TCP4 192.0.2.1 10.0.0.1 7 5432\r\n".to_vec(),
                Some("192.0.2.1:7"),
            ),
            (
                b"PROXY TCP6 2001:db8::1 ::1 7 5432\r\n".to_vec(),
                Some("[2001:db8::1]:7"),
            ),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            // With an extension field.
            (
                binary(b"\x21\x11\0\x10\xc0\0\x02\x01\x0a\0\0\x01\0\x07\0\x01\x04\0\x01x"),
                Some("192.0.2.1:7"),
            ),
            (
                binary(b"\x20\x11\0\x0c\xc0\0\x02\x01\x0a\0\0\x01\0\x07\0\x01"),
                None,
            ),
            (binary(b"\x20\0\0\0"), None),
        ] {
            for split in 0..header.len() {
                let mut stream = header[..split].chain(&header[split..]).chain(&b"!"[..]);
                let client = parse(&read(&mut stream).await.unwrap()).unwrap();
                assert_eq!(client, expected.map(|address| address.parse().unwrap()));
                assert_eq!(stream.read_u8().await.unwrap(), b'!');
                assert!(parse(&header[..split]).is_err());
                for byte in 0..=u8::MAX {
                    let mut corrupt = header.clone();
                    corrupt[split] = byte;
                    let _ = parse(&corrupt);
                }
            }
        }
        let endless = read(&mut tokio::io::repeat(b'P')).await.unwrap();
        assert!(endless.len() == MAX_TEXT_BYTES && parse(&endless).is_err());
    }
}
