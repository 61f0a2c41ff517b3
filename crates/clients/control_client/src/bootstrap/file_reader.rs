//! Reads the files of an import in batches. Most are small, and a change of threads costs more than reading one.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use super::BootstrapError;
use super::cluster_upload::PIECE_BYTES;

/// Most files in a batch.
const BATCH_FILES: usize = 64;

/// The next bytes of a file, at most [`PIECE_BYTES`].
pub(super) struct Piece {
    pub(super) data: Vec<u8>,
    /// The file, if it may have more.
    pub(super) rest: Option<File>,
}

impl Piece {
    fn read(file: File) -> io::Result<Piece> {
        let limit = PIECE_BYTES as u64;
        let mut data = Vec::with_capacity(file.metadata()?.len().min(limit) as usize);
        (&file).take(limit).read_to_end(&mut data)?;
        let rest = (data.len() == PIECE_BYTES).then_some(file);
        Ok(Piece { data, rest })
    }
}

/// The first piece of each of the leading files, until they add up to [`PIECE_BYTES`]. Only the last can remain open.
pub(super) async fn first_pieces(root: &Path, files: &[String]) -> Result<Vec<Piece>, BootstrapError> {
    let paths: Vec<_> = files
        .iter()
        .take(BATCH_FILES)
        .map(|file| root.join(file))
        .collect();
    let read = move || {
        let (mut pieces, mut bytes) = (Vec::new(), 0);
        for path in &paths {
            let piece = File::open(path)
                .and_then(Piece::read)
                .map_err(BootstrapError::io(path))?;
            bytes += piece.data.len();
            pieces.push(piece);
            if bytes >= PIECE_BYTES {
                break;
            }
        }
        Ok(pieces)
    };
    tokio::task::spawn_blocking(read).await?
}

pub(super) async fn next_piece(file: File, path: &Path) -> Result<Piece, BootstrapError> {
    let piece = tokio::task::spawn_blocking(|| Piece::read(file)).await?;
    piece.map_err(BootstrapError::io(path))
}
