//! Frames: messages one behind the other on a byte stream.
//!
//! | bytes | content |
//! |---|---|
//! | 0..3 | length of the body, little-endian |
//! | 3 | kind: 1 a message, 2 the end of the stream and why ([`StreamEnd`]), 3 a message with a payload |
//! | 4..8 | checksum, little-endian: lower half of the XXH3 (64 bits) of bytes 0..4 and of the XXH3 of the body |
//! | 8.. | the body, in protobuf |
//!
//! The body of kind 3 is the message's length (u32, little-endian), the message and the payload. The checksum leaves the payload out, so
//! the message must carry checksums for it. Only a peer that has requested this kind gets it.
//!
//! Both sides trust nothing: a length beyond [`MAX_BODY_BYTES`] is refused before room is made for it, and after a frame
//! that is not valid nothing more is read.

use std::io;

use bytes::buf::Limit;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt};
use tonic::{Code, Status};
use twox_hash::XxHash3_64;

/// Longest body: an append of 4 MiB, or 512 pages, and what else is in the message.
pub const MAX_BODY_BYTES: usize = 5 << 20;
/// Bytes before the body.
pub const HEADER_BYTES: usize = 8;
/// Room that is made for what arrives.
const READ_BYTES: usize = 64 << 10;
/// With less room than this, more is made.
const LEAST_READ_BYTES: usize = 4 << 10;
/// A reason that is longer is cut.
const MAX_REASON_BYTES: usize = 4 << 10;
/// Longer details are dropped, so that the end of a stream stays below 8 KiB.
const MAX_DETAILS_BYTES: usize = 3 << 10;

const MESSAGE: u8 = 1;
const END: u8 = 2;
const WITH_PAYLOAD: u8 = 3;

/// The last frame of a stream: a gRPC status. `proto/safekeeper.proto` declares the same message.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct StreamEnd {
    /// The gRPC status code.
    #[prost(uint32, tag = "1")]
    pub code: u32,
    /// The status message.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// [`StreamEnd`] as it is sent, with a field that the released type lacks.
#[derive(Message)]
struct DetailedEnd {
    #[prost(uint32, tag = "1")]
    code: u32,
    #[prost(string, tag = "2")]
    reason: String,
    #[prost(bytes = "bytes", optional, tag = "3")]
    details: Option<Bytes>,
}

/// A frame that arrived.
#[derive(Clone, Debug, PartialEq)]
pub enum Frame<M> {
    /// A message.
    Message(M),
    /// The end of the stream.
    End(StreamEnd),
}

/// Why a frame is not valid.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// Longer than may be.
    #[error("a frame of {bytes} bytes, at most {most} are possible here")]
    TooLong {
        /// Of its body.
        bytes: usize,
        /// What there may be.
        most: usize,
    },
    /// Its checksum says that these are not the bytes that were sent.
    #[error("a frame of {0} bytes whose checksum is wrong")]
    Checksum(usize),
    /// A kind that is not known.
    #[error("a frame of unknown kind {0}")]
    Kind(u8),
    /// Its body is no message.
    #[error("a frame that holds no message: {0}")]
    Message(#[from] prost::DecodeError),
}

impl From<FrameError> for Status {
    fn from(error: FrameError) -> Status {
        match error {
            FrameError::TooLong { .. } => Status::out_of_range(error.to_string()),
            _ => Status::invalid_argument(error.to_string()),
        }
    }
}

/// Puts a message behind what is in `out`.
///
/// # Errors
/// It is too long, and `out` is as it was.
pub fn put(message: &impl Message, out: &mut BytesMut) -> Result<(), FrameError> {
    put_kind(MESSAGE, message, out)
}

/// Appends a frame up to its payload, which the caller sends next.
///
/// # Errors
/// It is too long, and `out` is unchanged.
pub fn put_before_payload(
    message: &impl Message,
    payload_bytes: usize,
    out: &mut BytesMut,
) -> Result<(), FrameError> {
    let length = message.encoded_len();
    let header = Header::new(
        WITH_PAYLOAD,
        payload_bytes.saturating_add(size_of::<u32>() + length),
    )?;
    let message = message.encode_to_vec();
    out.put_slice(&header.finish(XxHash3_64::oneshot(&message)));
    out.put_u32_le(length as u32);
    out.put_slice(&message);
    Ok(())
}

/// Puts the end of the stream behind what is in `out`.
pub fn put_end(status: &Status, out: &mut BytesMut) {
    let reason = status.message();
    let cut = reason.floor_char_boundary(MAX_REASON_BYTES.min(reason.len()));
    let details = Some(status.details()).filter(|details| details.len() <= MAX_DETAILS_BYTES);
    let end = DetailedEnd {
        details: Some(Bytes::copy_from_slice(details.unwrap_or_default())),
        code: status.code() as u32,
        reason: reason.get(..cut).unwrap_or_default().to_owned(),
    };
    // It is short enough.
    let _ = put_kind(END, &end, out);
}

/// The status that an end tells.
pub fn status(end: StreamEnd) -> Status {
    let code = i32::try_from(end.code).map_or(Code::Unknown, Code::from_i32);
    Status::new(code, end.reason)
}

fn put_kind(kind: u8, message: &impl Message, out: &mut BytesMut) -> Result<(), FrameError> {
    let header = Header::new(kind, message.encoded_len())?;
    let at = out.len();
    out.reserve(HEADER_BYTES + message.encoded_len());
    out.extend_from_slice(&[0; HEADER_BYTES]);
    // Only want of room is an error, and there is room.
    let _ = message.encode(out);
    if let Some((place, body)) = out
        .get_mut(at..)
        .and_then(|frame| frame.split_first_chunk_mut::<HEADER_BYTES>())
    {
        *place = header.finish(XxHash3_64::oneshot(body));
    }
    Ok(())
}

/// The header of a frame that is being put.
#[derive(Clone, Copy, Debug)]
pub struct Header([u8; 4]);

impl Header {
    /// Of a message with a body of so many bytes.
    ///
    /// # Errors
    /// It is too long.
    pub fn of_message(length: usize) -> Result<Header, FrameError> {
        Header::new(MESSAGE, length)
    }

    fn new(kind: u8, length: usize) -> Result<Header, FrameError> {
        if length > MAX_BODY_BYTES {
            return Err(FrameError::TooLong {
                bytes: length,
                most: MAX_BODY_BYTES,
            });
        }
        Ok(Header((length as u32 | u32::from(kind) << 24).to_le_bytes()))
    }

    /// Its bytes, with the checksum of all: `body` is the XXH3 of the body.
    pub fn finish(self, body: u64) -> [u8; HEADER_BYTES] {
        let mut all = [0; 12];
        all[..4].copy_from_slice(&self.0);
        all[4..].copy_from_slice(&body.to_le_bytes());
        let checksum = XxHash3_64::oneshot(&all) as u32;
        let mut bytes = [0; HEADER_BYTES];
        bytes[..4].copy_from_slice(&self.0);
        bytes[4..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }
}

/// What has arrived and was not taken yet.
#[derive(Debug)]
pub struct Inbound {
    bytes: BytesMut,
    most: usize,
    end_details: Option<Bytes>,
}

impl Default for Inbound {
    fn default() -> Inbound {
        Inbound::at_most(MAX_BODY_BYTES)
    }
}

impl Inbound {
    /// For frames with bodies of at most so many bytes.
    pub fn at_most(most: usize) -> Inbound {
        Inbound {
            bytes: BytesMut::new(),
            most: most.min(MAX_BODY_BYTES),
            end_details: None,
        }
    }

    /// The status details of the stream's end, once that was returned. `None` if an older release sent it.
    pub fn end_details(&self) -> Option<&[u8]> {
        self.end_details.as_deref()
    }

    /// Reads what has arrived at a socket, at least a byte; 0 at its end. Nothing is lost when this is given up.
    ///
    /// # Errors
    /// What the operating system said.
    pub async fn read(&mut self, socket: &mut (impl AsyncRead + Unpin)) -> io::Result<usize> {
        socket.read_buf(&mut self.room()).await
    }

    /// Where the next bytes are to be read to: room for the rest of a frame that has begun, and some more.
    fn room(&mut self) -> Limit<&mut BytesMut> {
        let whole = self
            .bytes
            .first_chunk::<4>()
            .map_or(0, |head| HEADER_BYTES + split(*head).0);
        // No more than one frame at a time, and no frame that will be refused.
        let whole = whole.min(HEADER_BYTES + self.most);
        let rest = whole.saturating_sub(self.bytes.len());
        if whole > READ_BYTES {
            // Behind a long frame only the next one's header is read: the rest of that gets memory of its own, where it would be
            // copied to if more of it were here.
            self.bytes.reserve(rest + HEADER_BYTES);
            return (&mut self.bytes).limit(rest + HEADER_BYTES);
        }
        if self.bytes.capacity() - self.bytes.len() < rest.max(LEAST_READ_BYTES) {
            self.bytes.reserve(READ_BYTES);
        }
        (&mut self.bytes).limit(usize::MAX)
    }

    /// The next frame, when all of it is here. What it holds is not copied.
    ///
    /// # Errors
    /// It is not valid.
    #[expect(
        clippy::should_implement_trait,
        reason = "it needs the type, and bytes come between two calls"
    )]
    pub fn next<M: Message + Default>(&mut self) -> Result<Option<Frame<M>>, FrameError> {
        let Some((header, body)) = self.take()? else {
            return Ok(None);
        };
        let kind = check(header, &body)?;
        match kind {
            MESSAGE => Ok(Some(Frame::Message(M::decode(body)?))),
            END => {
                let DetailedEnd {
                    code,
                    reason,
                    details,
                } = DetailedEnd::decode(body)?;
                self.end_details = details;
                Ok(Some(Frame::End(StreamEnd { code, reason })))
            }
            other => Err(FrameError::Kind(other)),
        }
    }

    /// The next message and its **unchecked** payload, if the next frame is of that kind and complete.
    ///
    /// # Errors
    /// It is not valid.
    pub fn next_with_payload<M: Message + Default>(&mut self) -> Result<Option<(M, Bytes)>, FrameError> {
        if self
            .bytes
            .first_chunk()
            .is_none_or(|head| split(*head).1 != WITH_PAYLOAD)
        {
            return Ok(None);
        }
        let Some((header, mut body)) = self.take()? else {
            return Ok(None);
        };
        let corrupt = FrameError::Checksum(body.len());
        let length = body.try_get_u32_le().ok().map(|length| length as usize);
        let length = length.filter(|length| *length <= body.len()).ok_or(corrupt)?;
        let message = body.split_to(length);
        check(header, &message)?;
        Ok(Some((M::decode(message)?, body)))
    }

    fn take(&mut self) -> Result<Option<([u8; HEADER_BYTES], Bytes)>, FrameError> {
        let Some(header @ [a, b, c, d, ..]) = self.bytes.first_chunk::<HEADER_BYTES>().copied() else {
            return Ok(None);
        };
        let (length, _) = split([a, b, c, d]);
        if length > self.most {
            return Err(FrameError::TooLong {
                bytes: length,
                most: self.most,
            });
        }
        if self.bytes.len() < HEADER_BYTES + length {
            return Ok(None);
        }
        self.bytes.advance(HEADER_BYTES);
        Ok(Some((header, self.bytes.split_to(length).freeze())))
    }
}

/// Verifies a frame's checksum, and returns its kind.
fn check(header: [u8; HEADER_BYTES], covered: &[u8]) -> Result<u8, FrameError> {
    let [a, b, c, d, ..] = header;
    let (length, kind) = split([a, b, c, d]);
    match Header([a, b, c, d]).finish(XxHash3_64::oneshot(covered)) == header {
        true => Ok(kind),
        false => Err(FrameError::Checksum(length)),
    }
}

/// Length and kind.
fn split(head: [u8; 4]) -> (usize, u8) {
    let [a, b, c, kind] = head;
    (u32::from_le_bytes([a, b, c, 0]) as usize, kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, PartialEq, Message)]
    struct WalChunk {
        #[prost(uint64, tag = "1")]
        begin_lsn: u64,
        #[prost(bytes = "bytes", tag = "2")]
        wal: Bytes,
    }

    fn chunk(bytes: usize) -> WalChunk {
        WalChunk {
            begin_lsn: 7,
            wal: vec![0x5a; bytes].into(),
        }
    }

    fn frames(bytes: &[u8]) -> Result<Vec<Frame<WalChunk>>, FrameError> {
        let mut inbound = Inbound::default();
        let mut out = Vec::new();
        let mut rest = bytes;
        while !rest.is_empty() {
            let mut room = inbound.room();
            let (piece, after) = rest.split_at(rest.len().min(1000).min(room.remaining_mut()));
            room.put_slice(piece);
            rest = after;
            while let Some(frame) = inbound.next()? {
                out.push(frame);
            }
        }
        Ok(out)
    }

    #[test]
    fn frames_come_out_as_they_went_in() {
        let mut bytes = BytesMut::new();
        for length in [0, 1, 3000, 4 << 20] {
            put(&chunk(length), &mut bytes).unwrap();
        }
        put_end(&Status::data_loss("why".repeat(4000)), &mut bytes);
        let all = frames(&bytes).unwrap();
        assert_eq!(all.len(), 5);
        for (frame, length) in all.iter().zip([0, 1, 3000, 4 << 20]) {
            assert_eq!(*frame, Frame::Message(chunk(length)));
        }
        let Some(Frame::End(end)) = all.last() else {
            panic!("no end")
        };
        let told = status(end.clone());
        assert_eq!(
            (told.code(), told.message().len()),
            (Code::DataLoss, MAX_REASON_BYTES)
        );
        let before = bytes.len();
        let long = put(&chunk(MAX_BODY_BYTES), &mut bytes);
        assert!(matches!(long, Err(FrameError::TooLong { .. })));
        assert_eq!(bytes.len(), before);
    }

    #[test]
    fn one_wrong_bit_is_noticed_wherever_it_is() {
        let mut bytes = BytesMut::new();
        put(&chunk(40), &mut bytes).unwrap();
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            match frames(&bad) {
                // A length that is too great: more is waited for, or refused.
                Ok(none) => assert!(none.is_empty() && bit < 24, "bit {bit}"),
                Err(FrameError::TooLong { .. }) => assert!(bit < 24),
                Err(error) => assert!(matches!(error, FrameError::Checksum(_)), "bit {bit}: {error}"),
            }
        }
    }

    #[test]
    fn no_room_is_made_for_a_length_that_is_refused() {
        let mut inbound = Inbound::default();
        inbound.room().put_slice(&[0xff; 8]);
        assert!(inbound.room().get_ref().capacity() <= HEADER_BYTES + MAX_BODY_BYTES + READ_BYTES);
        assert!(matches!(
            inbound.next::<WalChunk>(),
            Err(FrameError::TooLong { .. })
        ));
    }
}
