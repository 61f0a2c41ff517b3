//! Messages of either side, framed but not decoded, so that they can be passed on unchanged.

use bytes::{Bytes, BytesMut};

use crate::{Backend, WireError, message};

/// A length field that is too small for itself or above the caller's limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a message of type '{}' announces {length} bytes; 4 to {limit} are allowed here", .kind.escape_ascii())]
pub struct LengthError {
    kind: u8,
    length: usize,
    limit: usize,
}

/// One whole message, with its type and length.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawMessage(Bytes);

impl RawMessage {
    /// Removes the first message from `input`; `None` if more bytes are needed.
    ///
    /// # Errors
    /// The message is longer than `limit` bytes, or its length is invalid.
    pub fn split(input: &mut BytesMut, limit: usize) -> Result<Option<RawMessage>, LengthError> {
        let Some(&[kind, a, b, c, d]) = input.first_chunk() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        if !(4..=limit).contains(&length) {
            return Err(LengthError { kind, length, limit });
        }
        Ok((input.len() > length).then(|| RawMessage(input.split_to(1 + length).freeze())))
    }

    /// The type byte.
    pub fn kind(&self) -> u8 {
        self.0[0]
    }

    /// Everything after the length.
    pub fn body(&self) -> &[u8] {
        &self.0[5..]
    }

    /// The message as it was sent.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Decodes a message of the server.
    ///
    /// # Errors
    /// It is malformed, or of a type that [`Backend`] lacks.
    pub fn decode(&self) -> Result<Backend, WireError> {
        message::parse(self.kind(), self.0.slice(5..))
    }
}

/// Splits at the first zero byte, which belongs to neither part.
pub fn split_text(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = bytes.iter().position(|&byte| byte == 0)?;
    Some((&bytes[..end], &bytes[end + 1..]))
}
