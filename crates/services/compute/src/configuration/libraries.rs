//! Which extensions need full page writes.
//!
//! An extension can log too little and still survive a crash of stock Postgres, because the first change of a page
//! after a checkpoint is logged as an image; RUM does. So before Postgres loads a library that logs page changes of
//! its own, full page writes are turned on for the rest of the compute's life, unless the library is known to be safe.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::ensure;
use elf::endian::AnyEndian;
use elf::{ElfStream, ParseError};
use lakebed_shim_abi::region::Region;
use tokio::sync::watch;
use tokio::time::Instant;

/// Libraries whose WAL the tests verify with full page writes off.
const KNOWN_SAFE: [&str; 2] = ["bloom.so", "vector.so"];
/// Every WAL record that describes a change of a page, other than by its image, is built with one of these.
const PAGE_LOGGING: [&str; 3] = [
    "GenericXLogRegisterBuffer",
    "XLogRegisterBuffer",
    "XLogRegisterBlock",
];
/// How long a library waits for the checkpointer, which does not reload during an immediate checkpoint.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(120);

/// See the module header; cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Libraries {
    region: Region,
    required_by: watch::Sender<BTreeSet<String>>,
}

impl Libraries {
    pub(crate) fn new(region: Region) -> Libraries {
        Libraries {
            region,
            required_by: watch::Sender::default(),
        }
    }

    /// Names of the libraries for which full page writes are on.
    pub(crate) fn required_by(&self) -> Vec<String> {
        self.required_by.borrow().iter().cloned().collect()
    }

    /// Returns once there is such a library.
    pub(crate) async fn required(&self) {
        // Cannot fail while the sender is here.
        let _ = self
            .required_by
            .subscribe()
            .wait_for(|names| !names.is_empty())
            .await;
    }

    /// Whether Postgres has turned them on for those libraries.
    pub(crate) fn in_force(&self) -> bool {
        self.region.control().page_images_in_force.load(Ordering::SeqCst)
    }

    /// Returns when Postgres may load the library. For one that is `preloaded`, the postmaster changes the mode itself.
    pub(crate) async fn admit(&self, path: PathBuf, preloaded: bool) -> anyhow::Result<()> {
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        // A replica writes no WAL.
        if KNOWN_SAFE.contains(&name.as_str()) || self.region.control().replica.load(Ordering::Relaxed) {
            return Ok(());
        }
        // What cannot be inspected is not known to be safe.
        if !tokio::task::spawn_blocking(move || logs_pages(&path))
            .await?
            .unwrap_or(true)
        {
            return Ok(());
        }
        self.region
            .control()
            .page_images_required
            .store(true, Ordering::SeqCst);
        if self
            .required_by
            .send_if_modified(|names| names.insert(name.clone()))
        {
            tracing::warn!(
                library = name,
                "full_page_writes stays on until this compute stops, whatever the configuration says: this extension writes its own WAL and may depend on it"
            );
        }
        let deadline = Instant::now() + SWITCH_TIMEOUT;
        while !preloaded && !self.in_force() {
            ensure!(
                Instant::now() < deadline,
                "cannot load {name}: the checkpointer did not turn on full_page_writes within {SWITCH_TIMEOUT:?}; retry after the running checkpoint"
            );
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }
}

fn logs_pages(library: &Path) -> Result<bool, ParseError> {
    let mut elf = match ElfStream::<AnyEndian, _>::open_stream(File::open(library)?) {
        Err(ParseError::BadMagic(_)) => return Ok(false),
        elf => elf?,
    };
    Ok(elf.dynamic_symbol_table()?.is_none_or(|(symbols, names)| {
        let mut names = symbols
            .iter()
            .filter_map(|symbol| names.get(symbol.st_name as usize).ok());
        names.any(|name| PAGE_LOGGING.contains(&name))
    }))
}
