//! Sends the files of a cluster, stopped or from a base backup, to the shards that need them.
//!
//! A piece of a file is at most 1 MiB and begins at a multiple of that, so it lies in one shard's stripe. Shard 0 also
//! receives everything that is not a relation, and the size of every file. Memory use is one piece plus the upload queues.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use futures::future::try_join_all;
use lakebed_proto::v1::import_message::Message;
use lakebed_proto::v1::{FileChunk, ImportParent, ImportResponse, ImportRunning};
use lakebed_types::data_directory::{FileKind, RELATION_SEGMENT_BLOCKS, classify, tablespace_directory};
use lakebed_types::shard::shard_of;
use lakebed_types::{PAGE_SIZE, PageKey, ShardCount};
use lakebed_wal::control::ControlFile;

use super::{BootstrapError, CONTROL_FILE, FileContents, ImportTarget, ShardUpload};

/// Size of a piece: half of a stripe of 256 blocks.
pub(super) const PIECE_BYTES: usize = 1 << 20;

/// An import in progress on all shards. Dropping it aborts the import; it is unusable after an error.
#[derive(Debug)]
pub struct ClusterUpload {
    target: ImportTarget,
    uploads: Vec<ShardUpload>,
    count: ShardCount,
}

/// A file that is being sent.
#[derive(Debug)]
pub struct FileUpload {
    path: String,
    kind: FileKind,
    piece: BytesMut,
    offset: u64,
    /// The final size, or 0 if it is unknown.
    bytes: u64,
    /// Shards that still need the file's size.
    shards: BTreeSet<u8>,
}

impl FileUpload {
    /// Begins the file at this path, relative to the data directory.
    pub fn new(path: &str) -> FileUpload {
        FileUpload::with_size(path, 0)
    }

    /// As [`FileUpload::new`], for a file whose size is known.
    pub fn with_size(path: &str, bytes: u64) -> FileUpload {
        FileUpload {
            path: path.to_owned(),
            kind: classify(path),
            piece: BytesMut::new(),
            offset: 0,
            bytes,
            shards: BTreeSet::from([0]),
        }
    }
}

impl ClusterUpload {
    /// Begins an import on every shard.
    ///
    /// # Errors
    /// A pageserver is unreachable.
    pub async fn start(target: &ImportTarget) -> Result<ClusterUpload, BootstrapError> {
        ClusterUpload::start_expecting(target, None).await
    }

    /// As [`ClusterUpload::start`], with what is [expected](lakebed_proto::metadata::EXPECTED_IMPORT) of a base backup.
    ///
    /// # Errors
    /// A pageserver is unreachable.
    pub async fn start_expecting(
        target: &ImportTarget,
        expected: Option<&ImportResponse>,
    ) -> Result<ClusterUpload, BootstrapError> {
        let count = u8::try_from(target.shards.len()).ok().and_then(ShardCount::new);
        let count = count.ok_or_else(|| BootstrapError::Answer("invalid number of shards".to_owned()))?;
        let mut uploads = Vec::new();
        for shard in &target.shards {
            uploads.push(ShardUpload::start_expecting(target, shard, expected).await?);
        }
        Ok(ClusterUpload {
            target: target.clone(),
            uploads,
            count,
        })
    }

    /// Makes it the import of a branch.
    pub(super) async fn parent(&mut self, parent: ImportParent) -> Result<(), BootstrapError> {
        for chunk in lakebed_proto::branch_import::parent_chunks(parent) {
            for shard in 0..self.count.get() {
                self.send(shard, Message::Chunk(chunk.clone())).await?;
            }
        }
        Ok(())
    }

    /// Declares a tablespace, whose files are sent below `pg_tblspc/OID`. A relative location means an in-place tablespace.
    ///
    /// # Errors
    /// A shard failed.
    pub async fn tablespace(&mut self, oid: u32, location: &[u8]) -> Result<(), BootstrapError> {
        let link = FileChunk {
            path: tablespace_directory(oid),
            link_target: Bytes::copy_from_slice(location),
            last: true,
            ..FileChunk::default()
        };
        self.send(0, Message::Chunk(link)).await
    }

    /// Appends to a file.
    ///
    /// # Errors
    /// A shard failed.
    pub async fn write(&mut self, file: &mut FileUpload, mut data: &[u8]) -> Result<(), BootstrapError> {
        while !data.is_empty() {
            let (now, later) = data.split_at(data.len().min(PIECE_BYTES - file.piece.len()));
            if file.piece.is_empty() {
                file.piece
                    .reserve(file.bytes.saturating_sub(file.offset).min(PIECE_BYTES as u64) as usize);
            }
            file.piece.extend_from_slice(now);
            data = later;
            if file.piece.len() == PIECE_BYTES {
                self.send_piece(file, false).await?;
            }
        }
        Ok(())
    }

    /// Ends a file.
    ///
    /// # Errors
    /// A shard failed.
    pub async fn close(&mut self, mut file: FileUpload) -> Result<(), BootstrapError> {
        self.send_piece(&mut file, true).await?;
        let last = FileChunk {
            path: file.path,
            offset: file.offset,
            file_bytes: file.offset,
            last: true,
            ..FileChunk::default()
        };
        for shard in file.shards {
            self.send(shard, Message::Chunk(last.clone())).await?;
        }
        Ok(())
    }

    /// Sends the remaining files and waits until every shard has stored its part. The control file is sent last, so that a
    /// truncated stream is never a valid import.
    ///
    /// # Errors
    /// A shard failed or refused the cluster.
    pub async fn finish(
        mut self,
        files: &FileContents,
        control: &ControlFile,
        running: Option<ImportRunning>,
    ) -> Result<ImportResponse, BootstrapError> {
        for (path, content) in files {
            self.whole(path, content).await?;
        }
        self.whole(CONTROL_FILE, &control.encode()).await?;
        if let Some(running) = running {
            for shard in 0..self.count.get() {
                self.send(shard, Message::Running(running)).await?;
            }
        }
        let answers = try_join_all(self.uploads.into_iter().map(ShardUpload::finish)).await?;
        self.target.agreed(&answers)
    }

    async fn whole(&mut self, path: &str, content: &[u8]) -> Result<(), BootstrapError> {
        let mut file = FileUpload::new(path);
        self.write(&mut file, content).await?;
        self.close(file).await
    }

    /// The `last` piece carries the file's size, so a small file takes one message.
    async fn send_piece(&mut self, file: &mut FileUpload, last: bool) -> Result<(), BootstrapError> {
        let (data, offset) = (file.piece.split().freeze(), file.offset);
        file.offset += data.len() as u64;
        // The receiver's files are sparse.
        static ZEROS: [u8; PAGE_SIZE] = [0; PAGE_SIZE];
        if data.chunks(PAGE_SIZE).all(|page| *page == ZEROS[..page.len()]) {
            return Ok(());
        }
        let shards = match file.kind {
            FileKind::Relation { rel, segment } => {
                let first =
                    u64::from(segment) * u64::from(RELATION_SEGMENT_BLOCKS) + offset / PAGE_SIZE as u64;
                let block = u32::try_from(first).map_err(|_| {
                    BootstrapError::unsuitable(&file.path, "it exceeds the maximum relation size")
                })?;
                let owner = shard_of(&PageKey::Rel { rel, block }, self.count);
                owner..owner + 1
            }
            FileKind::Control | FileKind::Wal => 0..self.count.get(),
            _ => 0..1,
        };
        let chunk = FileChunk {
            path: file.path.clone(),
            offset,
            data,
            file_bytes: if last { file.offset } else { file.bytes },
            last,
            ..FileChunk::default()
        };
        for shard in shards {
            if last {
                file.shards.remove(&shard);
            } else {
                file.shards.insert(shard);
            }
            self.send(shard, Message::Chunk(chunk.clone())).await?;
        }
        Ok(())
    }

    async fn send(&mut self, shard: u8, message: Message) -> Result<(), BootstrapError> {
        let ended = || BootstrapError::Answer(format!("shard {shard} ended the import early"));
        let index = usize::from(shard);
        if self
            .uploads
            .get(index)
            .ok_or_else(ended)?
            .send(message)
            .await
            .is_ok()
        {
            return Ok(());
        }
        // The shard's response has the cause.
        let failed = std::mem::take(&mut self.uploads).swap_remove(index);
        Err(failed.finish().await.err().unwrap_or_else(ended))
    }
}
