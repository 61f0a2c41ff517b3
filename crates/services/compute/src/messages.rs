//! Framing of the Postgres protocol, for the sidecar's replication connections.

use std::io;

use bytes::BufMut;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Limit on a received message. None of them carries WAL.
const MAX_MESSAGE_BYTES: usize = 8 << 10;

pub(crate) async fn read_message(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<(u8, Vec<u8>)> {
    Ok((reader.read_u8().await?, read_body(reader).await?))
}

pub(crate) async fn read_body(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = reader.read_u32().await? as usize;
    if !(4..=MAX_MESSAGE_BYTES).contains(&length) {
        return Err(io::Error::other(format!(
            "a message has an invalid length of {length}"
        )));
    }
    let mut body = vec![0; length - 4];
    reader.read_exact(&mut body).await?;
    Ok(body)
}

pub(crate) fn put_message(out: &mut Vec<u8>, kind: u8, parts: &[&[u8]]) {
    out.put_u8(kind);
    out.put_u32(4 + parts.iter().map(|part| part.len() as u32).sum::<u32>());
    for part in parts {
        out.put_slice(part);
    }
}
