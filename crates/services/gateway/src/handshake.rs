//! A connection up to its startup packet: TLS, and the requests that may precede it.

use std::sync::Arc;

use bytes::BufMut;
use lakebed_pgwire::startup::{CancelKey, Request, Startup, TLS_HANDSHAKE};
use tokio::net::TcpStream;

use crate::proxy::Origin;
use crate::refusal::{Reason, Refusal};
use crate::tls::{ALPN, Identity};
use crate::wire::{ClientWire, Stream, Wire};

/// A client's connection.
pub struct Client {
    pub wire: ClientWire,
    pub origin: Origin,
    /// The certificate that the client was shown; `None` without TLS.
    pub tls: Option<Arc<Identity>>,
}

pub enum Opening {
    /// With the TLS server name.
    Session(Startup, Option<String>),
    Cancel(CancelKey),
    Refused(Refusal),
}

/// `None`: the client has left, or TLS failed. The caller limits the time.
pub async fn open(
    mut stream: TcpStream,
    origin: Origin,
    proxies: &[String],
    identity: Option<Arc<Identity>>,
    limit: usize,
) -> Option<(Client, Opening)> {
    let origin = match origin.resolve(&mut stream, proxies).await.ok()? {
        Ok(origin) => origin,
        Err(refusal) => {
            let wire: ClientWire = Wire::new(Box::new(stream));
            return Some((
                Client {
                    wire,
                    origin,
                    tls: None,
                },
                Opening::Refused(refusal),
            ));
        }
    };
    let mut first = [0];
    stream.peek(&mut first).await.ok()?;
    let is_direct = first == [TLS_HANDSHAKE];
    let mut plain = Wire::new(stream);
    if !is_direct && let Some(opening) = negotiate(&mut plain, identity.is_some(), limit).await? {
        let wire: ClientWire = Wire::new(Box::new(plain.stream));
        let mut client = Client {
            wire,
            origin,
            tls: None,
        };
        client.wire.input = plain.input;
        return Some((client, opening));
    }
    let identity = identity?;
    let stream = identity.acceptor.accept(plain.stream).await;
    let stream = stream
        .inspect_err(|error| tracing::debug!(client = %origin.address.ip(), %error, "a TLS handshake failed"))
        .ok()?;
    let connection = stream.get_ref().1;
    let server_name = connection.server_name().map(str::to_owned);
    let lacks_alpn = is_direct && connection.alpn_protocol() != Some(ALPN);
    let mut wire: ClientWire = Wire::new(Box::new(stream));
    let opening = match lacks_alpn {
        true => refused("a direct TLS connection must negotiate the ALPN protocol \"postgresql\""),
        false => match request(&mut wire, limit).await? {
            Ok(Request::Session(startup)) => Opening::Session(startup, server_name),
            Ok(Request::Cancel(key)) => Opening::Cancel(key),
            Ok(Request::Tls | Request::Gss) => refused("the connection is already encrypted"),
            Err(refusal) => Opening::Refused(refusal),
        },
    };
    Some((
        Client {
            wire,
            origin,
            tls: Some(identity),
        },
        opening,
    ))
}

/// Answers requests for encryption. The inner `None`: a TLS handshake follows.
async fn negotiate(wire: &mut Wire<TcpStream>, has_tls: bool, limit: usize) -> Option<Option<Opening>> {
    let mut declined = Vec::new();
    let opening = loop {
        match request(wire, limit).await? {
            Ok(Request::Session(startup)) => break Opening::Session(startup, None),
            Ok(Request::Cancel(key)) => break Opening::Cancel(key),
            Err(refusal) => break Opening::Refused(refusal),
            // These bytes are not encrypted, and may have been injected.
            Ok(_) if !wire.input.is_empty() => {
                break refused("received unencrypted data after an encryption request");
            }
            Ok(request) if declined.contains(&request) => {
                break refused("the encryption request was already declined");
            }
            Ok(request) => {
                let accepts = has_tls && request == Request::Tls;
                wire.output.put_u8(if accepts { b'S' } else { b'N' });
                wire.flush().await.ok()?;
                if accepts {
                    return Some(None);
                }
                declined.push(request);
            }
        }
    };
    Some(Some(opening))
}

async fn request(wire: &mut Wire<impl Stream>, limit: usize) -> Option<Result<Request, Refusal>> {
    loop {
        if let Some(request) = Request::split(&mut wire.input, limit).transpose() {
            return Some(request.map_err(|error| Reason::Protocol.because(error)));
        }
        wire.fill().await.ok()?;
    }
}

fn refused(message: &str) -> Opening {
    Opening::Refused(Reason::Protocol.because(message))
}
