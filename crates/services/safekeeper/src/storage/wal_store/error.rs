//! The errors of the WAL store and of its readers.

use std::io;
use std::path::{Path, PathBuf};

use lakebed_crypto::KeyError;
use lakebed_types::Lsn;

use crate::storage::durable_file::{self, DurableFileError};

/// Why the WAL store did not do what it was told.
#[derive(Debug, thiserror::Error)]
pub enum WalStoreError {
    /// The operating system refused. The store is stopped; open it again to see what is durable.
    #[error("{path}: {source}; the timeline stops here and is read again from disk")]
    Io {
        /// File or directory.
        path: PathBuf,
        /// What the operating system said.
        source: io::Error,
    },
    /// There is no room for what was to be written. Nothing that was flushed suffered. The store is stopped; open it
    /// again, and append when there is [room](super::WalStore::make_room).
    #[error("{path}: out of disk space: {source}")]
    Full {
        /// File or directory.
        path: PathBuf,
        /// What the operating system said.
        source: io::Error,
    },
    /// An earlier write or fsync failed; retrying it could report data as durable that is lost.
    #[error("the WAL in {path} is stopped after an earlier failed write or fsync: open it again")]
    Stopped {
        /// The timeline's directory.
        path: PathBuf,
    },
    /// Writes must be contiguous.
    #[error("a write at {begin} does not continue the WAL, which ends at {write}")]
    NotContiguous {
        /// Where the write begins.
        begin: Lsn,
        /// Where the WAL ends.
        write: Lsn,
    },
    /// A position outside what the store holds.
    #[error("{lsn} is outside the WAL held here, {start} to {write}")]
    OutOfRange {
        /// The position asked for.
        lsn: Lsn,
        /// First position held.
        start: Lsn,
        /// End of the WAL.
        write: Lsn,
    },
    /// A segment file is missing or has another size than a segment.
    #[error("{path} is corrupt: {reason}; fetch this WAL again from another safekeeper")]
    Damaged {
        /// The segment file.
        path: PathBuf,
        /// What was wrong.
        reason: String,
    },
    /// The tenant's key cannot be used. The files are intact.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// A segment does not match the tenant's key or encryption state. It is left as it is.
    #[error("{path} cannot be used: {reason}")]
    Refused {
        /// The segment file.
        path: PathBuf,
        /// Why.
        reason: String,
    },
}

impl WalStoreError {
    /// Whether a change in the keyring may resolve it. Such an error is never corruption.
    pub fn needs_key(&self) -> bool {
        matches!(self, WalStoreError::Key(_) | WalStoreError::Refused { .. })
    }

    pub(crate) fn io(path: &Path) -> impl FnOnce(io::Error) -> WalStoreError {
        let path = path.to_owned();
        move |source| WalStoreError::Io { path, source }
    }
}

impl WalStoreError {
    /// Of a write or an allocation. Never of an fsync: what that one failed to write is lost, whatever the reason.
    pub(crate) fn writing(path: &Path) -> impl FnOnce(io::Error) -> WalStoreError {
        let path = path.to_owned();
        move |source| match durable_file::is_full(&source) {
            true => WalStoreError::Full { path, source },
            false => WalStoreError::Io { path, source },
        }
    }
}

impl From<DurableFileError> for WalStoreError {
    fn from(error: DurableFileError) -> Self {
        match error {
            DurableFileError::Full { path, source } => WalStoreError::Full { path, source },
            DurableFileError::Io { path, source } => WalStoreError::Io { path, source },
            DurableFileError::Damaged { path, reason } => WalStoreError::Damaged { path, reason },
            DurableFileError::TooLarge { path, bytes } => WalStoreError::Damaged {
                path,
                reason: format!("{bytes} bytes are too many"),
            },
        }
    }
}
