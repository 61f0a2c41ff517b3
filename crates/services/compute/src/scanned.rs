//! Tells from a few inodes that a scan of the data directory would find nothing new.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, Instant, UNIX_EPOCH};

/// File systems round their times down by at most this.
const ROUNDING: Duration = Duration::from_secs(2);
/// Limits the delay of a change that no time shows, as after the clock was set back.
const MAX_AGE: Duration = Duration::from_secs(60);
/// A scan that depends on more is always repeated.
const MAX_PATHS: usize = 1000;

/// The files and directories on which the result of a scan depends.
#[derive(Clone, Debug)]
pub(crate) struct Scanned {
    began: Instant,
    /// The scan has seen all changes before this Unix time.
    complete_until: i64,
    paths: Vec<PathBuf>,
}

/// To be made before the scan reads anything.
impl Default for Scanned {
    fn default() -> Scanned {
        Scanned {
            began: Instant::now(),
            complete_until: UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .saturating_sub(ROUNDING)
                .as_secs() as i64,
            paths: Vec::new(),
        }
    }
}

impl Scanned {
    pub(crate) fn add(&mut self, path: PathBuf) {
        if self.paths.len() <= MAX_PATHS {
            self.paths.push(path);
        }
    }

    pub(crate) fn is_current(&self) -> bool {
        let is_older = |path: &PathBuf| {
            path.symlink_metadata()
                .is_ok_and(|it| it.ctime() < self.complete_until)
        };
        (1..=MAX_PATHS).contains(&self.paths.len())
            && self.began.elapsed() < MAX_AGE
            && self.paths.iter().all(is_older)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_is_current_only_while_all_its_paths_exist_and_are_older() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut scanned = Scanned::default();
        assert!(!scanned.is_current());
        scanned.add(file.path().to_owned());
        std::fs::write(&file, "changed").unwrap();
        assert!(!scanned.is_current());
        scanned.complete_until = file.as_file().metadata().unwrap().ctime() + 1;
        assert!(scanned.is_current());
        drop(file);
        assert!(!scanned.is_current());
    }
}
