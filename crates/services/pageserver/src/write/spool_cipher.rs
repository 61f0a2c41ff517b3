//! Encryption of the files of an import while they wait on local disk.
//!
//! The files are sparse, since a shard receives only its own pages. Each piece is therefore encrypted where it belongs, and
//! its tag stays in memory: 40 bytes for a piece of a megabyte. The key is never stored, so what a crash leaves is unreadable.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use lakebed_crypto::{DataKey, NONCE_BYTES, TAG_BYTES, TenantKey};

/// Reads and writes the files of a data directory. By default they are plaintext.
#[derive(Debug, Default)]
pub(crate) struct SpoolCipher {
    key: Option<DataKey>,
    /// Each file's pieces, in order.
    pieces: HashMap<PathBuf, Vec<Piece>>,
    written: u64,
}

#[derive(Debug)]
struct Piece {
    offset: u64,
    end: u64,
    /// Its nonce: pieces are counted over all files.
    number: u64,
    tag: [u8; TAG_BYTES],
}

fn nonce(number: u64) -> [u8; NONCE_BYTES] {
    let mut nonce = [0; NONCE_BYTES];
    nonce[..8].copy_from_slice(&number.to_le_bytes());
    nonce
}

impl SpoolCipher {
    /// Encrypts under a new random key.
    pub(crate) fn ephemeral() -> SpoolCipher {
        SpoolCipher {
            key: Some(TenantKey::generate().new_data_key(&[]).0),
            ..SpoolCipher::default()
        }
    }

    /// Writes the next piece of `file`, which is at `path`. A piece at offset 0 restarts the file.
    pub(crate) fn write_at(&mut self, file: &File, path: &Path, data: &[u8], offset: u64) -> io::Result<()> {
        let Some(key) = self.key.as_ref().filter(|_| !data.is_empty()) else {
            return file.write_all_at(data, offset);
        };
        let pieces = self.pieces.entry(path.to_owned()).or_default();
        if offset == 0 {
            pieces.clear();
        }
        if pieces.last().is_some_and(|last| offset < last.end) {
            return Err(io::Error::new(
                ErrorKind::InvalidInput,
                "its chunks are out of order",
            ));
        }
        self.written += 1;
        let mut data = data.to_vec();
        let tag = key.seal(nonce(self.written), &[], &mut data);
        file.write_all_at(&data, offset)?;
        pieces.push(Piece {
            offset,
            end: offset + data.len() as u64,
            number: self.written,
            tag,
        });
        Ok(())
    }

    /// Fills `out` from `file`, which is at `path` and long enough.
    pub(crate) fn read_at(&self, file: &File, path: &Path, out: &mut [u8], offset: u64) -> io::Result<()> {
        let Some(key) = &self.key else {
            return file.read_exact_at(out, offset);
        };
        out.fill(0);
        let end = offset + out.len() as u64;
        let pieces = self.pieces.get(path).map_or(&[][..], Vec::as_slice);
        let first = pieces.partition_point(|piece| piece.end <= offset);
        for piece in pieces[first..].iter().take_while(|piece| piece.offset < end) {
            let mut data = vec![0; (piece.end - piece.offset) as usize];
            file.read_exact_at(&mut data, piece.offset)?;
            key.open(nonce(piece.number), &[], &mut data, &piece.tag)?;
            let (from, to) = (piece.offset.max(offset), piece.end.min(end));
            let within = |start: u64| (from - start) as usize..(to - start) as usize;
            out[within(offset)].copy_from_slice(&data[within(piece.offset)]);
        }
        Ok(())
    }

    /// Reads a whole file.
    pub(crate) fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        if self.key.is_none() {
            return fs::read(path);
        }
        let file = File::open(path)?;
        let mut content = vec![0; file.metadata()?.len() as usize];
        self.read_at(&file, path, &mut content, 0)?;
        Ok(content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_and_holes_read_back_and_altered_pieces_are_refused() {
        let temporary = tempfile::NamedTempFile::new().unwrap();
        let (file, path, mut cipher) = (temporary.as_file(), temporary.path(), SpoolCipher::ephemeral());
        cipher.write_at(file, path, b"first piece", 2).unwrap();
        cipher.write_at(file, path, b"second", 16).unwrap();
        assert!(cipher.write_at(file, path, b"late", 20).is_err());
        file.set_len(24).unwrap();
        assert_ne!(&fs::read(path).unwrap()[2..13], b"first piece");
        assert_eq!(cipher.read(path).unwrap(), b"\0\0first piece\0\0\0second\0\0");
        let mut part = [1; 10];
        cipher.read_at(file, path, &mut part, 8).unwrap();
        assert_eq!(&part, b"piece\0\0\0se");
        file.write_all_at(b"edited", 16).unwrap();
        assert_eq!(cipher.read(path).unwrap_err().kind(), ErrorKind::InvalidData);
    }
}
