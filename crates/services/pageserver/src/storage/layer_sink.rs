//! A layer file that is being written or downloaded, under a temporary name.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lakebed_crypto::{TenantKey, container};

use super::disk_space::Space;
use super::layer_disk::LayerDisk;

const BUFFER_BYTES: usize = 256 << 10;

/// A layer that is being written. Its file goes with it, unless it is sealed.
#[derive(Debug)]
pub struct LayerSink {
    output: Output,
    file: Temporary,
}

#[derive(Debug)]
enum Output {
    Plain(BufWriter<File>),
    Encrypted(container::Writer<BufWriter<File>>),
}

/// A file that is deleted on drop, unless it was renamed.
#[derive(Debug)]
pub(crate) struct Temporary(PathBuf, Space);

impl LayerSink {
    /// Creates the file. With a key, what is written is encrypted for the object at `place`.
    pub(super) fn create(
        disk: &Arc<LayerDisk>,
        path: PathBuf,
        key: Option<&TenantKey>,
        place: &str,
    ) -> io::Result<LayerSink> {
        let writer = BufWriter::with_capacity(BUFFER_BYTES, File::create(&path)?);
        let file = Temporary(path, Space::of(disk, 0));
        let output = match key {
            None => Output::Plain(writer),
            Some(key) => Output::Encrypted(container::Writer::new(key, place.as_bytes(), writer)?),
        };
        let mut sink = LayerSink { output, file };
        // The search for plaintext recognises an encrypted file by its header.
        sink.flush()?;
        Ok(sink)
    }

    /// Completes the file and syncs it.
    pub(super) fn finish(self) -> io::Result<Temporary> {
        let writer = match self.output {
            Output::Plain(writer) => writer,
            Output::Encrypted(writer) => writer.finish()?,
        };
        writer.into_inner()?.sync_all()?;
        Ok(self.file)
    }
}

impl Write for LayerSink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.1.grow(bytes.len() as u64);
        match &mut self.output {
            Output::Plain(writer) => writer.write_all(bytes)?,
            Output::Encrypted(writer) => writer.write_all(bytes)?,
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        match &mut self.output {
            Output::Plain(writer) => writer.flush(),
            Output::Encrypted(writer) => writer.flush(),
        }
    }
}

impl Temporary {
    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Leaves its deletion, and the counting of its space, to the caller.
    pub(super) fn keep(mut self) -> PathBuf {
        std::mem::take(&mut self.0)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if !self.0.as_os_str().is_empty() {
            let _ = fs::remove_file(&self.0);
        }
    }
}
