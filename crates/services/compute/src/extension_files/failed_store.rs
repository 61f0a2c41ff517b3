//! Tells the next start that a stop could not store its files. The record is local, because storage has just failed.

use std::io::{self, Read};
use std::path::PathBuf;

use lakebed_fs::beneath::Beneath;
use lakebed_pghost::server_log::FAILED_STORE;

use crate::lifecycle::data_dir::write_file;
use crate::lifecycle::instance::Instance;

/// More than the id of a timeline has.
const MAX_BYTES: u64 = 64;

#[derive(Debug)]
pub(super) struct FailedStore {
    path: PathBuf,
    timeline: String,
}

impl FailedStore {
    pub fn new(instance: &Instance) -> FailedStore {
        FailedStore {
            path: instance.config.dir.join(FAILED_STORE),
            timeline: instance.branch.timeline.to_string(),
        }
    }

    pub fn record(&self) {
        if let Err(error) = write_file(&self.path, self.timeline.as_bytes(), 0o600, None) {
            tracing::warn!(%error, "cannot write {FAILED_STORE}; the next start will not report the loss");
        }
    }

    pub fn notice(&self, home: Beneath) -> Option<String> {
        let file = home
            .of_user(rustix::process::geteuid().as_raw())
            .file(FAILED_STORE)
            .ok()?;
        let notice = "the last stop on this host could not store the configuration files and the files of extensions, so they \
                      may lack their latest changes; `lakebed logs` has the cause";
        (io::read_to_string(file.take(MAX_BYTES)).ok()? == self.timeline).then(|| notice.to_owned())
    }

    pub fn clear(&self) {
        // There usually is none. Any other failure only repeats the notice.
        let _ = std::fs::remove_file(&self.path);
    }
}
