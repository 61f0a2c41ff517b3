//! The encrypted container, version 1: an envelope around a whole immutable file or object.
//!
//! | bytes | content |
//! |---|---|
//! | 0..8 | magic `LKBDCRYP` |
//! | 8..10 | version u16, little-endian |
//! | 10..70 | the data key, wrapped with bytes 0..10 and the place as associated data |
//! | 70.. | chunks: 4,096 bytes of ciphertext and a tag of 16. The last may be shorter, and is empty only in an empty file |
//!
//! A chunk's nonce is its index (u64, little-endian), three zero bytes, and a byte that is 1 for the last chunk and 0 for
//! the others. This is the STREAM construction: chunks cannot be reordered, and the file cannot be cut or extended. Every
//! container has its own data key, so no nonce repeats and no chunk fits another file.

use std::io::{self, Write};
use std::ops::Range;

use crate::{CryptoError, DataKey, NONCE_BYTES, TAG_BYTES, TenantKey, WRAPPED_KEY_BYTES};

/// The first bytes of every container, and of no other stored format.
pub const MAGIC: [u8; 8] = *b"LKBDCRYP";
/// Length of the header.
pub const HEADER_BYTES: usize = PREFIX_BYTES + WRAPPED_KEY_BYTES;
/// Plaintext in a chunk. About the size of a layer's block, so that a page read decrypts little else.
pub const CHUNK_BYTES: usize = 4096;

const VERSION: u16 = 1;
const PREFIX_BYTES: usize = MAGIC.len() + 2;
const CHUNK: u64 = CHUNK_BYTES as u64;
const SEALED_CHUNK: u64 = (CHUNK_BYTES + TAG_BYTES) as u64;

/// Whether these are the first bytes of a container. Eight are enough.
pub fn is_sealed(start: &[u8]) -> bool {
    start.starts_with(&MAGIC)
}

/// The length of a container with `plain` bytes of content. It is always greater than `plain`.
pub fn sealed_len(plain: u64) -> u64 {
    plain.saturating_add(HEADER_BYTES as u64 + chunks(plain) * TAG_BYTES as u64)
}

/// The length of the content of a container of `sealed` bytes, if a container can have that length.
pub fn plain_len(sealed: u64) -> Option<u64> {
    let body = sealed.checked_sub(HEADER_BYTES as u64)?;
    let plain = body.checked_sub(body.div_ceil(SEALED_CHUNK) * TAG_BYTES as u64)?;
    (sealed_len(plain) == sealed).then_some(plain)
}

fn chunks(plain: u64) -> u64 {
    plain.div_ceil(CHUNK).max(1)
}

fn nonce(index: u64, last: bool) -> [u8; NONCE_BYTES] {
    let mut nonce = [0; NONCE_BYTES];
    nonce[..8].copy_from_slice(&index.to_le_bytes());
    nonce[NONCE_BYTES - 1] = u8::from(last);
    nonce
}

/// Encrypts `plain` for `place`.
pub fn seal(key: &TenantKey, place: &[u8], plain: &[u8]) -> Vec<u8> {
    let sealed = Vec::with_capacity(sealed_len(plain.len() as u64) as usize);
    let written = Writer::new(key, place, sealed).and_then(|mut writer| {
        writer.write_all(plain)?;
        writer.finish()
    });
    written.expect("writing to memory cannot fail")
}

/// Decrypts a whole container.
///
/// # Errors
/// As [`Reader::new`] and [`Reader::decrypt`].
pub fn open(key: &TenantKey, place: &[u8], sealed: &[u8]) -> Result<Vec<u8>, CryptoError> {
    Reader::new(key, place, sealed, sealed.len() as u64)?.decrypt_all(sealed)
}

/// Encrypts a stream. It writes a chunk at a time, so give it a buffered sink.
pub struct Writer<W> {
    sink: W,
    key: DataKey,
    /// Plaintext of the next chunk. A full one waits until it is known whether it is the last.
    chunk: Vec<u8>,
    index: u64,
    failed: bool,
}

impl<W: Write> Writer<W> {
    /// Writes the header of a container for `place`.
    ///
    /// # Errors
    /// The sink's.
    pub fn new(key: &TenantKey, place: &[u8], mut sink: W) -> io::Result<Writer<W>> {
        let prefix = [&MAGIC[..], &VERSION.to_le_bytes()].concat();
        let (key, wrapped) = key.new_data_key(&[&prefix, place].concat());
        sink.write_all(&[&prefix[..], &wrapped].concat())?;
        Ok(Writer {
            sink,
            key,
            chunk: Vec::with_capacity(CHUNK_BYTES + TAG_BYTES),
            index: 0,
            failed: false,
        })
    }

    /// Writes the last chunk and returns the sink. Without this call the container counts as truncated.
    ///
    /// # Errors
    /// The sink's, now or earlier.
    pub fn finish(mut self) -> io::Result<W> {
        self.write_chunk(true)?;
        Ok(self.sink)
    }

    fn write_chunk(&mut self, last: bool) -> io::Result<()> {
        if self.failed {
            return Err(io::Error::other("an earlier write to the encrypted file failed"));
        }
        let tag = self.key.seal(nonce(self.index, last), &[], &mut self.chunk);
        self.index += 1;
        self.chunk.extend_from_slice(&tag);
        let written = self.sink.write_all(&self.chunk);
        self.chunk.clear();
        self.failed = written.is_err();
        written
    }
}

impl<W: Write> Write for Writer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.chunk.len() == CHUNK_BYTES && !bytes.is_empty() {
            self.write_chunk(false)?;
        }
        let taken = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    /// Flushes complete chunks only.
    fn flush(&mut self) -> io::Result<()> {
        self.sink.flush()
    }
}

impl<W> std::fmt::Debug for Writer<W> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Writer(chunk {})", self.index)
    }
}

/// Random access to a container. The caller reads the bytes that [`Reader::locate`] names and passes them to
/// [`Reader::decrypt`].
#[derive(Debug)]
pub struct Reader {
    key: DataKey,
    plain_len: u64,
}

/// The chunks that hold a range of the content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The bytes to read from the container.
    pub stored: Range<u64>,
    first_chunk: u64,
    /// The range that was asked for, within the plaintext of these chunks.
    wanted: Range<usize>,
}

impl Span {
    /// The length of [`Span::stored`].
    pub fn stored_len(&self) -> usize {
        (self.stored.end - self.stored.start) as usize
    }
}

impl Reader {
    /// Opens the container of `sealed_len` bytes that begins with `header` (at least [`HEADER_BYTES`]). The length is
    /// authenticated when the last chunk is read.
    ///
    /// # Errors
    /// It is no container, has an unknown version or an impossible length, or belongs to another key or place.
    pub fn new(key: &TenantKey, place: &[u8], header: &[u8], sealed_len: u64) -> Result<Reader, CryptoError> {
        if !is_sealed(header) {
            return Err(CryptoError::NotEncrypted);
        }
        let (prefix, rest) = header
            .split_first_chunk::<PREFIX_BYTES>()
            .ok_or(CryptoError::Truncated)?;
        let version = u16::from_le_bytes([prefix[8], prefix[9]]);
        if version != VERSION {
            return Err(CryptoError::Version(version));
        }
        let wrapped = rest.first_chunk().ok_or(CryptoError::Truncated)?;
        Ok(Reader {
            key: key.unwrap_data_key(wrapped, &[&prefix[..], place].concat())?,
            plain_len: plain_len(sealed_len).ok_or(CryptoError::Truncated)?,
        })
    }

    /// As [`Reader::new`], for a file that may have been written at any of `places` and copied since.
    ///
    /// # Errors
    /// As [`Reader::new`].
    pub fn at_any(
        key: &TenantKey,
        places: impl IntoIterator<Item = impl AsRef<[u8]>>,
        header: &[u8],
        sealed_len: u64,
    ) -> Result<Reader, CryptoError> {
        let mut tries = places
            .into_iter()
            .map(|place| Reader::new(key, place.as_ref(), header, sealed_len));
        let found = tries.find(|tried| !matches!(tried, Err(CryptoError::Unwrap)));
        found.unwrap_or(Err(CryptoError::Unwrap))
    }

    /// The length of the content.
    pub fn plain_len(&self) -> u64 {
        self.plain_len
    }

    /// Where `length` bytes of content from `offset` are stored; `None` if they reach beyond the end.
    pub fn locate(&self, offset: u64, length: usize) -> Option<Span> {
        let end = offset
            .checked_add(length as u64)
            .filter(|end| *end <= self.plain_len)?;
        let first_chunk = (offset / CHUNK).min(chunks(self.plain_len) - 1);
        let end_chunk = end.div_ceil(CHUNK).max(first_chunk + 1);
        let position = |chunk: u64| HEADER_BYTES as u64 + chunk * SEALED_CHUNK;
        let skipped = (offset - first_chunk * CHUNK) as usize;
        Some(Span {
            stored: position(first_chunk)..position(end_chunk).min(sealed_len(self.plain_len)),
            first_chunk,
            wanted: skipped..skipped + length,
        })
    }

    /// Decrypts the bytes of [`Span::stored`] in place, and returns the content that was asked for.
    ///
    /// # Errors
    /// [`CryptoError::Authentication`], or [`CryptoError::Truncated`] if `stored` has another length than the span.
    pub fn decrypt<'a>(&self, span: &Span, stored: &'a mut [u8]) -> Result<&'a [u8], CryptoError> {
        if stored.len() != span.stored_len() {
            return Err(CryptoError::Truncated);
        }
        let last = chunks(self.plain_len) - 1;
        for (done, start) in (0..stored.len()).step_by(SEALED_CHUNK as usize).enumerate() {
            let end = stored.len().min(start + SEALED_CHUNK as usize);
            let chunk = stored[start..end].split_last_chunk_mut::<TAG_BYTES>();
            let (body, tag) = chunk.ok_or(CryptoError::Truncated)?;
            let index = span.first_chunk + done as u64;
            self.key.open(nonce(index, index == last), &[], body, tag)?;
            if done > 0 {
                // Closes the gaps that the tags leave.
                stored.copy_within(start..end - TAG_BYTES, done * CHUNK_BYTES);
            }
        }
        Ok(&stored[span.wanted.clone()])
    }

    /// Decrypts the whole container, header included, that this reader was opened on.
    ///
    /// # Errors
    /// As [`Reader::decrypt`].
    pub fn decrypt_all(&self, sealed: &[u8]) -> Result<Vec<u8>, CryptoError> {
        let length = self.plain_len as usize;
        let span = self.locate(0, length).ok_or(CryptoError::Truncated)?;
        let mut content = sealed.get(HEADER_BYTES..).ok_or(CryptoError::Truncated)?.to_vec();
        self.decrypt(&span, &mut content)?;
        content.truncate(length);
        Ok(content)
    }
}

#[cfg(test)]
mod tests;
